//! Encrypted networks: made where every kernel can encrypt, refused by name elsewhere.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use harness::clients::ask;
use harness::nodes::Nodes;
use harness::{Capture, Netns, Transport, describe};

use super::doctor::{doctor, of_level};
use super::listen_addr::put_behind_nat;
use super::{ENOUGH, IMAGE, TARGET, nodes, swarm, turn, until_ready};

/// Does the kernel take a key for ESP?
pub(super) fn can_encrypt(ns: &Netns) -> bool {
    let ends = "src 192.0.2.1 dst 192.0.2.1 proto esp spi 0x100";
    let run = |what: &str| ns.command(format!("ip xfrm state {what}").split(' ')).attempt().unwrap().status.success();
    run(&format!("add {ends} aead rfc4106(gcm(aes)) 0x{} 128", "07".repeat(20))) && run(&format!("delete {ends}"))
}

/// Whether two tasks answer at an address.
pub(super) fn are_both_met(from: &Netns, to: IpAddr, port: u16) -> bool {
    let mut met = BTreeSet::new();
    (0..ENOUGH).any(|_| {
        met.extend(ask(from, Transport::Tcp, to, port).map(|answer| answer.name));
        met.len() == 2
    })
}

#[track_caller]
fn assert_no_vxlan(wire: &mut Capture) {
    for frame in wire.stop().unwrap() {
        let text = describe(&frame);
        assert!(!text.contains("vxlan"), "in the clear: {text}");
    }
}

#[test]
fn an_encrypted_network_is_made_if_all_nodes_can_encrypt_and_refused_by_name_if_not() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let made = nodes.docker(0, &["network", "create", "-d", "overlay", "--opt", "encrypted", "dark"]);
    if !can_encrypt(&nodes.nodes[0].host.ns) {
        let said = format!("{:#}", made.unwrap_err());
        assert!(said.contains("on node1, node2, the kernel lacks CONFIG_"), "{said}");
        let findings = of_level(&doctor(&nodes, 0).0, "ok");
        let names = |it: &&(_, String, String)| it.1 == "encryption" && it.2.contains("the kernel lacks CONFIG_");
        assert_eq!(findings.iter().filter(names).count(), 2, "{findings:#?}");
        return;
    }
    made.unwrap();
    let mut wire = Capture::start(&nodes.bed.wire, &nodes.bed.nodes[1].port, "").unwrap();
    let service = [
        "service",
        "create",
        "-d",
        "-q",
        "--name",
        "web",
        "--mode",
        "global",
        "--network",
        "dark",
        "-p",
        "8080:7000",
        IMAGE,
    ];
    nodes.docker(0, &service).unwrap();
    // Kernels with ESP may be in qemu, where everything takes longer.
    assert!((0..4).any(|_| nodes.until_running(0, "web", 2).is_ok()), "the service does not run");
    let vip = "{{(index .Endpoint.VirtualIPs 0).Addr}}";
    let vip = nodes.docker(0, &["service", "inspect", "web", "--format", vip]).unwrap();
    let vip = vip.trim().split('/').next().unwrap().parse::<IpAddr>().unwrap();
    let task = Netns::at(&nodes.nodes[0].spaces().unwrap()[0]);
    assert!(are_both_met(&task, vip, TARGET));
    assert!(are_both_met(&nodes.bed.clients[0].ns, nodes.nodes[0].host.ip4.into(), 8080));
    assert_no_vxlan(&mut wire);
    for what in ["state", "policy"] {
        nodes.nodes[0].host.ns.command(["ip", "xfrm", what, "flush"]).run().unwrap();
        nodes.until("there are other keys", |_| Ok(are_both_met(&task, vip, TARGET))).unwrap();
    }
}

#[test]
#[ignore = "takes minutes with ESP: `cargo xtask test kernels --long`"]
fn esp_in_udp_carries_an_encrypted_ingress_network_through_a_nat_that_drops_protocol_50() {
    let _turn = turn();
    let nodes = nodes(2);
    let (first, second, router) = (&nodes.nodes[0], &nodes.nodes[1], &nodes.bed.clients[0].ns);
    let docker = |at, line: &str| nodes.docker(at, &line.split(' ').collect::<Vec<_>>()).unwrap();
    let (public, private) = (first.host.ip4, Ipv4Addr::new(172, 30, 0, 2));
    first.ns().run("ip -4 addr flush scope global".split(' ')).unwrap();
    put_behind_nat(&nodes, private);
    let rules = "table ip cloud { chain through { type filter hook forward priority 0; ip protocol 50 drop; }; }\n";
    router.command(["nft", "-f", "-"]).input(rules.as_bytes()).run().unwrap();
    docker(0, &format!("swarm init --advertise-addr {public}"));
    docker(1, &format!("swarm join --token {} {public}:2377", docker(0, "swarm join-token -q worker")));
    until_ready(&nodes, 2);
    let both_find = |level, check: &str| {
        let found = |nodes: &Nodes| of_level(&doctor(nodes, 0).0, level).iter().filter(|it| it.1 == check).count();
        nodes.until(&format!("{check} is {level}"), |nodes| Ok(found(nodes) == 2)).unwrap();
    };
    // In qemu, the programs take minutes to load, and longer beside `doctor`.
    let are_attached = |_: &Nodes| Ok(first.log()?.contains("hook: ") && second.log()?.contains("hook: "));
    let wait = || nodes.until("the programs are attached", are_attached);
    (0..4).fold(wait(), |waited, _| waited.or_else(|_| wait())).unwrap();
    both_find("warning", "protocol 50");
    first.meshctl(&["swarm", "update", "--esp-udp-port", "4501"]).unwrap();
    both_find("ok", "4501/udp");
    if !can_encrypt(first.ns()) {
        return println!("this kernel has no ESP: only the probes were tested");
    }
    first.meshctl(&["network", "rm", "ingress"]).unwrap();
    docker(0, "network create -d overlay --ingress --opt encrypted ingress");
    let mut wire = Capture::start(&nodes.bed.wire, &second.host.port, "").unwrap();
    docker(0, &format!("service create -d -q --name web --mode global -p 8080:7000 {IMAGE}"));
    assert!((0..4).any(|_| nodes.until_running(0, "web", 2).is_ok()), "the service does not run");
    for entry in [private, second.host.ip4] {
        assert!(are_both_met(router, entry.into(), 8080), "at {entry}");
    }
    assert_no_vxlan(&mut wire);
}
