//! Egress from containers, and host-mode ports.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use harness::clients::{Seen, ask};
use harness::nodes::{Node, NodeOptions, Nodes};
use harness::{Host, Netns, Testbed, Transport, servers};
use nix::sys::signal::Signal;

use super::access::until_line;
use super::{IMAGE, TARGET, agree, plan, swarm, swarm_on, turn};

/// Where the server outside listens.
const OUTSIDE: u16 = 9001;
const BOTH: [Transport; 2] = [Transport::Tcp, Transport::Udp];

/// The one task's namespace, and its node.
#[track_caller]
fn only_task(nodes: &Nodes, service: &str) -> (usize, Netns) {
    let running = nodes.until_running(0, service, 1).unwrap();
    let node = nodes.nodes.iter().position(|node| node.host.name == running[0].1).unwrap();
    let spaces = nodes.nodes[node].spaces().unwrap();
    assert_eq!(spaces.len(), 1, "{spaces:?}");
    (node, Netns::at(&spaces[0]))
}

/// Asks the server outside from a task: it sees the node.
#[track_caller]
fn assert_egress(nodes: &Nodes, node: &Node, task: &Netns) {
    let client = &nodes.bed.clients[0];
    for (own, outside) in
        [(IpAddr::from(node.host.ip4), IpAddr::from(client.ip4)), (node.host.ip6.into(), client.ip6.into())]
    {
        for transport in BOTH {
            let Seen { name, peer, .. } = ask(task, transport, outside, OUTSIDE).unwrap();
            assert_eq!((name.as_str(), peer.ip()), ("outside", own), "{transport:?} {outside}");
        }
    }
}

#[test]
fn a_container_reaches_the_outside_in_a_network_of_the_cluster_or_in_none() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let client = &nodes.bed.clients[0];
    let _outside = servers::whoami(&client.ns, "outside", OUTSIDE).unwrap();
    nodes.docker(0, &["network", "create", "-d", "overlay", "--ipv6", "net"]).unwrap();
    nodes.docker(0, &["network", "create", "-d", "overlay", "--internal", "inside"]).unwrap();
    let create = ["service", "create", "-d", "-q", "--name", "web"];
    for network in [&["--network", "net"][..], &[]] {
        nodes.docker(0, &[&create[..], network, &[IMAGE]].concat()).unwrap();
        let (node, task) = only_task(&nodes, "web");
        nodes
            .until("the way out is there", |nodes| {
                Ok(ask(&task, Transport::Tcp, nodes.bed.clients[0].ip4, OUTSIDE).is_ok())
            })
            .unwrap();
        assert_egress(&nodes, &nodes.nodes[node], &task);
        let _host = servers::whoami(nodes.nodes[node].ns(), "host", OUTSIDE).unwrap();
        let route = task.run(["ip", "route", "show", "default"]).unwrap().stdout;
        let next_hop: IpAddr = route.split_whitespace().nth(2).unwrap().parse().unwrap();
        assert_eq!(ask(&task, Transport::Tcp, next_hop, OUTSIDE).unwrap().name, "host");
        agree(&nodes, 0);
        nodes.docker(0, &["service", "rm", "web"]).unwrap();
        nodes.until("the task is gone", |nodes| Ok(nodes.nodes[node].spaces()?.is_empty())).unwrap();
    }
    // The container itself, by its own shell: what it hears tells the node's address.
    let fetch = format!("echo hello | nc -w 5 {} {OUTSIDE}", client.ip4);
    let once = ["--restart-condition", "none", "--entrypoint", "/bin/sh"];
    nodes.docker(0, &[&create[..], &once, &[IMAGE, "-c", &fetch]].concat()).unwrap();
    nodes
        .until("it has fetched", |nodes| {
            let states = nodes.docker(0, &["service", "ps", "web", "--format", "{{.CurrentState}}"])?;
            Ok(states.starts_with("Complete"))
        })
        .unwrap();
    nodes
        .until("its log is there", |nodes| Ok(nodes.docker(0, &["service", "logs", "web"])?.contains("outside")))
        .unwrap();
    let said = nodes.docker(0, &["service", "logs", "--raw", "web"]).unwrap();
    let heard = harness::clients::seen(&said).unwrap();
    assert!(nodes.nodes.iter().any(|node| heard.peer.ip() == IpAddr::from(node.host.ip4)), "{heard:?}");
    nodes.docker(0, &["service", "rm", "web"]).unwrap();

    check_host(&nodes);

    // None out of an internal network.
    nodes.docker(0, &[&create[..], &["--network", "inside", IMAGE]].concat()).unwrap();
    let (node, task) = only_task(&nodes, "web");
    let routes = task.run(["ip", "route", "show", "default"]).unwrap().stdout;
    assert_eq!(routes, "", "at {}", nodes.nodes[node].host.name);
}

#[test]
fn running_tasks_follow_the_mtu_of_the_default_route() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    for network in ["a", "b"] {
        nodes.docker(0, &["network", "create", "-d", "overlay", network]).unwrap();
    }
    let create = ["service", "create", "-d", "--name", "web", "--network", "a", "--network", "b", "-p", "80:80", IMAGE];
    nodes.docker(0, &create).unwrap();
    let (task, node) = (only_task(&nodes, "web").1, &nodes.nodes[0]);
    let routes = || Ok::<_, anyhow::Error>(task.run(["ip", "route", "show", "table", "all", "default"])?.stdout);
    let before = routes().unwrap();
    assert!(before.matches("mtu 1450").count() > 2, "{before}");
    for (host, expected) in [(1380, "mtu 1380"), (1500, "mtu 1450")] {
        let route = format!("route replace default via {} mtu {host}", nodes.bed.clients[0].ip4);
        node.ns().ip(&[route]).unwrap();
        nodes.until(expected, |_| Ok(routes()? == before.replace("mtu 1450", expected))).unwrap();
        // Stands for the path MTU that the task has learnt for one peer.
        let link = before.split_whitespace().skip_while(|word| *word != "dev").nth(1).unwrap();
        task.ip(&[format!("route replace 203.0.113.9 dev {link} mtu 1280")]).unwrap();
    }
}

#[track_caller]
fn assert_hears(mut connection: &TcpStream, text: &str) {
    connection.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut heard = String::new();
    while !heard.contains(text) {
        let mut bytes = [0; 512];
        let count = harness::uninterrupted(|| connection.read(&mut bytes))
            .unwrap_or_else(|error| panic!("{connection:?}, {text}: {error}"));
        assert!(count > 0, "closed after {heard:?}");
        heard += &String::from_utf8_lossy(&bytes[..count]);
    }
}

/// As `wg-quick down` and `up` do. The daemon is held up, so that segments arrive before its programs are there.
#[test]
fn connections_outlive_their_interface() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    nodes.docker(0, &["service", "create", "-d", "--name", "web", "-p", &format!("8080:{OUTSIDE}"), IMAGE]).unwrap();
    let (task, node, client) = (only_task(&nodes, "web").1, &nodes.nodes[0], &nodes.bed.clients[0].ns);
    let plug = || {
        let (own, peer) = ("address 02:00:00:00:78:01", "address 02:00:00:00:78:02");
        client.ip(&[format!("link add vp {own} type veth peer name vp {peer} netns {}", node.ns().name())]).unwrap();
        for (ns, host) in [(node.ns(), 2), (client, 1)] {
            let addresses = [format!("10.78.0.{host}/24"), format!("fd00:78::{host}/64 nodad")];
            ns.ip(&addresses.map(|address| format!("addr add {address} dev vp"))).unwrap();
            ns.ip(&["link set vp up".to_owned()]).unwrap();
        }
    };
    plug();
    let own = ["10.78.0.2", "fd00:78::2"].map(|ip| ip.parse::<IpAddr>().unwrap());
    let inside = task.enter(|| TcpListener::bind(("::", OUTSIDE))).unwrap().unwrap();
    let outside = client.enter(|| TcpListener::bind(("::", OUTSIDE))).unwrap().unwrap();
    // Each with the end outside first.
    let mut connections = Vec::new();
    for ip in own {
        let connect = |_: &Nodes| {
            connections.push((client.enter(|| TcpStream::connect((ip, 8080)))??, inside.accept()?.0));
            Ok(true)
        };
        nodes.until("the port answers", connect).unwrap();
    }
    let egress = task.enter(|| TcpStream::connect(("10.78.0.1", OUTSIDE))).unwrap().unwrap();
    connections.push((outside.accept().unwrap().0, egress));
    let dropped = || {
        let drops = node.dump("DROPS").unwrap();
        drops.iter().find(|row| row["name"] == "NotAttached").unwrap()["count"].as_u64().unwrap()
    };
    for (word, notices_the_loss) in [("quickly", false), ("slowly", true)] {
        let frontends = node.dump("SERVICES").unwrap().len();
        if !notices_the_loss {
            node.signal(Signal::SIGSTOP).unwrap();
        }
        node.ns().ip(&["link del vp".to_owned()]).unwrap();
        if notices_the_loss {
            nodes.until("its frontends are gone", |_| Ok(node.dump("SERVICES")?.len() == frontends - 2)).unwrap();
            node.signal(Signal::SIGSTOP).unwrap();
        }
        plug();
        for (connection, _) in &mut connections {
            let before = dropped();
            writeln!(connection, "{word}").unwrap();
            nodes.until_safe("the segment is dropped", |_| Ok(dropped() > before)).unwrap();
        }
        // Only connections of tasks are held.
        assert!(client.enter(|| TcpStream::connect((own[0], 8080))).unwrap().is_err());
        node.signal(Signal::SIGCONT).unwrap();
        connections.iter().for_each(|(_, connection)| assert_hears(connection, word));
    }
    nodes.docker(0, &["service", "update", "-d", "--publish-rm", &OUTSIDE.to_string(), "web"]).unwrap();
    let refused = nodes.nodes[0].meshctl(&["network", "rm", "ingress"]).unwrap_err();
    assert!(format!("{refused:#}").contains("service update --force web"), "{refused:#}");
}

/// In the network `host` a task has its node's own interfaces, and listens there.
#[track_caller]
fn check_host(nodes: &Nodes) {
    let create = ["service", "create", "-d", "-q", "--name", "web", "--network", "host"];
    let both = nodes.nodes[0].refused(&[&create[..], &["--network", "net", IMAGE]].concat()).unwrap();
    assert!(both.contains("cannot join other networks"), "{both}");
    nodes.docker(0, &[&create[..], &[IMAGE]].concat()).unwrap();
    let running = nodes.until_running(0, "web", 1).unwrap();
    let node = nodes.nodes.iter().find(|node| node.host.name == running[0].1).unwrap();
    let client = &nodes.bed.clients[0];
    nodes.until("it listens", |_| Ok(ask(&client.ns, Transport::Tcp, node.host.ip4, TARGET).is_ok())).unwrap();
    assert_eq!(ask(&client.ns, Transport::Tcp, node.host.ip4, TARGET).unwrap().peer.ip(), IpAddr::from(client.ip4));
    assert!(node.spaces().unwrap().is_empty(), "it has a namespace of its own");
    agree(nodes, 0);
    nodes.docker(0, &["service", "rm", "web"]).unwrap();
    nodes.until("it is gone", |_| Ok(node.docker(&["ps", "-aq"])?.is_empty())).unwrap();
}

#[test]
fn a_port_in_host_mode_leads_to_the_task_of_its_node_alone() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let publish = format!("mode=host,published=8080,target={TARGET}");
    let create = ["service", "create", "-d", "-q", "--name", "web", "--publish", &publish, IMAGE];
    nodes.docker(0, &create).unwrap();
    let (node, _) = only_task(&nodes, "web");
    let client = &nodes.bed.clients[0];
    let there = &nodes.nodes[node].host;
    let asks = |from: &Netns, to: IpAddr| ask(from, Transport::Tcp, to, 8080);
    nodes.until("it is reached", |_| Ok(asks(&client.ns, there.ip4.into()).is_ok())).unwrap();
    let seen = asks(&client.ns, there.ip4.into()).unwrap();
    assert_eq!(seen.peer.ip(), IpAddr::from(client.ip4));
    assert_eq!(asks(&client.ns, there.ip6.into()).unwrap().peer.ip(), IpAddr::from(client.ip6));
    // The node's own processes, by each of its names.
    for address in [IpAddr::from(there.ip4), there.ip6.into(), [127, 0, 0, 1].into()] {
        asks(&there.ns, address).unwrap();
    }
    // The other node has no such port.
    let other = &nodes.nodes[1 - node].host;
    assert!(asks(&client.ns, other.ip4.into()).is_err());
    // It is told by the task.
    let ports = "{{range .Status.PortStatus.Ports}}{{.PublishMode}} {{.PublishedPort}} {{.TargetPort}}{{end}}";
    let task = nodes.docker(0, &["service", "ps", "-q", "web"]).unwrap();
    assert_eq!(nodes.docker(0, &["inspect", "--format", ports, &task]).unwrap(), format!("host 8080 {TARGET}"));
    let listed = nodes.docker(0, &["service", "ps", "--format", "{{.Ports}}", "web"]).unwrap();
    assert!(listed.contains(&format!("8080->{TARGET}/tcp")), "{listed}");

    agree(&nodes, 0);
    check_long_datagrams(&nodes);

    // One more on each node, and no third.
    nodes.docker(0, &["service", "scale", "-d", "web=3"]).unwrap();
    nodes.until_running(0, "web", 2).unwrap();
    nodes
        .until("both are reached", |nodes| {
            Ok(nodes.nodes.iter().all(|node| asks(&client.ns, node.host.ip4.into()).is_ok()))
        })
        .unwrap();
    nodes
        .until_safe("the third waits", |nodes| {
            let errors = nodes.docker(0, &["service", "ps", "--no-trunc", "--format", "{{.Error}}", "web"])?;
            Ok(errors.contains("host-mode port already in use"))
        })
        .unwrap();
    nodes.docker(0, &["service", "rm", "web"]).unwrap();
    nodes
        .until_safe("nobody answers", |nodes| {
            Ok(nodes.nodes.iter().all(|node| asks(&client.ns, node.host.ip4.into()).is_err()))
        })
        .unwrap();
}

/// A datagram as long as the client's link carries reaches a task of the ingress node: it goes through no tunnel.
#[track_caller]
fn check_long_datagrams(nodes: &Nodes) {
    let publish = format!("mode=host,published=8081,target={TARGET},protocol=udp");
    let create = ["service", "create", "-d", "-q", "--mode", "global", "--name", "long", "--publish", &publish, IMAGE];
    nodes.docker(0, &create).unwrap();
    nodes.until_running(0, "long", 2).unwrap();
    let any4 = IpAddr::from([0; 4]);
    for Host { ip4, ip6, .. } in nodes.nodes.iter().map(|node| &node.host) {
        for (any, to, length) in [(any4, IpAddr::from(*ip4), 1472), ([0_u16; 8].into(), IpAddr::from(*ip6), 1452)] {
            let ask = || -> io::Result<usize> {
                let socket = UdpSocket::bind((any, 0))?;
                socket.connect((to, 8081))?;
                socket.set_read_timeout(Some(Duration::from_secs(5)))?;
                socket.send(&vec![b'?'; length])?;
                harness::uninterrupted(|| socket.recv(&mut [0; 2048]))
            };
            let answered = nodes.bed.clients[0].ns.enter(ask).unwrap();
            assert!(answered.is_ok(), "{length} bytes to {to}: {answered:?}");
        }
    }
    nodes.docker(0, &["service", "rm", "long"]).unwrap();
}

#[test]
fn a_port_of_the_nodes_choice_is_reported_and_outlives_the_daemon() {
    let _turn = turn();
    let mut nodes = swarm(1, 1);
    let publish = format!("mode=host,target={TARGET}");
    nodes.docker(0, &["service", "create", "-d", "-q", "--name", "web", "--publish", &publish, IMAGE]).unwrap();
    only_task(&nodes, "web");
    let told = |nodes: &Nodes| -> anyhow::Result<u16> {
        let ports = "{{range .Status.PortStatus.Ports}}{{.PublishedPort}}{{end}}";
        let task = nodes.docker(0, &["service", "ps", "-q", "web"])?;
        Ok(nodes.docker(0, &["inspect", "--format", ports, &task])?.parse()?)
    };
    let port = told(&nodes).unwrap();
    assert!((20_000..30_000).contains(&port), "{port}");
    let reach = |nodes: &Nodes| ask(&nodes.bed.clients[0].ns, Transport::Tcp, nodes.nodes[0].host.ip4, port);
    nodes.until("it is reached", |nodes| Ok(reach(nodes).is_ok())).unwrap();
    nodes.nodes[0].kill().unwrap();
    reach(&nodes).expect("no daemon runs");
    nodes.nodes[0].start().unwrap();
    nodes.until("the task is told of again", |nodes| Ok(told(nodes)? == port)).unwrap();
    nodes.until("it is reached again", |nodes| Ok(reach(nodes).is_ok())).unwrap();
}

#[test]
fn a_shortage_of_ports_has_a_metric_and_doctor_names_the_task_and_the_destination() {
    let _turn = turn();
    let arguments = vec!["--masquerade-ports=65000-65031".to_owned()];
    let options = |_| NodeOptions { arguments: arguments.clone(), ..NodeOptions::default() };
    let nodes = swarm_on(Testbed::new(&plan(1)).unwrap(), 1, options);
    let server = &nodes.bed.clients[0];
    let _outside = servers::whoami(&server.ns, "outside", OUTSIDE).unwrap();
    nodes.docker(0, &["service", "create", "-d", "-q", "--name", "web", IMAGE]).unwrap();
    let (_, task) = only_task(&nodes, "web");
    let (mut open, to) = (Vec::new(), std::net::SocketAddr::from((server.ip4, OUTSIDE)));
    let is_refused = |_: &Nodes| {
        open.extend(task.enter(|| Vec::from_iter((0..40).filter_map(|_| TcpStream::connect(to).ok())))?);
        Ok(open.len() == 32)
    };
    nodes.until("all ports are taken", is_refused).unwrap();
    let found = format!("web found no free port to {to}/tcp");
    until_line(&nodes, "doctor", &[&found, "; web.1.", "has used the most, and holds 32 of this node's 32"]);
    let metrics = nodes.bed.wire.run([
        "curl",
        "-s",
        "--unix-socket",
        &nodes.nodes[0].socket().to_string_lossy(),
        "http://mesh/metrics",
    ]);
    let is_shortage =
        |line: &str| line.starts_with("mesh_flows_total{source=\"web\"") && line.contains("PortsExhausted");
    assert!(metrics.unwrap().stdout.lines().any(is_shortage));

    let meshd = harness::program("meshd").unwrap().display().to_string();
    let starving = [&meshd, "node", "--config-file=/dev/null", "--validate", "--masquerade-ports=32768-65535"];
    let said = nodes.nodes[0].ns().command(starving).attempt().unwrap();
    assert!(!said.status.success() && said.stderr.contains("begin at 36864"), "{said}");
}
