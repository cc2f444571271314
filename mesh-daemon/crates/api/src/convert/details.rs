//! Converts a container's configuration to `Config`, `HostConfig` and `Mounts`.
//!
//! A standalone container reports its options as its client spelt them, because tools such as Ansible compare them as
//! text. Those of a task derive from its spec.

use std::path::PathBuf;

use mesh_model::container::{ContainerSpec, Mount, MountKind, Ulimit};
use mesh_model::network::{HOST, HOST_ID};
use mesh_model::service::Port;
use mesh_model::task::Task;
use mesh_runtime::docker::to_engine;
use mesh_runtime::{Details, Status};
use serde_json::{Value, json};

use super::decode_original;
use crate::{RuntimeFacts, types};

/// Length of the id prefix that is the default hostname.
const HOSTNAME: usize = 12;

/// The `Config` of a container.
pub(crate) fn config(one: &Status, details: &Details, task: Option<&Task>) -> types::ContainerConfig {
    let spec = details.spec.clone();
    let sent: types::ContainerConfig = decode_original(spec.docker.as_ref()).unwrap_or_default();
    let (mut exposed_ports, mut volumes) = (sent.exposed_ports, sent.volumes.unwrap_or_default());
    let published = task.into_iter().flat_map(Task::host_ports).map(port_key);
    exposed_ports.extend(one.ports.iter().cloned().chain(published).map(|port| (port, json!({}))));
    volumes.extend(details.image_volumes.iter().map(|path| (path.clone(), json!({}))));
    // Without a recorded spec only the whole command line is known.
    let args = if spec.command.is_empty() { one.command.clone() } else { spec.args };
    types::ContainerConfig {
        hostname: if spec.hostname.is_empty() { one.id.0.chars().take(HOSTNAME).collect() } else { spec.hostname },
        user: spec.user,
        attach_stdin: sent.attach_stdin,
        attach_stdout: sent.attach_stdout,
        attach_stderr: sent.attach_stderr,
        exposed_ports,
        tty: one.tty,
        open_stdin: spec.open_stdin,
        stdin_once: spec.stdin_once,
        env: spec.env,
        cmd: (!args.is_empty()).then_some(args),
        healthcheck: spec.healthcheck.and_then(|check| serde_json::from_value(to_engine::healthcheck(&check)).ok()),
        image: one.image.clone(),
        volumes: (!volumes.is_empty()).then_some(volumes),
        working_dir: spec.dir,
        entrypoint: (!spec.command.is_empty()).then_some(spec.command),
        labels: one.labels.clone(),
        stop_signal: spec.stop_signal,
        stop_timeout: sent.stop_timeout.or(spec.stop_grace.and_then(|grace| grace.as_secs().try_into().ok())),
        ..types::ContainerConfig::default()
    }
}

/// The options in the `HostConfig` of a container, without [defaults](with_defaults).
pub(crate) fn host_config(spec: &ContainerSpec, task: Option<&Task>) -> types::HostConfig {
    let mut host = match (decode_original::<types::ContainerCreateRequest>(spec.docker.as_ref()), task) {
        (Some(sent), _) => sent.host_config,
        (None, Some(task)) => with_task(of_spec(spec.clone()), task),
        (None, None) => of_spec(spec.clone()),
    };
    if host.network_mode.is_empty() {
        "default".clone_into(&mut host.network_mode);
    }
    host
}

fn of_spec(spec: ContainerSpec) -> types::HostConfig {
    let mut extra_hosts = Vec::new();
    for mut words in spec.hosts.iter().map(|line| line.split_ascii_whitespace()) {
        let address = words.next().unwrap_or_default();
        extra_hosts.extend(words.map(|name| format!("{name}:{address}")));
    }
    let ulimit = |Ulimit { name, soft, hard }| types::Ulimit { name, soft, hard, ..types::Ulimit::default() };
    let mount = |mount| serde_json::from_value(to_engine::mount(mount).ok()?).ok();
    types::HostConfig {
        cap_add: spec.cap_add,
        cap_drop: spec.cap_drop,
        dns: spec.dns.nameservers,
        dns_options: spec.dns.options,
        dns_search: spec.dns.search,
        extra_hosts,
        group_add: spec.groups,
        oom_score_adj: spec.oom_score_adj,
        readonly_rootfs: spec.read_only,
        security_opt: to_engine::security(&spec.privileges),
        sysctls: spec.sysctls,
        ulimits: spec.ulimits.into_iter().map(ulimit).collect(),
        init: spec.init,
        mounts: spec.mounts.iter().filter_map(mount).collect(),
        rest: to_engine::extensions(&spec.extensions),
        ..types::HostConfig::default()
    }
}

fn with_task(mut host: types::HostConfig, task: &Task) -> types::HostConfig {
    for port in task.host_ports() {
        let host_ip = port.host_ip.map(|address| address.to_string()).unwrap_or_default();
        let binding = types::PortBinding { host_ip, host_port: port.published_port.to_string(), ..Default::default() };
        host.port_bindings.entry(port_key(port)).or_default().push(binding);
    }
    if task.networks.iter().any(|network| network.network_id == HOST_ID) {
        HOST.clone_into(&mut host.network_mode);
    } else if task.spec.container.extensions.has_no_network {
        mesh_model::standalone::NO_NETWORK.clone_into(&mut host.network_mode);
    }
    let (resources, log) = (&task.spec.resources, task.spec.log_driver.clone().unwrap_or_default());
    let memory = resources.limits.memory_bytes;
    types::HostConfig {
        log_config: types::LogConfig { kind: log.name, config: log.options, ..types::LogConfig::default() },
        auto_remove: task.auto_remove,
        nano_cpus: resources.limits.nano_cpus,
        memory,
        memory_reservation: resources.reservations.memory_bytes,
        memory_swap: resources.swap_bytes.map_or(0, |swap| if swap < 0 { -1 } else { memory.saturating_add(swap) }),
        memory_swappiness: resources.swappiness,
        pids_limit: Some(resources.limits.pids),
        ..host
    }
}

/// Adds the node's defaults, and the fixed values of the options that mesh does not offer. Clients index those without
/// checking that they exist.
pub(crate) fn with_defaults(mut host: types::HostConfig, facts: &RuntimeFacts) -> types::HostConfig {
    if host.log_config.kind.is_empty() {
        host.log_config.kind.clone_from(&facts.log_driver);
    }
    if host.restart_policy.name.is_empty() {
        "no".clone_into(&mut host.restart_policy.name);
    }
    if host.memory_swap == 0 {
        host.memory_swap = host.memory.saturating_mul(2);
    }
    host.memory_swappiness = host.memory_swappiness.filter(|swappiness| *swappiness >= 0);
    host.pids_limit = host.pids_limit.filter(|limit| *limit > 0);
    if host.shm_size == 0 {
        host.shm_size = 64 << 20;
    }
    for (names, value) in [
        ("Privileged PublishAllPorts OomKillDisable", json!(false)),
        ("CpuShares CpuPeriod CpuQuota CpuRealtimePeriod CpuRealtimeRuntime CpuCount CpuPercent", json!(0)),
        ("BlkioWeight IOMaximumIOps IOMaximumBandwidth", json!(0)),
        ("ContainerIDFile VolumeDriver Cgroup CgroupParent CpusetCpus CpusetMems", json!("")),
        ("PidMode UTSMode UsernsMode Isolation", json!("")),
        ("VolumesFrom Links Devices DeviceCgroupRules DeviceRequests BlkioWeightDevice", Value::Null),
        ("BlkioDeviceReadBps BlkioDeviceWriteBps BlkioDeviceReadIOps BlkioDeviceWriteIOps", Value::Null),
        ("IpcMode", json!("private")),
        ("CgroupnsMode", json!(if facts.cgroup_version == "2" { "private" } else { "host" })),
        ("ConsoleSize", json!([0, 0])),
        ("Runtime", json!(facts.name)),
    ] {
        names.split(' ').for_each(|name| _ = host.rest.entry(name).or_insert_with(|| value.clone()));
    }
    host
}

/// The `Mounts` of a container. As in Docker, those of `--tmpfs` appear only in `HostConfig`.
pub(crate) fn mounts(details: &Details, host: &types::HostConfig) -> Vec<types::MountPoint> {
    let mount_point = |(mount, path): &(Mount, PathBuf)| {
        let propagation = mount.bind.as_ref().map(|bind| bind.propagation.as_str()).filter(|it| !it.is_empty());
        let (kind, name, driver, propagation) = match mount.kind {
            MountKind::Volume => ("volume", mount.source.as_str(), "local", ""),
            MountKind::Bind => ("bind", "", "", propagation.unwrap_or("rprivate")),
            MountKind::Tmpfs if !host.tmpfs.contains_key(&mount.target) => ("tmpfs", "", "", ""),
            MountKind::Tmpfs | MountKind::Npipe | MountKind::Cluster | MountKind::Image => return None,
        };
        let prefix = format!("{}:{}:", mount.source, mount.target);
        Some(types::MountPoint {
            kind: kind.to_owned(),
            name: name.to_owned(),
            source: path.display().to_string(),
            destination: mount.target.clone(),
            driver: driver.to_owned(),
            mode: host.binds.iter().find_map(|bind| bind.strip_prefix(&prefix)).unwrap_or_default().to_owned(),
            rw: !mount.read_only,
            propagation: propagation.to_owned(),
            ..types::MountPoint::default()
        })
    };
    details.mounts.iter().filter_map(mount_point).collect()
}

/// `80/tcp`.
pub(crate) fn port_key(port: &Port) -> String {
    format!("{}/{}", port.target_port, port.protocol.as_str())
}
