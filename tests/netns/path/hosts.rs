//! Real-world hosts: small path MTUs, unusual routes, bonds, VPNs, old kernels, and other programs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use harness::clients::{Ping, ask, datagrams, iperf3};
use harness::meshd::{Cluster, Meshd, State, TaskSpec, VNI};
use harness::{Host, Netns, Plan, Transport, servers};

use super::mtu::{PORT, SERVICES};
use super::{addresses, assert_pings};

/// Lines of `ip`, with semicolons between them.
#[track_caller]
fn ip(ns: &Netns, lines: &str) {
    ns.ip(&lines.split(';').map(str::to_owned).collect::<Vec<_>>()).unwrap();
}

/// "web" has its task on the first node, and a neighbour on the second. No daemon runs yet.
fn prepare(arguments: &[&str]) -> Cluster {
    let tasks = vec![TaskSpec::new("web1", 0, 2).of("web"), TaskSpec::new("other", 1, 3)];
    Cluster::prepare(
        &Plan { clients: 2, ..Plan::default() },
        State { services: SERVICES.to_owned(), tasks, ..State::default() },
        arguments,
    )
    .unwrap()
}

/// Starts the daemons, with tunnels that end at this interface.
fn start(cluster: &mut Cluster, uplink: &str) {
    for (at, meshd) in cluster.meshd.iter_mut().enumerate() {
        meshd.write(&cluster.state.file(&cluster.bed.nodes, at).replace("eth0", uplink)).unwrap();
        meshd.start().unwrap();
        meshd.wait_for_neighbours(1).unwrap();
    }
}

/// Each node, and the other one.
fn pairs(cluster: &Cluster) -> [(&Host, &Host); 2] {
    [(0, 1), (1, 0)].map(|(one, other)| (&cluster.bed.nodes[one], &cluster.bed.nodes[other]))
}

/// Streams go both ways between the tasks, and between the client and the task by each node, in both families.
#[track_caller]
fn assert_carried(cluster: &Cluster) {
    let inside = cluster.state.tasks[0].addresses().map(|to| (&cluster.tasks[1].ns, to));
    let outside = cluster.bed.nodes.iter().flat_map(addresses).map(|to| (&cluster.bed.clients[0].ns, to));
    for (from, to) in inside.into_iter().chain(outside) {
        assert_streams(from, to, &cluster.tasks[0].ns);
    }
}

#[track_caller]
fn assert_streams(from: &Netns, to: IpAddr, server: &Netns) {
    for way in [&[][..], &["-R"]] {
        // iperf3 closes its listener after each test, and so may refuse or reset the next client.
        let _server = servers::iperf3(server, PORT).unwrap();
        // With a small window nothing is sent that is not received.
        let stream = iperf3(from, to, PORT, &[&["-n", "1M", "-w", "64K"], way].concat()).unwrap();
        assert!(stream.received > 1 << 19, "{to} {way:?}: {stream:?}");
    }
}

#[track_caller]
fn until_mtu(meshd: &Meshd, mtu: u32) {
    meshd.wait_until("follow the path's MTU", |meshd| Ok(meshd.dump("NODES")?[0]["mtu"] == mtu)).unwrap();
}

#[test]
fn tunnels_follow_the_mtu_that_a_router_or_a_route_says() {
    let mut cluster = prepare(&[]);
    let router = &cluster.bed.clients[1];
    for (key, value) in [("ip_forward", "1"), ("conf/all/send_redirects", "0"), ("conf/eth0/send_redirects", "0")] {
        router.ns.sysctl(&format!("net/ipv4/{key}"), value).unwrap();
    }
    for (host, other) in pairs(&cluster) {
        ip(&host.ns, &format!("route add {} via {}", other.ip4, router.ip4));
        ip(&router.ns, &format!("route add {} dev eth0 mtu lock 1400", host.ip4));
    }
    start(&mut cluster, "eth0");
    assert_carried(&cluster);
    until_mtu(&cluster.meshd[1], 1400);
    ip(&cluster.bed.nodes[0].ns, "route replace 192.0.2.2 via 192.0.2.102 mtu 1350");
    until_mtu(&cluster.meshd[0], 1350);
    assert_carried(&cluster);
}

/// The task's node knows of no narrow path, and so does not clamp the MSS.
#[test]
fn a_process_of_the_host_learns_the_mtu_of_the_tunnel_behind_a_published_port() {
    let mut cluster = prepare(&[]);
    start(&mut cluster, "eth0");
    let host = &cluster.bed.nodes[1];
    let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    for (to, mtu) in loopback.into_iter().chain(addresses(host)).zip([1440, 1420, 1400, 1380]) {
        ip(&host.ns, &format!("route replace {} dev eth0 mtu {mtu}", cluster.bed.nodes[0].ip4));
        until_mtu(&cluster.meshd[1], mtu);
        assert_streams(&host.ns, to, &cluster.tasks[0].ns);
    }
}

/// BGP unnumbered, RFC 8950.
#[test]
fn tunnels_end_on_the_loopback_interface_and_take_next_hops_of_ipv6() {
    let mut cluster = prepare(&[]);
    for host in cluster.bed.hosts() {
        ip(&host.ns, &format!("addr del {0}/24 dev eth0; addr add {0}/32 dev lo", host.ip4));
        host.ns.sysctl("net/ipv4/conf/all/arp_ignore", "8").unwrap();
        for other in cluster.bed.hosts().filter(|other| other.name != host.name) {
            ip(&host.ns, &format!("route add {} via inet6 {} dev eth0 src {}", other.ip4, other.ip6, host.ip4));
        }
    }
    start(&mut cluster, "lo");
    assert_carried(&cluster);
}

#[test]
fn tasks_leave_by_a_route_that_names_only_the_number_of_its_next_hop() {
    let mut cluster = prepare(&[]);
    let node = &cluster.bed.nodes[0].ns;
    node.sysctl("net/ipv4/nexthop_compat_mode", "0").unwrap();
    ip(node, "nexthop add id 5 via 198.18.0.254 dev eth1; route replace default nhid 5");
    start(&mut cluster, "eth0");
    assert_pings(&cluster.tasks[0].ns, harness::topology::PUBLIC_CLIENT[0], &Ping::default());
}

/// As 5.14 and 5.15, where their distributions have added nothing.
#[test]
fn without_any_newer_feature_of_the_kernel_all_is_carried() {
    let mut cluster = prepare(&["--disable-feature", "xdp,xdp-jumbo,tcx,decap-l3,decap-l4,csum-ipv6"]);
    start(&mut cluster, "eth0");
    assert_carried(&cluster);
    let shown = cluster.meshd[0].meshctl_datapath(&["status"]).unwrap().run().unwrap().stdout;
    assert!(shown.lines().any(|line| line.split_whitespace().eq(["eth0", "tc", "1500"])), "{shown}");
}

#[test]
fn ports_and_tunnels_of_the_host_work_beside_ours() {
    let mut cluster = prepare(&[]);
    let node = cluster.bed.nodes[0].clone();
    node.ns.sysctl("net/ipv4/ip_local_port_range", "1024 65535").unwrap();
    let _native = servers::whoami(&node.ns, "native", 61_616).unwrap();
    start(&mut cluster, "eth0");
    assert_eq!(ask(&cluster.bed.clients[0].ns, Transport::Tcp, node.ip4, 61_616).unwrap().name, "native");
    // As Docker's: of the same number as our network, and moved into a namespace that no link of the host names.
    let mut hidden = Vec::new();
    for (at, (host, other)) in pairs(&cluster).into_iter().enumerate() {
        let ns = host.task(&harness::TaskPlan::new("theirs").ip4("10.8.1.1/24")).unwrap().ns;
        ip(
            &host.ns,
            &format!(
                "link add vx type vxlan id {VNI} dstport 4789 remote {}; link set vx netns {}",
                other.ip4,
                ns.name()
            ),
        );
        ip(&ns, &format!("addr add 10.8.0.{}/24 dev vx; link set vx up", at + 1));
        hidden.push(ns);
    }
    let is_answered = |_: &Meshd| Ok(harness::clients::ping(&hidden[0], [10, 8, 0, 2], &Ping::default())?.is_whole());
    cluster.meshd[0].wait_until("let their frames pass", is_answered).unwrap();
    assert_carried(&cluster);
}

#[test]
fn datagrams_of_every_size_reach_a_task_and_come_back() {
    let mut cluster = prepare(&[]);
    // As the agent makes them: the link takes what the card brings, and routes say what is sent.
    ip(&cluster.bed.nodes[0].ns, "link set v-web1 mtu 1500");
    ip(&cluster.tasks[0].ns, "link set eth0 mtu 1500");
    start(&mut cluster, "eth0");
    let server = cluster.tasks[0].ns.enter(|| UdpSocket::bind(("::", PORT))).unwrap().unwrap();
    server.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let mut buffer = [0; 9000];
    for to in cluster.bed.nodes.iter().flat_map(addresses) {
        let client = cluster.bed.clients[0].ns.enter(|| datagrams(SocketAddr::new(to, PORT))).unwrap().unwrap();
        client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        for size in [1400, 1427, 1472, 3000, 8000] {
            let mut echo = || {
                client.send(&buffer[..size])?;
                let (got, from) = harness::uninterrupted(|| server.recv_from(&mut buffer))?;
                server.send_to(&buffer[..got], from)?;
                harness::uninterrupted(|| client.recv(&mut buffer))
            };
            // Each end learns by one that is lost what a tunnel carries.
            assert!((0..5).any(|_| echo().is_ok_and(|got| got == size)), "{size} bytes by {to}");
        }
    }
}

/// The addresses of the wire move to a device on top of eth0.
fn check_stacked(make: &str) {
    let mut cluster = prepare(&["--xdp=top=on"]);
    for Host { ns, ip4, ip6, .. } in cluster.bed.hosts() {
        ip(ns, &format!("addr flush dev eth0; link set eth0 down; {make}; link set eth0 up; link set top up"));
        ip(ns, &format!("addr add {ip4}/24 dev top; addr add {ip6}/64 dev top nodad"));
    }
    // The card below has a route too, and so the programs.
    ip(&cluster.bed.nodes[0].ns, "addr add 10.7.0.1/24 dev eth0");
    cluster.state.services = SERVICES.replace(" }", r#", bind = ["top"] }"#);
    start(&mut cluster, "top");
    assert_carried(&cluster);
    assert_pings(&cluster.tasks[0].ns, cluster.bed.clients[0].ip4.into(), &Ping::default());
}

#[test]
fn a_bridge_is_an_uplink() {
    check_stacked("link add top type bridge; link set eth0 master top");
}

mod modules {
    #[test]
    #[ignore = "needs the module bonding: `cargo xtask test kernels --long`"]
    fn a_bond_is_an_uplink() {
        super::check_stacked("link add top type bond mode active-backup; link set eth0 master top");
    }

    #[test]
    #[ignore = "needs the module 8021q: `cargo xtask test kernels --long`"]
    fn a_vlan_is_an_uplink() {
        super::check_stacked("link add link eth0 name top type vlan id 7");
    }
}
