//! What each key becomes in a new stack and in a deployed one.

use serde_json::{Value, json};

use super::*;
use crate::stack::compose::{Environment, Source, load};
use crate::stack::desired::DesiredStack;
use crate::stack::namespace::Namespace;

/// The spec of service `a` with these keys, and the warnings. Service `b` has a volume.
fn deploy(keys: &str, deployed: &Deployed) -> Result<(ServiceSpec, String), String> {
    deploy_with(keys, "", deployed)
}

/// `more` is a further section of the file.
fn deploy_with(keys: &str, more: &str, deployed: &Deployed) -> Result<(ServiceSpec, String), String> {
    let text =
        format!("services:\n  a: {{image: a, {keys}}}\n  b: {{image: b, volumes: ['v:/v']}}\nvolumes: {{v: }}\n{more}");
    let mut stack =
        load(&[Source { name: "c.yml".to_owned(), text }], "/here".as_ref(), Environment::new(), &[], Builds::Ignore)
            .unwrap();
    settle(&mut stack, deployed);
    let mut services = DesiredStack::new(&stack, &Namespace::new("s").unwrap())?.services;
    Ok((services.remove("a").unwrap().spec, stack.diagnostics.take_warnings().join("\n")))
}

fn swarm(is_privileged: bool, live: Option<&ServiceSpec>) -> Deployed {
    let services = live.map(|spec| ("a".to_owned(), spec.clone())).into_iter().collect();
    let nodes = vec![Permissions::default(), Permissions { is_privileged, devices: Vec::new() }];
    Deployed { services, unmarked: ["a".to_owned()].into(), is_mesh: true, nodes, adopts: false }
}

/// The spec of a deployed service that has not adopted these keys.
fn unadopted(keys: &str) -> ServiceSpec {
    deploy(keys, &swarm(true, Some(&ServiceSpec::default()))).unwrap().0
}

#[test]
fn a_new_stack_has_each_key_and_a_deployed_one_only_once_it_adopts_it() {
    const OWN: &str = "/TaskTemplate/ContainerSpec";
    let label = |key: &str| format!("{OWN}/Labels/mesh.container.{key}");
    for (keys, without, pointer, value) in [
        ("security_opt: ['no-new-privileges:true']", "", format!("{OWN}/Privileges/NoNewPrivileges"), json!(true)),
        ("security_opt: [no-new-privileges: true]", "", format!("{OWN}/Privileges/NoNewPrivileges"), json!(true)),
        ("security_opt: ['label=type:spc_t']", "", format!("{OWN}/Privileges/SELinuxContext/Type"), json!("spc_t")),
        ("network_mode: none", "", "/TaskTemplate/Networks".to_owned(), Value::Null),
        ("network_mode: host", "", "/TaskTemplate/Networks".to_owned(), json!([{"Target": "host"}])),
        ("container_name: db", "", "/TaskTemplate/Networks/0/Aliases".to_owned(), json!(["db", "a"])),
        ("restart: 'no'", "", "/TaskTemplate/RestartPolicy/Condition".to_owned(), json!("none")),
        ("entrypoint: []", "", format!("{OWN}/Command"), json!([""])),
        ("mem_swappiness: 0", "", "/TaskTemplate/Resources/MemorySwappiness".to_owned(), json!(0)),
        ("platform: linux/aarch64", "", "/TaskTemplate/Placement/Platforms/0/Architecture".to_owned(), json!("arm64")),
        ("domainname: a.test", "", label("domainname"), json!("a.test")),
        ("privileged: 'yes'", "", label("privileged"), json!("true")),
        ("cgroupns_mode: host", "", label("cgroup"), json!("host")),
        ("devices: [/dev/a, {source: /dev/b, permissions: r}]", "", label("devices"), json!("/dev/a,/dev/b:r")),
        ("volumes: ['/a:/a:ro,Z']", "volumes: ['/a:/a:ro']", label("selinux"), json!("/a:Z")),
        (
            "volumes: [{type: volume, target: /a, volume: {nocopy: true}}]",
            "volumes: [/a]",
            format!("{OWN}/Mounts/0/VolumeOptions"),
            json!({"NoCopy": true}),
        ),
    ] {
        let (new, warnings) = deploy(keys, &swarm(true, None)).unwrap();
        assert_eq!((json!(new).pointer(&pointer).unwrap_or(&Value::Null), &*warnings), (&value, ""), "{keys}");
        let old = unadopted(without);
        let is_needed = ["security_opt", "none", "devices"].iter().any(|word| keys.contains(word));
        match deploy(keys, &swarm(true, Some(&old))) {
            Ok((again, warnings)) => {
                let is_listed = warnings.contains("`--adopt-keys` applies them from now on:\n    c.yml:2:");
                assert!(again == old && is_listed && !is_needed, "{keys}: {warnings}");
            }
            Err(error) => assert!(is_needed && error.contains("pass --adopt-keys to apply it"), "{keys}: {error}"),
        }
        assert_eq!(deploy(keys, &Deployed { adopts: true, ..swarm(true, Some(&old)) }).unwrap().0, new);
        assert_eq!(deploy(keys, &swarm(true, Some(&new))).unwrap(), (new, String::new()));
        // In Docker's swarm.
        match deploy(keys, &Deployed::default()) {
            Ok((early, _)) => {
                assert!(early == old && !is_needed, "{keys}")
            }
            Err(error) => {
                assert!(error.contains(NEEDS_MESH) && is_needed)
            }
        }
    }
}

#[test]
fn only_the_loss_of_a_confinement_or_of_a_device_refuses_a_stack() {
    for (keys, is_refused, is_silent) in [
        ("volumes: ['/a:/a:readonly']", true, false),
        ("network_mode: 'service:b'", true, false),
        ("network_mode: none, networks: [default]", true, false),
        ("security_opt: ['apparmor=mine']", true, false),
        ("security_opt: ['seccomp=gone.json']", true, false),
        ("runtime: runsc", true, false),
        ("userns_mode: keep-id", true, false),
        ("blkio_config: {weight: 10}", true, false),
        ("security_opt: ['systempaths=unconfined']", false, false),
        ("runtime: nvidia", false, false),
        ("pid: 'service:b'", false, false),
        ("mac_address: '02:00:00:00:00:01'", false, false),
        ("devices: [nvidia.com/gpu=all]", true, false),
        ("privileged: maybe", false, false),
        ("container_name: b", false, false),
        ("links: ['gone:x']", false, false),
        (
            "runtime: runc, userns_mode: host, network_mode: bridge, privileged: false, ipc: private, pull_policy: always",
            false,
            true,
        ),
        (
            "container_name: a, links: [b], security_opt: ['no-new-privileges:false'], volumes: ['v:/v:z,cached']",
            false,
            true,
        ),
    ] {
        for outcome in [Some(&unadopted("")), None].map(|live| deploy(keys, &swarm(true, live))) {
            assert_eq!(outcome.is_err(), is_refused, "{keys}: {outcome:?}");
            let said = outcome.map_or_else(|error| error, |(_, warnings)| warnings);
            assert!(
                if is_silent { said.is_empty() } else { said.starts_with("c.yml:2:") && said.contains("service a: ") },
                "{keys}: {said}"
            );
        }
    }
}

#[test]
fn a_key_that_no_node_allows_is_refused_unless_the_service_has_been_running_without_it() {
    for (keys, name, setting) in [
        ("devices: [/dev/a]", "devices", "allow-devices"),
        ("network_mode: host", "network_mode", "allow-privileged"),
        ("pid: host", "pid", "allow-privileged"),
    ] {
        assert!(deploy(keys, &swarm(false, None)).unwrap_err().contains(&format!("set {setting} in")), "{keys}");
        let mut without = unadopted("");
        without.labels.insert(KEYS_LABEL.to_owned(), format!("{ALL}{EXCEPT}{name}"));
        // No service gains a right because a node has come to allow it.
        for is_allowed in [false, true] {
            let again = deploy(keys, &swarm(is_allowed, Some(&without))).ok().map(|(spec, _)| spec);
            assert_eq!(again.as_ref(), (name != "devices").then_some(&without), "{keys}");
        }
        let (adopted, _) = deploy(keys, &Deployed { adopts: true, ..swarm(true, Some(&without)) }).unwrap();
        assert_eq!(adopted, deploy(keys, &swarm(true, None)).unwrap().0);
    }
}

#[test]
fn a_number_does_not_change_the_value_that_runs() {
    for keys in ["environment: {V: N}", "labels: {V: N}", "deploy: {labels: {V: N}}"] {
        let with = |number: &str| keys.replace('N', number);
        let [by_value, as_typed] = ["1.1", "1.10"].map(|number| deploy(&with(number), &swarm(true, None)).unwrap().0);
        let refusal = deploy(&with("1.10"), &swarm(true, Some(&by_value))).unwrap_err();
        assert!(refusal.ends_with(r#"write "1.1" to keep that, or "1.10" to change it"#), "{refusal}");
        assert_eq!(deploy(&with("'1.10'"), &swarm(true, Some(&by_value))).unwrap().0, as_typed);
        assert_eq!(deploy(&with("1.10"), &swarm(true, Some(&as_typed))).unwrap().0, as_typed);
    }
}

#[test]
fn a_port_answers_at_no_more_addresses_than_its_file_names() {
    let read = |ports: &str| {
        let (spec, _) = deploy(&format!("ports: [{ports}]"), &swarm(false, Some(&unadopted("ports: ['80:80']"))))?;
        let labels = spec.labels.iter().chain(&spec.task_template.container_spec.as_ref().unwrap().labels);
        let labels =
            labels.filter(|(name, _)| name.starts_with("mesh.")).map(|(name, value)| format!(" {name}={value}"));
        Ok::<_, String>(spec.endpoint_spec.as_ref().unwrap().ports.len().to_string() + &String::from_iter(labels))
    };
    assert_eq!(
        read("'127.0.0.1:80:81', '[::1]:53:53/udp'").unwrap(),
        "0 mesh.container.ports=127.0.0.1:80:81/tcp,[::1]:53:53/udp"
    );
    assert_eq!(
        read("'10.0.0.1:80:80', {host_ip: 'fd00::1', published: 80, target: 80}").unwrap(),
        "1 mesh.port.80.bind=10.0.0.1,fd00::1"
    );
    assert_eq!(read("'10.0.0.1:53:53', '10.0.0.1:53:53/udp', 7, 8").unwrap(), "4 mesh.port.53.bind=10.0.0.1");
    for ports in ["'10.0.0.1:53:53', '53:53/udp'", "'10.0.0.1:80:80', '10.0.0.2:80:81'", "'10.0.0.1::80'"] {
        assert!(read(ports).unwrap_err().contains("cannot be applied"), "{ports}");
    }
}

#[test]
fn what_docker_has_dropped_stays_dropped_until_it_is_adopted() {
    let (keys, of_docker) = ("ports: ['80:80'], shm_size: 1g, tmpfs: /run", unadopted("ports: ['80:80']"));
    let imported = Deployed { unmarked: BTreeSet::new(), ..swarm(false, Some(&of_docker)) };
    assert!(deploy("ports: ['127.0.0.1:80:80']", &imported).unwrap_err().contains("pass --adopt-keys"));
    assert!(deploy("ports: ['127.0.0.1:80:80']", &Deployed { adopts: true, ..imported }).is_ok());
    let (first, warnings) =
        deploy(keys, &Deployed { unmarked: BTreeSet::new(), ..swarm(false, Some(&of_docker)) }).unwrap();
    assert_eq!((&first.task_template, &first.endpoint_spec), (&of_docker.task_template, &of_docker.endpoint_spec));
    assert_eq!(warnings.lines().count(), 3, "{warnings}");
    assert_eq!(deploy(keys, &swarm(false, Some(&first))).unwrap().0, first);
    let adopted = deploy(keys, &Deployed { adopts: true, ..swarm(false, Some(&first)) }).unwrap();
    assert_eq!(adopted, deploy(keys, &swarm(false, None)).unwrap());
}

#[test]
fn keys_that_were_refused_need_no_adoption() {
    let keys = "cpu_quota: 25000, cpu_period: 50000, mem_limit: 64m, memswap_limit: 96m, volumes_from: ['b:ro'], use_api_socket: true, cpu_shares: 512";
    let spec = json!(unadopted(keys).task_template);
    assert_eq!(
        spec["Resources"],
        json!({"Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20}, "SwapBytes": 32 << 20})
    );
    let (mounts, labels) = (&spec["ContainerSpec"]["Mounts"], &spec["ContainerSpec"]["Labels"]);
    assert_eq!(
        json!([mounts[0]["Source"], mounts[0]["ReadOnly"], mounts[1]["Source"]]),
        json!(["s_v", true, "/var/run/docker.sock"])
    );
    assert_eq!(labels["mesh.container.cpu_shares"], "512");
    assert!(deploy(keys, &Deployed::default()).unwrap_err().contains(NEEDS_MESH));
}

#[test]
fn a_service_that_is_added_to_a_deployed_stack_has_its_keys() {
    let mut others = swarm(true, None);
    others.services.insert("b".to_owned(), ServiceSpec::default());
    for keys in ["network_mode: none, security_opt: [no-new-privileges]", "volumes: ['/a:/a:readonly']"] {
        assert_eq!(deploy(keys, &others), deploy(keys, &swarm(true, None)));
    }
}

#[test]
fn the_options_by_which_a_bridge_confines_are_refused() {
    for (option, confines) in [
        ("enable_icc: 'false'", true),
        ("enable_icc: 'true'", false),
        ("enable_ip_masquerade: 0", true),
        ("host_binding_ipv4: 127.0.0.1", true),
        ("host_binding_ipv4: 0.0.0.0", false),
    ] {
        let networks = format!("networks: {{n: {{driver_opts: {{com.docker.network.bridge.{option}}}}}}}");
        assert_eq!(deploy_with("networks: [n]", &networks, &swarm(true, None)).is_err(), confines, "{option}");
        assert_eq!(
            deploy_with("networks: [n]", &networks, &swarm(true, Some(&unadopted("")))).is_err(),
            confines,
            "{option}"
        );
    }
}
