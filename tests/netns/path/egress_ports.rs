//! Tasks call one outside server as often as ordinary applications do, and the host's own sockets go on working beside them.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use harness::clients::connect_from;
use harness::meshd::{Cluster, State, TaskSpec};
use harness::{Netns, Plan, servers};
use socket2::{Domain, SockRef, Socket, Type};

use super::clients::LongConnection;
use super::{TC, addresses, assert_no_drops, cluster};

const PORT: u16 = 5432;
/// Generous, for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(10);

fn plan() -> Plan {
    Plan { nodes: 1, ..Plan::default() }
}

fn state() -> State {
    let tasks = [("a", 2), ("b", 3), ("c", 4)].map(|(name, last)| TaskSpec::new(name, 0, last));
    State { tasks: tasks.into(), ..State::default() }
}

/// A node with three tasks, which forwards as a host with a Docker Engine does, or not.
fn node(forwards: bool) -> Cluster {
    let mut cluster = Cluster::prepare(&plan(), state(), TC).unwrap();
    cluster.bed.nodes[0].ns.sysctl("net/ipv4/ip_forward", if forwards { "1" } else { "0" }).unwrap();
    cluster.meshd[0].start().unwrap();
    cluster
}

/// A listener whose kernel completes all handshakes by itself.
fn listen(server: &Netns, at: SocketAddr) -> TcpListener {
    server.sysctl("net/core/somaxconn", "65535").unwrap();
    let listener = server.enter(|| TcpListener::bind(at)).unwrap().unwrap();
    SockRef::from(&listener).listen(65_535).unwrap();
    listener
}

/// Calls `each` so many times, at most `rate` times a second.
fn paced<T>(count: u32, rate: u32, mut each: impl FnMut() -> io::Result<T>) -> Vec<T> {
    let begun = Instant::now();
    let one = |number| {
        std::thread::sleep((begun + Duration::from_secs(1) * number / rate).saturating_duration_since(Instant::now()));
        each().unwrap_or_else(|error| panic!("number {number} of {count}: {error}"))
    };
    (0..count).map(one).collect()
}

#[test]
fn a_task_keeps_fourteen_thousand_connections_to_one_server() {
    harness::process::allow_many_files().unwrap();
    for forwards in [false, true] {
        let cluster = node(forwards);
        let server = &cluster.bed.clients[0];
        for at in addresses(server).map(|ip| SocketAddr::new(ip, PORT)) {
            let _listener = listen(&server.ns, at);
            let open = |task: usize, count| {
                let all = || paced(count, u32::MAX, || TcpStream::connect_timeout(&at, TIMEOUT));
                cluster.tasks[task].ns.enter(all).unwrap()
            };
            let (_many, _of_another) = (open(0, 14_000), open(1, 100));
        }
        assert_no_drops(&cluster);
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn fifty_thousand_requests_from_fresh_udp_sockets_are_answered() {
    let cluster = node(false);
    let (task, server) = (&cluster.tasks[0].ns, &cluster.bed.clients[0]);
    for at in addresses(server).map(|ip| SocketAddr::new(ip, PORT)) {
        let echo = server.ns.enter(|| UdpSocket::bind(at)).unwrap().unwrap();
        echo.set_read_timeout(Some(TIMEOUT)).unwrap();
        let any: IpAddr = if at.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
        let mut number = 0_u32;
        let mut ask = || {
            let (socket, mut answer) = (UdpSocket::bind((any, 0))?, [0; 4]);
            number += 1;
            socket.connect(at)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            socket.send(&number.to_be_bytes())?;
            let (_, from) = harness::uninterrupted(|| echo.recv_from(&mut answer))?;
            echo.send_to(&std::mem::take(&mut answer), from)?;
            harness::uninterrupted(|| socket.recv(&mut answer))?;
            assert_eq!(answer, number.to_be_bytes());
            // After a stall, the schedule would be caught up with at a higher rate.
            std::thread::sleep(Duration::from_micros(100));
            Ok(())
        };
        task.enter(|| paced(50_000, 5000, &mut ask)).unwrap();
        // The first task has had all ports that the two share.
        cluster.tasks[1].ns.enter(|| paced(2000, 2000, ask)).unwrap();
    }
    assert!(cluster.counter("PortReclaimed").unwrap() > 0);
    assert_no_drops(&cluster);
}

/// The SYNs that the kernel of a namespace has sent again.
fn repeated_syns(ns: &Netns) -> u64 {
    let said = ns.run(["nstat", "--ignore", "--noupdate", "--zeros", "TcpExtTCPSynRetrans"]).unwrap().stdout;
    said.lines().last().and_then(|line| line.split_whitespace().nth(1)?.parse().ok()).unwrap()
}

/// So many tasks make 6,000 connections together, each at this rate. The server closes first, and resets do not end its TIME-WAIT.
/// Returns the lowest port that it has seen.
fn check_short_connections(cluster: &Cluster, tasks: usize, rate: u32) -> u16 {
    let (server, tasks) = (&cluster.bed.clients[0], &cluster.tasks[..tasks]);
    server.ns.sysctl("net/ipv4/tcp_rfc1337", "1").unwrap();
    let call = |at: SocketAddr| {
        let listener = listen(&server.ns, at);
        let once = || {
            let mut stream = TcpStream::connect_timeout(&at, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            let (_, from) = listener.accept()?;
            stream.read_to_end(&mut Vec::new()).map(|_| from.port())
        };
        let count = 6000 / tasks.len() as u32;
        tasks.iter().flat_map(|task| task.ns.enter(|| paced(count, rate, once)).unwrap()).min().unwrap()
    };
    let lowest = std::thread::scope(|scope| {
        let families = addresses(server).map(|ip| scope.spawn(move || call(SocketAddr::new(ip, PORT))));
        families.map(|family| family.join().unwrap())
    });
    assert_eq!(Vec::from_iter(tasks.iter().map(|task| repeated_syns(&task.ns))), vec![0; tasks.len()]);
    assert_no_drops(cluster);
    lowest[0].min(lowest[1])
}

#[test]
fn short_connections_of_a_task_repeat_no_syn() {
    check_short_connections(&node(false), 1, 500);
}

/// 2,488 ports are preferred there, so each is used again while the server is in TIME-WAIT.
#[test]
fn several_tasks_repeat_no_syn_and_leave_netfilter_its_ports_on_a_host_that_forwards() {
    let lowest = check_short_connections(&node(true), 3, u32::MAX);
    assert!(lowest >= 61_000, "{lowest}");
}

#[test]
fn the_sockets_of_the_host_work_whether_they_are_older_than_the_range_or_newer() {
    const OWN: u16 = 50_000;
    let mut cluster = Cluster::prepare(&plan(), state(), TC).unwrap();
    let (host, server) = (cluster.bed.nodes[0].ns.clone(), cluster.bed.clients[0].clone());
    let _server = servers::whoami(&server.ns, "outside", PORT).unwrap();
    let mut older = addresses(&server).map(|ip| LongConnection::open_from(OWN, &host, ip, PORT));
    let narrow = format!("[node]\nmasquerade_ports = {{ first = {OWN}, last = {} }}\n", OWN + 1);
    cluster.meshd[0].write(&cluster.state.file(&cluster.bed.nodes, 0).replace("[node]\n", &narrow)).unwrap();
    cluster.meshd[0].start().unwrap();
    for (older, ip) in older.iter_mut().zip(addresses(&server)) {
        let at = SocketAddr::new(ip, PORT);
        let task = cluster.tasks[0].ns.enter(|| TcpStream::connect_timeout(&at, TIMEOUT)).unwrap().unwrap();
        assert_eq!(older.ask().unwrap().peer.port(), OWN);
        SockRef::from(&task).set_linger(Some(Duration::ZERO)).unwrap();
        drop(task);
        // The entry of the task's connection is still there.
        host.enter(|| connect_from(OWN + 1, at, TIMEOUT)).unwrap().unwrap();
    }
}

/// Resolvers such as dnsmasq and Unbound choose their source ports themselves, and ignore the reservation.
#[test]
fn a_socket_of_the_host_gets_its_answers_on_a_port_from_which_a_task_has_just_asked() {
    let cluster = node(false);
    let server = &cluster.bed.clients[0];
    for at in addresses(server).map(|ip| SocketAddr::new(ip, PORT)) {
        let any: IpAddr = if at.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
        let bind = |ns: &Netns, at: SocketAddr| {
            let socket = ns.enter(|| Socket::new(Domain::for_address(at), Type::DGRAM, None)).unwrap().unwrap();
            socket.set_reuse_address(true).unwrap();
            socket.bind(&at.into()).unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            UdpSocket::from(socket)
        };
        let echo = bind(&server.ns, at);
        let ask = |socket: &UdpSocket| {
            socket.send_to(b"?", at).unwrap();
            let (_, from) = harness::uninterrupted(|| echo.recv_from(&mut [0])).unwrap();
            echo.send_to(b"!", from).unwrap();
            harness::uninterrupted(|| socket.recv(&mut [0])).unwrap();
            // A child that another test has forked keeps a closed socket open until its exec. It must get no later answer.
            socket.connect((at.ip(), PORT + 1)).unwrap();
            from.port()
        };
        // The task's kernel gives its next socket the same port.
        for pause in [0, 3, 0] {
            std::thread::sleep(Duration::from_secs(pause));
            let port = ask(&bind(&cluster.tasks[0].ns, (any, 40_000).into()));
            assert_eq!(ask(&bind(&cluster.bed.nodes[0].ns, (any, port).into())), port);
        }
    }
}

#[test]
fn the_host_chooses_its_ports_below_the_range() {
    let cluster = cluster(&plan(), state(), TC);
    let bind = || paced(200, u32::MAX, || UdpSocket::bind("0.0.0.0:0")?.local_addr());
    let highest = cluster.bed.nodes[0].ns.enter(bind).unwrap().iter().map(SocketAddr::port).max();
    assert!(highest < Some(49_152), "{highest:?}");
}
