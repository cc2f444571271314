//! Listen and advertise addresses: interface names, a custom port, an IPv6 underlay, loopback, 1:1 NAT.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, TcpListener};

use harness::clients::ask;
use harness::nodes::Nodes;
use harness::{Netns, Transport, servers};

use super::{ENOUGH, IMAGE, NAMED, TARGET, agree, names, nodes, turn};

const PORT: u16 = 8080;
const TUNNELS: &str = "5789";

/// Does each of these addresses answer for all of these tasks, to the client's own address?
fn answers(nodes: &Nodes, entries: &[IpAddr], client: IpAddr, tasks: &BTreeSet<String>) -> bool {
    entries.iter().all(|entry| {
        let asked = (0..ENOUGH).map(|_| ask(&nodes.bed.clients[0].ns, Transport::Tcp, *entry, PORT));
        let met: Result<BTreeSet<_>, _> = asked.map(|seen| seen.map(|seen| (seen.name, seen.peer.ip()))).collect();
        met.is_ok_and(|met| {
            met.iter().all(|(_, peer)| *peer == client)
                && met.iter().map(|(name, _)| name.clone()).collect::<BTreeSet<_>>() == *tasks
        })
    })
}

#[test]
fn a_swarm_stands_on_ipv6_alone_with_a_port_of_its_own_for_tunnels() {
    let _turn = turn();
    let nodes = nodes(2);
    for node in &nodes.nodes {
        node.ns().run(["ip", "-4", "addr", "flush", "dev", node.host.uplink]).unwrap();
    }
    let uplink = nodes.nodes[0].host.uplink;
    let first = nodes.nodes[0].host.ip6;
    // The first says its interface, which has no other address; clients of the second would not know a link's.
    let said = nodes
        .docker(
            0,
            &["swarm", "init", "--advertise-addr", uplink, "--data-path-addr", uplink, "--data-path-port", TUNNELS],
        )
        .unwrap();
    assert!(said.contains(&format!("[{first}]:2377")), "{said}");
    let token = nodes.docker(0, &["swarm", "join-token", "-q", "worker"]).unwrap();
    let wrong = ["swarm", "join", "--token", &token, "--advertise-addr", "nosuch0", &format!("[{first}]:2377")];
    assert!(nodes.nodes[1].refused(&wrong).unwrap().contains("advertise address must be"));
    nodes.docker(1, &["swarm", "join", "--token", &token, &format!("[{first}]:2377")]).unwrap();
    nodes
        .until("both are ready", |nodes| {
            let states = nodes.docker(0, &["node", "ls", "--format", "{{.Status}}"])?;
            Ok(states.lines().filter(|state| *state == "Ready").count() == 2)
        })
        .unwrap();
    let publish = format!("{PORT}:{TARGET}");
    // Clients of IPv6 are served by tasks that have such an address.
    let subnets = ["--ipv6", "--subnet", "10.9.0.0/24", "--subnet", "fd00:9::/64"];
    nodes.docker(0, &[&["network", "create", "-d", "overlay"][..], &subnets, &["both"]].concat()).unwrap();
    let fixed =
        ["service", "create", "-d", "-q", "--name", "web", "--replicas", "2", "--network", "both", "-p", &publish];
    nodes.docker(0, &[&fixed[..], &NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    // The second has not been started again since it was told the port.
    for node in &nodes.nodes {
        let devices = node.ns().run(["ip", "-d", "link", "show", "type", "vxlan"]).unwrap().stdout;
        assert!(devices.contains(&format!("dstport {TUNNELS}")), "{devices}");
        assert!(!devices.contains("4789"), "{devices}");
    }
    let entries: Vec<IpAddr> = nodes.nodes.iter().map(|node| node.host.ip6.into()).collect();
    let client = nodes.bed.clients[0].ip6;
    nodes
        .until("both nodes answer for both tasks", |nodes| Ok(answers(nodes, &entries, client.into(), &names(2))))
        .unwrap();
    agree(&nodes, 0);
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// The command fails, and leaves neither settings nor a port holder.
#[track_caller]
fn assert_fails_cleanly(nodes: &Nodes, at: usize, line: &str, expected: &str) {
    let node = &nodes.nodes[at];
    let message = node.refused(&words(line)).unwrap();
    assert!(message.contains(expected), "{line}: {message}");
    assert!(!node.state_dir().join("node.json").exists(), "{line}");
    nodes.until("no port holder is left", |_| Ok(node.holders()?.is_empty())).unwrap();
}

/// Waits until the first `tasks` tasks have all answered at `entry`.
#[track_caller]
fn until_served(nodes: &Nodes, client: &Netns, entry: impl Into<IpAddr>, tasks: u32) {
    let (entry, mut seen) = (entry.into(), BTreeSet::new());
    let all_answer = |_: &Nodes| {
        seen.insert(ask(client, Transport::Tcp, entry, PORT)?.name);
        Ok(seen == names(tasks))
    };
    nodes.until(&format!("{entry} is served"), all_answer).unwrap();
}

/// Makes the client the first node's router, with a 1:1 NAT from the node's usual address and without hairpinning.
pub(super) fn put_behind_nat(nodes: &Nodes, private: Ipv4Addr) {
    let (router, public) = (&nodes.bed.clients[0].ns, nodes.nodes[0].host.ip4);
    router.ip(&["addr add 172.30.0.1/24 dev eth0".to_owned(), format!("addr add {public}/32 dev eth0")]).unwrap();
    let sysctls =
        "sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0";
    router.run(words(sysctls)).unwrap();
    let rules = format!(
        "table ip nat {{
            chain inbound {{ type nat hook prerouting priority -100; ip saddr != {private} ip daddr {public} dnat to {private}; }}
            chain outbound {{ type nat hook postrouting priority 100; ip saddr {private} snat to {public}; }}
        }}\n"
    );
    router.command(["nft", "-f", "-"]).input(rules.as_bytes()).run().unwrap();
    let lines = [format!("addr add {private}/24 dev eth0"), "route replace default via 172.30.0.1".to_owned()];
    nodes.nodes[0].ns().ip(&lines).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_swarm_starts_on_loopback_and_grows_through_a_nat_on_other_ports() {
    let _turn = turn();
    let nodes = nodes(2);
    let (first, second, client) = (&nodes.nodes[0], &nodes.nodes[1], &nodes.bed.clients[0]);
    let docker = |at, line: &str| nodes.docker(at, &words(line)).unwrap();
    let (public, private) = (first.host.ip4, Ipv4Addr::new(172, 30, 0, 2));
    first.ns().run(words("ip -4 addr flush scope global")).unwrap();
    let _occupied = first.ns().enter(|| TcpListener::bind("0.0.0.0:2377")).unwrap().unwrap();
    assert_fails_cleanly(&nodes, 0, "swarm init --advertise-addr 127.0.0.1", "in use (os error 98)");
    docker(0, "swarm init --advertise-addr 127.0.0.1 --listen-addr 0.0.0.0:4577");
    docker(
        0,
        &format!("service create -d --no-resolve-image --name web -p {PORT}:{TARGET} {} {IMAGE}", NAMED.join(" ")),
    );
    until_served(&nodes, first.ns(), Ipv4Addr::LOCALHOST, 1);

    // The machine comes online.
    put_behind_nat(&nodes, private);
    until_served(&nodes, second.ns(), public, 1);
    until_served(&nodes, first.ns(), Ipv4Addr::LOCALHOST, 1);
    let _server = servers::whoami(&client.ns, "outside", 9000).unwrap();
    let task = Netns::at(&first.spaces().unwrap()[0]);
    nodes.until("the task gets out", |_| Ok(ask(&task, Transport::Tcp, client.ip4, 9000)?.name == "outside")).unwrap();

    // The manager advertises an IPv4 address and is joined over IPv6.
    let join = format!("swarm join --token {} [{}]:4577", docker(0, "swarm join-token -q manager"), first.host.ip6);
    let valid = format!("{join} --listen-addr eth0:4578");
    assert_fails_cleanly(&nodes, 1, &valid, "this swarm was created on 127.0.0.1");
    docker(0, &format!("swarm init --force-new-cluster --advertise-addr {public}"));
    let address = |_: &Nodes| Ok(docker(0, "node inspect -f {{.Status.Addr}} self") == public.to_string());
    nodes.until("the manager has registered its new address", address).unwrap();
    assert_fails_cleanly(&nodes, 1, &format!("{join} --advertise-addr 127.0.0.1"), "cannot reach a loopback address");
    let gossip = second.ns().enter(|| TcpListener::bind("0.0.0.0:7946")).unwrap().unwrap();
    assert_fails_cleanly(&nodes, 1, &valid, "in use (os error 98)");
    drop(gossip);
    docker(1, &valid);
    assert_eq!(docker(0, "node ls --format {{.Hostname}}={{.Status}}"), "node1=Ready\nnode2=Ready");
    let addresses = docker(0, "node inspect -f {{.ManagerStatus.Addr}} node1 node2");
    assert_eq!(addresses, format!("{public}:4577\n{}:4578", second.host.ip4));

    docker(0, "service scale -d web=2");
    let tasks = nodes.until_running(0, "web", 2).unwrap();
    assert_ne!(tasks[0].1, tasks[1].1);
    until_served(&nodes, &client.ns, private, 2);
    until_served(&nodes, &client.ns, second.host.ip4, 2);
}
