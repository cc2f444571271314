//! Tests of serving and forwarding, on loopback sockets.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::forwarder::MAX_RESERVED;

const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

fn sockets() -> (Sockets, SocketAddr) {
    // A free UDP port may be in use for TCP.
    loop {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = udp.local_addr().unwrap();
        if let Ok(tcp) = std::net::TcpListener::bind(address) {
            return (Sockets { udp, tcp }, address);
        }
    }
}

async fn ask(server: SocketAddr, name: &str) -> Message {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&question(name, RecordType::A).to_vec().unwrap(), server).await.unwrap();
    let mut buffer = [0; 4096];
    let received = tokio::time::timeout(SHORT_TIMEOUT, socket.recv(&mut buffer)).await.expect("an answer").unwrap();
    Message::from_vec(&buffer[..received]).unwrap()
}

async fn ask_by_tcp(stream: &mut TcpStream, name: &str) -> Message {
    let bytes = question(name, RecordType::A).to_vec().unwrap();
    stream.write_u16(bytes.len() as u16).await.unwrap();
    stream.write_all(&bytes).await.unwrap();
    let length = tokio::time::timeout(SHORT_TIMEOUT, stream.read_u16()).await.expect("an answer").unwrap();
    let mut answer = vec![0; length.into()];
    stream.read_exact(&mut answer).await.unwrap();
    Message::from_vec(&answer).unwrap()
}

/// Starts an upstream server that knows one external name.
fn world(running: &mut JoinSet<Result<(), DnsError>>) -> SocketAddr {
    let zone = Zone::default();
    zone.put_network(FRONT, "example", vec![]);
    zone.put_host(FRONT, Owner(1), &Host { names: names(&["www.example.org"]), addresses: ips(&["192.0.2.80"]) })
        .unwrap();
    let (sockets, address) = sockets();
    let resolver = Arc::new(resolver(Arc::new(zone), vec![]));
    running.spawn(serve(sockets, resolver, Arc::new(View::new(vec![FRONT])), CancellationToken::new()));
    address
}

#[tokio::test]
async fn what_is_not_ours_is_asked_elsewhere_in_order_and_changes_are_seen_at_once() {
    let mut running = JoinSet::new();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let _deaf = TcpListener::from_std({
        let listener = std::net::TcpListener::bind(silent.local_addr().unwrap()).unwrap();
        listener.set_nonblocking(true).unwrap();
        listener
    })
    .unwrap();
    let servers = vec![silent.local_addr().unwrap(), world(&mut running)];
    let zone = zone();
    let resolver = Arc::new(resolver(Arc::clone(&zone), servers));
    let (sockets, address) = sockets();
    let stop = CancellationToken::new();
    let view = Arc::new(View::new(vec![FRONT]));
    running.spawn(serve(sockets, Arc::clone(&resolver), Arc::clone(&view), stop.clone()));

    assert_eq!(data(&ask(address, "web.").await), ["10.0.1.2"]);
    assert_eq!(data(&ask(address, "www.example.org.").await), ["192.0.2.80"]);
    let mut stream = TcpStream::connect(address).await.unwrap();
    assert_eq!(data(&ask_by_tcp(&mut stream, "web.").await), ["10.0.1.2"]);
    assert_eq!(data(&ask_by_tcp(&mut stream, "www.example.org.").await), ["192.0.2.80"]);

    assert_eq!(ask(address, "db.").await.metadata.response_code, ResponseCode::NXDomain);
    view.set(vec![FRONT, BACK]);
    assert_eq!(data(&ask(address, "db.").await), ["10.0.2.2"]);
    zone.remove(FRONT, Owner(1));
    assert_eq!(ask(address, "web.").await.metadata.response_code, ResponseCode::NXDomain);
    let counters = resolver.counters();
    assert_eq!((counters.forwarded, counters.failed), (4, 0));
    stop.cancel();
    running.shutdown().await;
}

#[tokio::test]
async fn a_world_that_is_silent_gives_an_error_in_time_and_not_without_bound() {
    let mut running = JoinSet::new();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut forwarder = Forwarder::new(vec![silent.local_addr().unwrap()]);
    // The first query must still be waiting when a busy machine has sent the last.
    forwarder.timeout = SHORT_TIMEOUT / 3;
    let resolver = Arc::new(Resolver::new(zone(), forwarder, StdRng::seed_from_u64(1)));
    let (sockets, address) = sockets();
    let stop = CancellationToken::new();
    running.spawn(serve(sockets, Arc::clone(&resolver), Arc::default(), stop.clone()));
    // A socket for each few queries, because one would overflow with the answers.
    let mut clients = Vec::new();
    for _ in 0..12 {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        for _ in 0..50 {
            socket.send_to(&question("a.example.", RecordType::A).to_vec().unwrap(), address).await.unwrap();
            tokio::task::yield_now().await;
        }
        clients.push(socket);
    }
    for socket in clients.iter().flat_map(|socket| [socket; 50]) {
        let mut buffer = [0; 512];
        let length = tokio::time::timeout(SHORT_TIMEOUT, socket.recv(&mut buffer)).await.expect("an answer").unwrap();
        let answer = Message::from_vec(&buffer[..length]).unwrap();
        assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    }
    let counters = resolver.counters();
    assert!(counters.refused > 0 && counters.failed >= 512, "{counters:?}");
    assert_eq!(counters.refused + counters.failed, 600);
    stop.cancel();
    running.shutdown().await;
}

/// Starts an upstream server that answers every UDP query with `code`.
async fn responding(running: &mut JoinSet<Result<(), DnsError>>, code: ResponseCode) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    running.spawn(async move {
        let mut query = [0; 512];
        while let Ok((_, from)) = socket.recv_from(&mut query).await {
            let response = Message::error_msg(u16::from_be_bytes([query[0], query[1]]), OpCode::Query, code);
            socket.send_to(&response.to_vec().unwrap(), from).await.unwrap();
        }
        Ok(())
    });
    address
}

async fn forward(resolver: &Resolver, view: &View, name: &str, id: u16) -> ResponseCode {
    let mut query = question(name, RecordType::A);
    query.metadata.id = id;
    let response = resolver.forward(&query.to_vec().unwrap(), view, Transport::Udp).await.unwrap();
    let response = Message::from_vec(&response).unwrap();
    assert_eq!(response.metadata.id, id);
    response.metadata.response_code
}

#[tokio::test]
async fn the_next_server_is_asked_after_refused_and_servfail() {
    use ResponseCode::{NXDomain, NoError, Refused, ServFail};
    for (codes, name, expected) in [
        (&[Refused, ServFail, NoError][..], "a.example.", NoError),
        (&[NXDomain, NoError], "a.example.", NXDomain),
        (&[Refused], "a.front.", ServFail),
        (&[NoError], "nas.", NoError),
        (&[Refused], "nas.", NXDomain),
        (&[], "tasks.nas.", NXDomain),
    ] {
        let (mut running, mut servers) = (JoinSet::new(), Vec::new());
        for code in codes {
            servers.push(responding(&mut running, *code).await);
        }
        let resolver = Resolver::new(zone(), Forwarder::new(servers), StdRng::seed_from_u64(1));
        assert_eq!(forward(&resolver, &View::new(vec![FRONT]), name, 1).await, expected, "{name} at {codes:?}");
    }
}

#[tokio::test]
async fn each_task_keeps_its_share_when_the_node_is_at_its_limit() {
    let mut running = JoinSet::new();
    let forwarder = Forwarder::new(vec![responding(&mut running, ResponseCode::NoError).await]);
    forwarder.shared.forget_permits(usize::MAX);
    let resolver = Resolver::new(zone(), forwarder, StdRng::seed_from_u64(1));
    let (busy, other) = (View::default(), View::default());
    let names: Vec<_> = (0..=MAX_RESERVED).map(|number| format!("n{number}.example.")).collect();
    // An equal query takes no further share.
    let queries = names.iter().map(|name| (&busy, name)).chain([(&busy, &names[0]), (&other, &names[0])]);
    let codes = join_all(queries.zip(1..).map(|((view, name), id)| forward(&resolver, view, name, id))).await;
    assert_eq!(codes[MAX_RESERVED..], [ResponseCode::ServFail, ResponseCode::NoError, ResponseCode::NoError]);
    assert_eq!(resolver.counters().refused, 1);
}

#[tokio::test]
async fn a_query_that_comes_back_is_not_forwarded_again() {
    let mut running = JoinSet::new();
    let (sockets, address) = sockets();
    let resolver = Arc::new(resolver(zone(), vec![address, world(&mut running)]));
    running.spawn(serve(sockets, Arc::clone(&resolver), Arc::default(), CancellationToken::new()));
    assert_eq!(data(&ask(address, "www.example.org.").await), ["192.0.2.80"]);
    let counters = resolver.counters();
    assert!(counters.forwarded <= 2 && counters.refused == 0, "{counters:?}");
}

/// A server that answers with `code` after `delay`, unless it is mute.
fn delayed(running: &mut JoinSet<()>, code: ResponseCode, delay: Duration, is_mute: Arc<AtomicBool>) -> SocketAddr {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_nonblocking(true).unwrap();
    let (address, socket) = (socket.local_addr().unwrap(), UdpSocket::from_std(socket).unwrap());
    running.spawn(async move {
        let mut query = [0; 512];
        while let Ok((_, from)) = socket.recv_from(&mut query).await {
            if !is_mute.load(Ordering::Relaxed) {
                tokio::time::sleep(delay).await;
                let response = Message::error_msg(u16::from_be_bytes([query[0], query[1]]), OpCode::Query, code);
                socket.send_to(&response.to_vec().unwrap(), from).await.unwrap();
            }
        }
    });
    address
}

#[tokio::test]
async fn a_server_that_needs_three_seconds_is_heard_also_behind_a_dead_one() {
    let mut running = JoinSet::new();
    let servers = [true, false]
        .map(|is_mute| delayed(&mut running, ResponseCode::NoError, Duration::from_secs(3), Arc::new(is_mute.into())));
    let resolver = Resolver::new(zone(), Forwarder::new(servers.to_vec()), StdRng::seed_from_u64(1));
    assert_eq!(forward(&resolver, &View::new(vec![FRONT]), "a.example.", 1).await, ResponseCode::NoError);
}

#[tokio::test]
async fn a_dead_server_is_asked_last_until_it_answers_again() {
    let (mut running, is_mute) = (JoinSet::new(), Arc::new(AtomicBool::new(true)));
    let own = delayed(&mut running, ResponseCode::NoError, Duration::from_millis(50), Arc::clone(&is_mute));
    let public = delayed(&mut running, ResponseCode::NXDomain, Duration::ZERO, Arc::default());
    let mut forwarder = Forwarder::new(vec![own, public]);
    forwarder.timeout = Duration::from_secs(1);
    let resolver = Resolver::new(zone(), forwarder, StdRng::seed_from_u64(1));
    let view = View::new(vec![FRONT]);
    assert_eq!(forward(&resolver, &view, "a.example.", 1).await, ResponseCode::NXDomain);
    // Only its probe can have found it alive, so the other server is still the first.
    tokio::time::sleep(Duration::from_millis(500)).await;
    is_mute.store(false, Ordering::Relaxed);
    assert_eq!(forward(&resolver, &view, "b.example.", 2).await, ResponseCode::NXDomain);
    let has_its_place = async {
        while forward(&resolver, &view, "c.example.", 3).await != ResponseCode::NoError {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(SHORT_TIMEOUT, has_its_place).await.unwrap();
}

#[tokio::test]
async fn a_slow_server_keeps_its_place_before_a_quick_one_that_denies_its_names() {
    let mut running = JoinSet::new();
    let own = delayed(&mut running, ResponseCode::NoError, Duration::from_secs(2), Arc::default());
    let public = delayed(&mut running, ResponseCode::NXDomain, Duration::ZERO, Arc::default());
    let resolver = Resolver::new(zone(), Forwarder::new(vec![own, public]), StdRng::seed_from_u64(1));
    for (id, name) in [(1, "a.example."), (2, "b.example.")] {
        assert_eq!(forward(&resolver, &View::new(vec![FRONT]), name, id).await, ResponseCode::NoError, "{name}");
    }
}
