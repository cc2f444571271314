//! The keys of a Compose file that `docker stack` drops, as they show inside containers.

use std::fs::read_link;

use harness::clients::ask;
use harness::nodes::{NodeOptions, Nodes};
use harness::workstation::Workstation;
use harness::{Testbed, Transport};

use super::deployment::{assert_has, refused, say, tasks};
use super::docker_engine::Engine;
use super::slots::docker;
use super::{IMAGE, formed, image, plan, turn, until_ready};

const DEPLOY: &str = "meshctl stack deploy --detach=false --resolve-image=never -c stack.yml s";
const NO_MKDIR: &str =
    r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}]}"#;
const NO_NEW_PRIVILEGES: &str = "grep NoNewPrivs:.1 /proc/1/status";
const READS_FUSE: &str = "(: < /dev/x) && ! (: > /dev/x)";

/// Keys, and a script that succeeds with them and fails without.
const KEYS: [(&str, &str); 18] = [
    ("security_opt: ['no-new-privileges:true']", NO_NEW_PRIVILEGES),
    ("security_opt: ['seccomp=no-mkdir.json']", "! mkdir /made"),
    ("network_mode: none", "! ip -o address | grep -v ' lo ' && ip -o address | grep 127.0.0.1"),
    ("privileged: true", "mount -t tmpfs x /dev/shm && (: < /dev/fuse)"),
    ("devices: ['/dev/fuse:/dev/x:r']", READS_FUSE),
    ("device_cgroup_rules: ['c 10:229 rw']", "mknod /dev/made c 10 229 && (: < /dev/made)"),
    ("uts: host", "[ $(hostname) = node1 ] || [ $(readlink /proc/self/ns/uts) = $UTS ]"),
    ("hostname: a, domainname: b.test", "grep -x b.test /proc/sys/kernel/domainname && grep a.b.test /etc/hosts"),
    ("cpuset: '0'", "grep 'Cpus_allowed_list:.0$' /proc/1/status"),
    ("cpu_shares: 512", "cd /sys/fs/cgroup; grep -x 512 cpu*/cpu.shares || [ $(cat cpu.weight) -lt 100 ]"),
    ("cpu_quota: 25000, cpu_period: 50000", "cd /sys/fs/cgroup; cat cpu*/cpu.cfs_quota_us cpu.max | grep -w ^50000"),
    (
        "mem_limit: 64m, memswap_limit: 96m, mem_swappiness: 7",
        "cd /sys/fs/cgroup; grep -x 33554432 memory.swap.max || grep -x 7 memory/memory.swappiness",
    ),
    ("volumes_from: ['lender:ro']", "grep ' /lent .* ro,' /proc/mounts"),
    ("use_api_socket: true", "[ -S /var/run/docker.sock ]"),
    ("entrypoint: [], command: [/whoami, --name, bare]", "grep bare /proc/1/cmdline"),
    ("extends: {file: base.yml, service: base}", "[ $INHERITED = yes ]"),
    ("networks: [side], links: ['lender:linked']", "nc -w 5 linked 7000 < /dev/null"),
    ("networks: [side]", "nc -w 5 by-name 7000 < /dev/null"),
];

/// Whether a script succeeds in the container of a service on this node.
fn holds(nodes: &Nodes, at: usize, service: &str, script: &str) -> bool {
    let id =
        nodes.docker(at, &["ps", "-q", "-f", &format!("label=com.docker.swarm.service.name=s_{service}")]).unwrap();
    assert_eq!(id.lines().count(), 1, "containers of {service}");
    let uts = format!("UTS={}", read_link("/proc/self/ns/uts").unwrap().display());
    let output = nodes.nodes[at].command(&["exec", "-e", &uts, &id, "sh", "-c", script]).attempt().unwrap();
    println!("{service}: {script}: {output}");
    output.status.success()
}

fn service(name: &str, keys: &str) -> String {
    format!("  {name}: {{image: '{IMAGE}', stop_grace_period: 1s, {keys}}}\n")
}

fn check_keys(has_engine: bool) {
    let _turn = turn();
    let bed = Testbed::new(&plan(1)).unwrap();
    let engine = has_engine.then(|| Engine::start(&bed.nodes[0], &bed.folder("engine").unwrap()));
    let options = |_| NodeOptions {
        arguments: vec!["--allow-privileged".to_owned()],
        engine: engine.as_ref().map(|it| it.socket.clone()),
        ..NodeOptions::default()
    };
    let nodes = formed(Nodes::start_on(bed, &image().unwrap(), options).unwrap(), 1);
    let (node, client) = (&nodes.nodes[0], &nodes.bed.clients[0]);
    let mut cases = Vec::from(KEYS.map(|(keys, script)| (keys.to_owned(), script.to_owned())));
    // Debian's engine cannot start a privileged container if it lacks a capability itself, as in a sandbox.
    let has_all = std::fs::read_to_string("/proc/self/status").unwrap().contains("CapBnd:\t000001ffffffffff");
    cases.retain(|(keys, _)| !keys.starts_with("privileged") || has_all || !has_engine);
    cases.push(("network_mode: host".to_owned(), format!("ip -o address | grep -w {}", node.host.ip4)));
    let is_in = |kind: &str| {
        format!(
            "[ $(readlink /proc/self/ns/{kind}) = {} ]",
            read_link(format!("/proc/self/ns/{kind}")).unwrap().display()
        )
    };
    cases.extend(["pid", "ipc"].map(|kind| (format!("{kind}: host"), is_in(kind))));
    // The default depends on the version of the host's cgroups.
    cases.push(match std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        true => ("cgroup: host".to_owned(), is_in("cgroup")),
        false => ("cgroup: private".to_owned(), format!("! {}", is_in("cgroup"))),
    });
    let mut file = "include: [included.yml]\nvolumes: {lent: }\nnetworks: {side: }\nservices:\n".to_owned();
    file += &service("lender", "container_name: by-name, networks: [side], volumes: ['lent:/lent']");
    file += &service("local", "ports: ['127.0.0.1:8080:7000']");
    file.extend(cases.iter().enumerate().map(|(at, (keys, _))| service(&format!("k{at}"), keys)));
    let laptop = Workstation::new(&nodes.bed, client, node).unwrap();
    for (name, text) in [
        ("stack.yml", &*file),
        ("included.yml", &format!("services:\n{}", service("plain", ""))),
        ("base.yml", "services: {base: {environment: {INHERITED: 'yes'}}}"),
        ("no-mkdir.json", NO_MKDIR),
    ] {
        laptop.write(name, text).unwrap();
    }
    let said = say(&laptop, DEPLOY);
    assert!(!said.contains("no effect"), "{said}");
    let is_wrong = |(at, (_, script)): &(usize, &(String, String))| {
        !holds(&nodes, 0, &format!("k{at}"), script) || holds(&nodes, 0, "plain", script)
    };
    assert_eq!(Vec::from_iter(cases.iter().enumerate().filter(is_wrong)), []);

    ask(node.ns(), Transport::Tcp, std::net::Ipv4Addr::LOCALHOST, 8080).unwrap();
    assert!(ask(&client.ns, Transport::Tcp, node.host.ip4, 8080).is_err(), "a loopback port answers outside");
    assert!(!say(&laptop, DEPLOY).contains("Updating"));
    docker(&nodes, "stack rm s");
    nodes.until("its containers end", |nodes| Ok(nodes.docker(0, &["ps", "-q"])?.is_empty())).unwrap();
}

#[test]
fn each_applied_key_shows_inside_the_container() {
    check_keys(false);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn each_applied_key_shows_inside_the_container_of_a_docker_engine() {
    check_keys(true);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_deployed_stack_gains_keys_and_rights_only_by_adopting_them() {
    let _turn = turn();
    let options = |at| NodeOptions {
        arguments: Vec::from_iter((at == 1).then(|| "--allow-devices=/dev/fuse".to_owned())),
        ..NodeOptions::default()
    };
    let nodes = Nodes::start_on(Testbed::new(&plan(2)).unwrap(), &image().unwrap(), options).unwrap();
    let [first, second] = [0, 1].map(|at| nodes.nodes[at].host.ip4);
    docker(&nodes, &format!("swarm init --advertise-addr {first}"));
    let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    let keys = "security_opt: ['no-new-privileges:true'], devices: ['/dev/fuse:/dev/x:r'], \
        deploy: {update_config: {monitor: 1s}}";
    let file = format!("version: '3.8'\nservices:\n{}", service("a", keys));
    laptop.write("stack.yml", &file).unwrap();
    say(&laptop, "docker stack deploy --resolve-image=never -c stack.yml s");
    nodes.until_running(0, "s_a", 1).unwrap();
    let is_unchanged = |parts: &[&str]| {
        let before = tasks(&nodes, "s_a");
        assert_has(&say(&laptop, DEPLOY), &[parts, &["Unchanged service s_a"]].concat());
        assert_eq!(tasks(&nodes, "s_a"), before);
    };
    let has = |at| [NO_NEW_PRIVILEGES, READS_FUSE].map(|script| holds(&nodes, at, "a", script));
    let before = tasks(&nodes, "s_a");
    let adopt = "security_opt no-new-privileges:true cannot be applied: the service has been running without it: pass --adopt-keys";
    assert_has(&refused(&laptop, DEPLOY), &["stack.yml:3:", adopt]);
    assert_has(&refused(&laptop, &format!("{DEPLOY} --adopt-keys")), &["set allow-devices in meshd.toml"]);
    assert_eq!((has(0), tasks(&nodes, "s_a")), ([false, false], before));
    laptop
        .write(
            "stack.yml",
            format!("services:\n{}", service("a", "container_name: old, deploy: {update_config: {monitor: 1s}}")),
        )
        .unwrap();
    is_unchanged(&["--adopt-keys", "service a: container_name"]);
    laptop.write("stack.yml", &file).unwrap();

    let token = docker(&nodes, "swarm join-token -q worker");
    nodes
        .docker(1, &["swarm", "join", "--token", &token, "--advertise-addr", &second.to_string(), &first.to_string()])
        .unwrap();
    until_ready(&nodes, 2);
    assert_has(&refused(&laptop, DEPLOY), &["devices cannot be applied: the service has been running without it"]);

    say(&laptop, &format!("{DEPLOY} --adopt-keys"));
    assert_eq!(has(1), [true, true]);
    is_unchanged(&[]);
    laptop.write("stack.yml", file.replace("devices:", "volumes: ['/tmp:/tmp:readonly'], devices:")).unwrap();
    assert_has(&refused(&laptop, DEPLOY), &["stack.yml:3:", "\"readonly\" cannot be applied"]);

    // The label alone gives no right.
    docker(
        &nodes,
        &format!("service create -d -q --name rogue --container-label mesh.container.privileged=true {IMAGE}"),
    );
    let waits =
        |nodes: &Nodes| Ok(nodes.docker(0, &["service", "ps", "--no-trunc", "rogue"])?.contains("allow-privileged"));
    nodes.until("it waits for a node that allows it", waits).unwrap();
}
