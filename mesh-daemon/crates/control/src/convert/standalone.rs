//! Converts the requests of `docker run` and `docker create` to a standalone container.

use std::net::IpAddr;
use std::time::Duration;

use mesh_model::container::{
    BindOptions, ContainerSpec, DnsConfig, HOST_GATEWAY, Mount, MountKind, Privileges, Relabel, TmpfsOptions,
    VolumeOptions,
};
use mesh_model::id::TaskId;
use mesh_model::network::HOST;
use mesh_model::resources::{Limits, ResourceRequirements, Resources};
use mesh_model::service::{Port, Protocol, PublishMode};
use mesh_model::standalone::{Attachment, Bridge, ContainerOptions, NO_NETWORK, Restart, Standalone};
use mesh_model::task::LogDriver;
use serde_json::{Map, Value};

use super::container::{healthcheck, mount, ulimit};
use super::encode_original;
use crate::services::labels;
use crate::{Error, types};

/// The advice for a container option. Mesh creates the containers of swarm networks itself, even with an engine.
const OPTION_HINT: &str = "that needs a node with `--runtime docker` and a container outside swarm networks";

/// Fields that are safe to ignore: they concern only the client, or request the default behaviour.
const IGNORED_FIELDS: &[&str] = &[
    "AttachStderr",
    "AttachStdin",
    "AttachStdout",
    "ConsoleSize",
    "ContainerIDFile",
    "ExposedPorts",
    "MaskedPaths",
    "ReadonlyPaths",
];
/// Where `--shm-size` mounts a tmpfs over the default one.
const SHM: &str = "/dev/shm";
/// Names of the node-local bridge network, which a container uses if it joins no overlay network.
const BRIDGE_NAMES: &[&str] = &["", "bridge", "default"];

/// Converts a create request. Unsupported fields are rejected by name rather than silently ignored.
pub fn standalone(id: TaskId, name: String, request: types::ContainerCreateRequest) -> Result<Standalone, Error> {
    let docker = encode_request(&request)?;
    let host = request.host_config;
    let mut unsupported = set(&request.rest);
    unsupported.extend(set(&host.rest));
    if !unsupported.is_empty() {
        let message = format!("not supported for standalone containers: {}; {OPTION_HINT}", unsupported.join(", "));
        return Err(Error::bad(message));
    }
    mesh_model::signal::check_optional(&request.stop_signal).map_err(|error| Error::bad(error.to_string()))?;
    check_labels(request.labels.keys())?;
    let mounts = mounts(&host, request.volumes.keys())?;
    request.healthcheck.iter().try_for_each(|check| types::rules::health_test(&check.test)).map_err(Error::bad)?;
    let container = ContainerSpec {
        image: request.image,
        command: request.entrypoint,
        args: request.cmd,
        env: request.env,
        hostname: request.hostname,
        dir: request.working_dir,
        user: request.user,
        groups: host.group_add,
        labels: request.labels,
        mounts,
        healthcheck: request.healthcheck.as_ref().map(healthcheck).transpose()?,
        stop_signal: request.stop_signal,
        stop_grace: request.stop_timeout.and_then(|seconds| u64::try_from(seconds).ok()).map(Duration::from_secs),
        hosts: host.extra_hosts.iter().map(|line| self::host(line)).collect::<Result<_, _>>()?,
        dns: DnsConfig { nameservers: host.dns, search: host.dns_search, options: host.dns_options },
        tty: request.tty,
        open_stdin: request.open_stdin,
        stdin_once: request.stdin_once,
        read_only: host.readonly_rootfs,
        init: host.init,
        privileges: privileges(&host.security_opt)?,
        cap_add: host.cap_add,
        cap_drop: host.cap_drop,
        ulimits: host.ulimits.iter().map(ulimit).collect(),
        sysctls: host.sysctls,
        oom_score_adj: host.oom_score_adj,
        docker,
        ..ContainerSpec::default()
    };
    let resources = ResourceRequirements {
        limits: Limits {
            nano_cpus: host.nano_cpus,
            memory_bytes: host.memory,
            pids: host.pids_limit.unwrap_or(0).max(0),
        },
        reservations: Resources { memory_bytes: host.memory_reservation, ..Resources::default() },
        swap_bytes: swap(host.memory, host.memory_swap)?,
        swappiness: host.memory_swappiness.filter(|swappiness| *swappiness >= 0),
    };
    let log = host.log_config;
    let ports = host
        .port_bindings
        .iter()
        .flat_map(|(target, bindings)| bindings.iter().map(move |binding| port(target, binding)));
    Ok(Standalone {
        id,
        name,
        container,
        resources,
        log_driver: (!log.kind.is_empty() || !log.config.is_empty())
            .then_some(LogDriver { name: log.kind, options: log.config }),
        networks: networks(&host.network_mode, &request.networking_config)?,
        ports: mergeable(ports.collect::<Result<_, _>>()?)?,
        auto_remove: host.auto_remove,
    })
}

/// The manager refuses the label of a rule, with the advice to give it to a network.
fn check_labels<'a>(mut keys: impl Iterator<Item = &'a String>) -> Result<(), Error> {
    match keys.find(|label| labels::is_own(label) && !mesh_base::access_rule::is_label(label)) {
        Some(label) => {
            Err(Error::bad(format!("label {label:?} has no effect on a standalone container: make it a service")))
        }
        None => Ok(()),
    }
}

/// A warning for each option of a create request that is accepted and has no effect.
pub fn ignored_options(request: &Value) -> Vec<String> {
    let endpoints =
        || request["NetworkingConfig"]["EndpointsConfig"].as_object().into_iter().flat_map(|all| all.values());
    let is_set = |field: &&str| endpoints().filter_map(|endpoint| endpoint.pointer(field)).any(|value| !is_zero(value));
    let of_endpoints =
        ["/MacAddress", "/IPAMConfig/LinkLocalIPs", "/GwPriority", "/DriverOpts"].into_iter().filter(is_set);
    let of_host = ["MaskedPaths", "ReadonlyPaths"].into_iter().filter(|field| request["HostConfig"][field].is_array());
    let fields = of_endpoints.filter_map(|field| field.rsplit('/').next()).chain(of_host);
    fields.map(|field| format!("{field} has no effect in mesh")).collect()
}

/// Converts Docker's `MemorySwap` (memory plus swap) to swap alone. None selects the runtime's default; -1 is unlimited.
fn swap(memory: i64, both: i64) -> Result<Option<i64>, Error> {
    match both {
        0 => Ok(None),
        ..0 => Ok(Some(-1)),
        _ if both < memory => Err(Error::bad("Minimum memoryswap limit should be larger than memory limit, see usage")),
        _ => Ok(Some(both - memory.max(0))),
    }
}

/// Names of the unknown fields that have a non-zero value.
fn set(rest: &types::Rest) -> Vec<&str> {
    let is_set = |(name, value): &(&String, &Value)| !IGNORED_FIELDS.contains(&name.as_str()) && !is_zero(value);
    rest.iter().filter(is_set).map(|(name, _)| name.as_str()).collect()
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(members) => members.values().all(is_zero),
    }
}

/// Collects all mounts. docker-py and Compose 1 also list bind targets as anonymous volumes; those are skipped, because they
/// would hide the bind mount.
fn mounts<'a>(host: &types::HostConfig, volumes: impl Iterator<Item = &'a String>) -> Result<Vec<Mount>, Error> {
    let given = host.mounts.iter().map(mount).chain(host.binds.iter().map(|text| bind(text)));
    let given = given.chain(host.tmpfs.iter().map(|(target, options)| Ok(tmpfs(target, options))));
    let mut mounts: Vec<Mount> = Vec::new();
    for mount in given {
        let mount = mount?;
        if mounts.iter().any(|other| other.is_at(&mount.target)) {
            return Err(Error::bad(format!("Duplicate mount point: {}", mount.target)));
        }
        mounts.push(mount);
    }
    if host.shm_size > 0 && !mounts.iter().any(|mount| mount.is_at(SHM)) {
        mounts.push(tmpfs(SHM, &format!("size={}", host.shm_size)));
    }
    for target in volumes {
        if !mounts.iter().any(|mount| mount.is_at(target)) {
            mounts.push(Mount { target: target.clone(), ..Mount::default() });
        }
    }
    Ok(mounts)
}

/// Parses `SOURCE:TARGET[:OPTION,..]`, the syntax of `-v`.
fn bind(text: &str) -> Result<Mount, Error> {
    let wrong = || Error::bad(format!("invalid volume specification: '{text}'"));
    let mut parts = text.split(':');
    let (source, target) = parts.next().zip(parts.next()).ok_or_else(wrong)?;
    let options = parts.next().unwrap_or_default();
    if !target.starts_with('/') || parts.next().is_some() {
        return Err(wrong());
    }
    let is_path = source.starts_with('/');
    let mut mount = Mount {
        kind: if is_path { MountKind::Bind } else { MountKind::Volume },
        source: source.to_owned(),
        target: target.to_owned(),
        bind: is_path.then(|| BindOptions { create_mountpoint: true, ..BindOptions::default() }),
        volume: (!is_path).then(VolumeOptions::default),
        ..Mount::default()
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match (option, &mut mount.bind, &mut mount.volume) {
            ("ro", ..) => mount.read_only = true,
            ("nocopy", _, Some(volume)) => volume.no_copy = true,
            ("private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave", Some(bind), _) => {
                option.clone_into(&mut bind.propagation);
            }
            ("z", Some(bind), _) => bind.relabel = Some(Relabel::Shared),
            ("Z", Some(bind), _) => bind.relabel = Some(Relabel::Private),
            // Volumes always get the shared label. Consistency options have no effect on Linux.
            ("rw" | "z" | "Z" | "consistent" | "cached" | "delegated", ..) => {}
            _ => return Err(wrong()),
        }
    }
    Ok(mount)
}

/// A tmpfs mount with options in mount(8) syntax.
fn tmpfs(target: &str, options: &str) -> Mount {
    let words = |option: &str| option.split('=').map(str::to_owned).collect();
    let options = options.split(',').filter(|option| !option.is_empty()).map(words).collect();
    let tmpfs = Some(TmpfsOptions { options, ..TmpfsOptions::default() });
    Mount { kind: MountKind::Tmpfs, target: target.to_owned(), tmpfs, ..Mount::default() }
}

/// `NAME:ADDRESS` becomes a line of a hosts file.
fn host(text: &str) -> Result<String, Error> {
    let parts = text.split_once([':', '=']);
    let line = parts.and_then(|(name, address)| {
        if address == HOST_GATEWAY {
            return Some(format!("{address} {name}"));
        }
        let address: IpAddr = address.trim_matches(['[', ']']).parse().ok()?;
        Some(format!("{address} {name}"))
    });
    line.ok_or_else(|| Error::bad(format!("invalid extra host \"{text}\": expected NAME:ADDRESS")))
}

fn privileges(options: &[String]) -> Result<Privileges, Error> {
    let mut privileges = Privileges::default();
    if let Some(other) = options.iter().find(|option| !privileges.add_option(option)) {
        return Err(Error::bad(format!("security option \"{other}\" is not supported; {OPTION_HINT}")));
    }
    Ok(privileges)
}

/// Converts a container port such as `80/tcp` and its host binding.
fn port(target: &str, binding: &types::PortBinding) -> Result<Port, Error> {
    let wrong = || Error::bad(format!("invalid port \"{}:{target}\"", binding.host_port));
    let (number, protocol) = target.split_once('/').unwrap_or((target, "tcp"));
    let protocol = match protocol {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        _ => return Err(Error::bad(format!("port {target}: only TCP and UDP are supported; {OPTION_HINT}"))),
    };
    let host_ip = (!binding.host_ip.is_empty()).then(|| binding.host_ip.parse::<IpAddr>()).transpose();
    let host_ip =
        host_ip.map_err(|_| Error::bad(format!("port {target}: \"{}\" is not an IP address", binding.host_ip)))?;
    // An empty port or 0 lets the node choose.
    let published = if binding.host_port.is_empty() { "0" } else { &binding.host_port };
    Ok(Port {
        name: String::new(),
        protocol,
        target_port: number.parse().map_err(|_| wrong())?,
        published_port: published.parse().map_err(|_| wrong())?,
        publish_mode: PublishMode::Host,
        host_ip: host_ip.map(|address| address.to_canonical()).filter(|address| !address.is_unspecified()),
    })
}

/// The requested swarm networks: one from `NetworkMode`, and further ones and all details from `EndpointsConfig`.
fn networks(mode: &str, config: &types::NetworkingConfig) -> Result<Vec<Attachment>, Error> {
    if mode.starts_with("container:") {
        return Err(Error::bad(format!(
            "the network mode \"{mode}\" is not supported for standalone containers; {OPTION_HINT}"
        )));
    }
    let endpoints = &config.endpoints_config;
    let listed = endpoints.keys().map(String::as_str).filter(|name| *name != mode);
    let names: Vec<_> = [mode].into_iter().chain(listed).filter(|name| !BRIDGE_NAMES.contains(name)).collect();
    if names.len() > 1 && names.contains(&HOST) {
        return Err(Error::bad("a container in the host network cannot join other networks"));
    }
    if names.contains(&NO_NETWORK) {
        let alone = (names == [mode]).then(Vec::new);
        return alone.ok_or_else(|| Error::bad("the network mode \"none\" excludes other networks"));
    }
    names
        .iter()
        .map(|name| container_attachment(name, endpoints.get(*name).cloned().flatten().unwrap_or_default()))
        .collect()
}

/// Converts the settings of a container in one network.
pub fn container_attachment(name: &str, endpoint: types::EndpointConfig) -> Result<Attachment, Error> {
    let ipam = endpoint.ipam_config.unwrap_or_default();
    let address = |text: &String| {
        text.parse().map_err(|_| Error::bad(format!("network {name}: \"{text}\" is not an IP address")))
    };
    let asked = [&ipam.ipv4_address, &ipam.ipv6_address].into_iter().filter(|text| !text.is_empty());
    let addresses = asked.map(address).collect::<Result<_, _>>()?;
    Ok(Attachment { network: name.to_owned(), aliases: endpoint.aliases, addresses })
}

/// Converts the restart policy and the network mode `none`.
pub fn container_options(host: &types::HostConfig) -> Result<ContainerOptions, Error> {
    let restart = restart(&host.restart_policy)?;
    if host.auto_remove && restart != Restart::No {
        return Err(Error::bad("a container with AutoRemove (--rm) cannot have a restart policy"));
    }
    let bridge = if host.network_mode == NO_NETWORK { Bridge::Detached } else { Bridge::Fallback };
    Ok(ContainerOptions { restart, bridge, ..ContainerOptions::default() })
}

/// The restart policy that `docker update` sets, if any. Other changes are rejected by name.
pub fn container_update(request: &types::ContainerUpdateRequest) -> Result<Option<Restart>, Error> {
    let unsupported = set(&request.rest).join(", ");
    if !unsupported.is_empty() {
        return Err(Error::bad(format!("cannot update {unsupported}: {OPTION_HINT}")));
    }
    (!request.restart_policy.name.is_empty()).then(|| restart(&request.restart_policy)).transpose()
}

fn restart(policy: &types::HostRestartPolicy) -> Result<Restart, Error> {
    let invalid = |why: &str| Err(Error::bad(format!("invalid restart policy: {why}")));
    match (policy.name.as_str(), policy.maximum_retry_count) {
        ("", _) | ("no", 0) => Ok(Restart::No),
        ("always", 0) => Ok(Restart::Always),
        ("unless-stopped", 0) => Ok(Restart::UnlessStopped),
        ("on-failure", ..0) => invalid("maximum retry count cannot be negative"),
        ("on-failure", limit) => Ok(Restart::OnFailure(limit.try_into().unwrap_or(u32::MAX))),
        ("no" | "always" | "unless-stopped", _) => invalid("only on-failure takes a maximum retry count"),
        (other, _) => invalid(&format!("\"{other}\" is none of no, always, unless-stopped and on-failure")),
    }
}

/// Checks that the bindings of each host port can be merged, because the data path has one target for it.
fn mergeable(ports: Vec<Port>) -> Result<Vec<Port>, Error> {
    let mut first = std::collections::BTreeMap::new();
    for port in ports.iter().filter(|port| port.published_port != 0 && !port.is_on_loopback()) {
        let number = port.published_port;
        let kind = (port.target_port, port.host_ip.is_some());
        if *first.entry((port.protocol, number)).or_insert(kind) != kind {
            return Err(Error::bad(format!(
                "host port {number} is bound twice: the bindings need different addresses and the same container port"
            )));
        }
    }
    Ok(ports)
}

/// Encodes the parts of a create request whose spelling the model does not keep.
fn encode_request(request: &types::ContainerCreateRequest) -> Result<Option<Value>, Error> {
    encode_original(&types::ContainerCreateRequest {
        host_config: types::HostConfig { rest: Map::new(), ..request.host_config.clone() },
        volumes: request.volumes.clone(),
        stop_timeout: request.stop_timeout,
        rest: request.rest.clone(),
        ..types::ContainerCreateRequest::default()
    })
}

#[cfg(test)]
mod tests {
    use mesh_model::container::{Seccomp, SelinuxContext};

    use super::*;

    /// The request of `docker run --rm -it --network front -v /srv:/data:ro -p 8080:80 busybox sh`, without most empty fields.
    const RUN: &str = r#"{
        "Hostname": "", "Domainname": "", "User": "", "AttachStdin": true, "AttachStdout": true, "AttachStderr": true,
        "Tty": true, "OpenStdin": true, "StdinOnce": true, "Env": null, "Cmd": ["sh"], "Image": "busybox",
        "Volumes": {}, "WorkingDir": "", "Entrypoint": null, "OnBuild": null, "Labels": {},
        "ExposedPorts": {"80/tcp": {}},
        "HostConfig": {
            "Binds": ["/srv:/data:ro"], "ContainerIDFile": "", "LogConfig": {"Type": "", "Config": {}},
            "NetworkMode": "front", "PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]},
            "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0}, "AutoRemove": true, "VolumeDriver": "",
            "VolumesFrom": null, "ConsoleSize": [24, 80], "CapAdd": null, "Privileged": false, "ShmSize": 0,
            "MemorySwappiness": -1, "OomKillDisable": false, "Devices": [], "BlkioWeightDevice": []
        },
        "NetworkingConfig": {"EndpointsConfig": {"front": {"IPAMConfig": {}, "Links": null, "Aliases": ["shell"]}}}
    }"#;

    fn read(change: impl FnOnce(&mut Value)) -> Result<Standalone, Error> {
        let mut request: Value = serde_json::from_str(RUN).unwrap();
        change(&mut request);
        standalone(TaskId::from_u128(1), "box".to_owned(), serde_json::from_value(request).unwrap())
    }

    #[test]
    fn what_a_user_types_is_what_runs() {
        let wanted = read(|_| ()).unwrap();
        assert!(wanted.auto_remove && wanted.container.tty && wanted.container.stdin_once);
        let network = Attachment { network: "front".to_owned(), aliases: vec!["shell".to_owned()], addresses: vec![] };
        assert_eq!(wanted.networks, [network]);
        let [mount] = wanted.container.mounts.as_slice() else { panic!("{:?}", wanted.container.mounts) };
        assert_eq!((mount.kind, mount.read_only, mount.target.as_str()), (MountKind::Bind, true, "/data"));
        let [port] = wanted.ports.as_slice() else { panic!("{:?}", wanted.ports) };
        assert_eq!((port.target_port, port.published_port, port.publish_mode), (80, 8080, PublishMode::Host));
    }

    #[test]
    fn what_a_user_mounts_is_not_hidden_by_a_nameless_volume() {
        let bind = serde_json::json!([{"Type": "bind", "Source": "/srv", "Target": "/mounted/"}]);
        let wanted = read(|request| {
            request["Volumes"] =
                serde_json::json!({"/data/": {}, "/mounted": {}, "/memory": {}, "/free": {}, "/free/": {}});
            request["HostConfig"]["Mounts"] = bind.clone();
            request["HostConfig"]["Tmpfs"] = serde_json::json!({"/memory/.": ""});
        });
        let mounts = wanted.unwrap().container.mounts;
        let mounts: Vec<_> = mounts.iter().map(|mount| (mount.kind, mount.target.as_str())).collect();
        let expected = [
            (MountKind::Bind, "/mounted/"),
            (MountKind::Bind, "/data"),
            (MountKind::Tmpfs, "/memory/."),
            (MountKind::Volume, "/free"),
        ];
        assert_eq!(mounts, expected);
        let twice = read(|request| {
            request["HostConfig"]["Binds"] = vec!["/srv:/mounted"].into();
            request["HostConfig"]["Mounts"] = bind;
        });
        assert_eq!(twice.unwrap_err().to_string(), "Duplicate mount point: /mounted");
    }

    #[test]
    fn labels_and_profiles_are_taken_from_security_options() {
        let options = ["label=type:spc_t", "label:level:s0:c1,c2", "seccomp={\"a\":1}"].map(str::to_owned);
        let Privileges { selinux, seccomp, .. } = privileges(&options).unwrap();
        let (kind, level) = ("spc_t".to_owned(), "s0:c1,c2".to_owned());
        assert_eq!(selinux, Some(SelinuxContext { kind, level, ..SelinuxContext::default() }));
        assert_eq!(seccomp, Seccomp::Custom("{\"a\":1}".to_owned()));
    }

    #[test]
    fn a_shm_size_mounts_a_tmpfs() {
        let mounts = read(|request| request["HostConfig"]["ShmSize"] = 4096.into()).unwrap().container.mounts;
        assert!(mounts.contains(&tmpfs("/dev/shm", "size=4096")), "{mounts:?}");
    }

    #[test]
    fn what_is_not_served_is_refused_by_name() {
        for (member, value) in [
            ("Privileged", Value::from(true)),
            ("CpuShares", 7.into()),
            ("Devices", vec!["/dev/fuse"].into()),
            ("NetworkMode", "none".into()),
            ("Binds", vec!["/srv"].into()),
            ("Binds", vec!["/srv:/data:often"].into()),
            ("ExtraHosts", vec!["host:gateway"].into()),
            ("SecurityOpt", vec!["apparmor=mine"].into()),
            ("PortBindings", serde_json::json!({"80/tcp": [{"HostPort": "80"}], "81/tcp": [{"HostPort": "80"}]})),
            ("PortBindings", serde_json::json!({"80/tcp": [{"HostIp": "localhost", "HostPort": "80"}]})),
            ("PortBindings", serde_json::json!({"80/sctp": [{}]})),
        ] {
            let refused = read(|request| request["HostConfig"][member] = value.clone()).unwrap_err().to_string();
            let expected = [member, "volume", "host", "security", "port", "mode"];
            assert!(expected.iter().any(|word| refused.contains(word)), "{member}: {refused}");
        }
        assert!(read(|request| request["MacAddress"] = "02::".into()).is_err());
    }

    #[test]
    fn a_restart_policy_is_one_of_dockers_four() {
        for (name, count, auto_remove, expected) in [
            ("", 0, true, Some(Restart::No)),
            ("always", 0, false, Some(Restart::Always)),
            ("unless-stopped", 0, false, Some(Restart::UnlessStopped)),
            ("on-failure", 3, false, Some(Restart::OnFailure(3))),
            ("on-failure", -1, false, None),
            ("always", 3, false, None),
            ("always", 0, true, None),
            ("any", 0, false, None),
        ] {
            let policy = serde_json::json!({"Name": name, "MaximumRetryCount": count});
            let host = serde_json::json!({"RestartPolicy": policy, "AutoRemove": auto_remove});
            let options = container_options(&serde_json::from_value(host).unwrap());
            assert_eq!(options.ok().map(|options| options.restart), expected, "{name}:{count}");
        }
    }

    #[test]
    fn options_without_effect_are_named() {
        let request = |endpoint, masked| serde_json::json!({"NetworkingConfig": {"EndpointsConfig": {"net": endpoint}}, "HostConfig": {"MaskedPaths": masked}});
        let plain = serde_json::json!({"MacAddress": "", "GwPriority": 0, "DriverOpts": null, "IPAMConfig": null});
        assert_eq!(ignored_options(&request(plain, Value::Null)), [""; 0]);
        let odd = serde_json::json!({"GwPriority": 1, "IPAMConfig": {"LinkLocalIPs": ["169.254.1.1"]}});
        let expected = ["LinkLocalIPs", "GwPriority", "MaskedPaths"].map(|it| format!("{it} has no effect in mesh"));
        assert_eq!(ignored_options(&request(odd, serde_json::json!([]))), expected);
    }

    #[test]
    fn memory_and_swap_are_distinguished() {
        for (memory, both, swap) in
            [(100, 150, Some(50)), (100, -1, Some(-1)), (100, 0, None), (i64::MIN, 150, Some(150))]
        {
            assert_eq!(super::swap(memory, both), Ok(swap), "{memory} {both}");
        }
        assert!(super::swap(100, 99).is_err());
    }
}
