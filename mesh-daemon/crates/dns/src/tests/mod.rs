//! Tests of the resolver, from query to response.

mod fuzz;
mod on_sockets;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr as _;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::exchange::Transport;
use super::resolver::Reply;
use super::*;

const FRONT: NetworkKey = NetworkKey(1);
const BACK: NetworkKey = NetworkKey(2);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn ips(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| ip(text)).collect()
}

fn names(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn zone() -> Arc<Zone> {
    let zone = Zone::default();
    zone.put_network(FRONT, "Front", vec!["10.0.1.0/24".parse().unwrap()]);
    zone.put_network(BACK, "stack_back", vec!["fd00:2::/64".parse().unwrap()]);
    let web = Service {
        names: names(&["web", "www"]),
        vips: ips(&["10.0.1.2", "fd00:1::2"]),
        tasks: ips(&["10.0.1.10", "10.0.1.11", "10.0.1.12"]),
    };
    zone.put_service(FRONT, Owner(1), &web).unwrap();
    let peers =
        Service { names: names(&["peers"]), vips: vec![], tasks: ips(&["10.0.1.20", "10.0.1.21", "10.0.1.22"]) };
    zone.put_service(FRONT, Owner(2), &peers).unwrap();
    let host = Host { names: names(&["web.1.abc", "box"]), addresses: ips(&["10.0.1.10"]) };
    zone.put_host(FRONT, Owner(3), &host).unwrap();
    let db = Service { names: names(&["db"]), vips: ips(&["10.0.2.2"]), tasks: ips(&["10.0.2.10"]) };
    zone.put_service(BACK, Owner(4), &db).unwrap();
    zone.put_service(BACK, Owner(5), &Service { names: names(&["none"]), ..Service::default() }).unwrap();
    Arc::new(zone)
}

fn resolver(zone: Arc<Zone>, servers: Vec<SocketAddr>) -> Resolver {
    let mut forwarder = Forwarder::new(servers);
    forwarder.timeout = Duration::from_millis(300);
    Resolver::new(zone, forwarder, StdRng::seed_from_u64(1))
}

fn question(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(77, hickory_proto::op::MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_str(name).unwrap(), kind));
    message
}

fn ask_for(resolver: &Resolver, networks: &[NetworkKey], message: &Message, transport: Transport) -> Option<Message> {
    match resolver.reply(&message.to_vec().unwrap(), &View::new(networks.to_vec()), transport) {
        Reply::Now(bytes) => Some(Message::from_vec(&bytes).unwrap()),
        Reply::Forward => None,
        Reply::Nothing => panic!("no reply"),
    }
}

fn data(message: &Message) -> Vec<String> {
    let mut texts: Vec<_> = message.answers.iter().map(|record| record.data.to_string()).collect();
    texts.sort();
    texts
}

/// Asserts the result of a query: the records, or `Err` with the response code.
fn check(networks: &[NetworkKey], name: &str, kind: RecordType, expected: Result<&[&str], &str>) {
    let answer = ask_for(&resolver(zone(), vec![]), networks, &question(name, kind), Transport::Udp);
    let seen = match &answer {
        None => Err("forwarded".to_owned()),
        Some(answer) if answer.metadata.response_code == ResponseCode::NoError => Ok(data(answer)),
        Some(answer) => Err(format!("{:?}", answer.metadata.response_code)),
    };
    let expected = expected.map(|texts| texts.iter().map(|text| (*text).to_owned()).collect()).map_err(str::to_owned);
    assert_eq!(seen, expected, "{name} {kind} in {networks:?}");
    if let Some(answer) = answer {
        assert!(answer.answers.iter().all(|record| record.ttl <= 5));
        assert_eq!((answer.metadata.id, answer.metadata.recursion_available), (77, true));
    }
}

#[test]
fn names_of_a_tasks_networks_are_answered() {
    use RecordType::{A, AAAA, ANY, MX};
    const TASKS: &[&str] = &["10.0.1.10", "10.0.1.11", "10.0.1.12"];
    const PEERS: &[&str] = &["10.0.1.20", "10.0.1.21", "10.0.1.22"];
    type Row = (&'static str, RecordType, Result<&'static [&'static str], &'static str>);
    let rows: &[Row] = &[
        ("web.", A, Ok(&["10.0.1.2"])),
        ("web.", AAAA, Ok(&["fd00:1::2"])),
        ("web.", ANY, Ok(&["10.0.1.2", "fd00:1::2"])),
        ("web.", MX, Ok(&[])),
        ("WwW.", A, Ok(&["10.0.1.2"])),
        ("web.front.", A, Ok(&["10.0.1.2"])),
        ("WEB.FRONT.", A, Ok(&["10.0.1.2"])),
        ("tasks.web.", A, Ok(TASKS)),
        ("tasks.www.front.", A, Ok(TASKS)),
        ("tasks.web.", AAAA, Ok(&[])),
        ("peers.", A, Ok(PEERS)),
        ("tasks.peers.", A, Ok(PEERS)),
        ("web.1.abc.", A, Ok(&["10.0.1.10"])),
        ("web.1.abc.front.", A, Ok(&["10.0.1.10"])),
        ("box.", A, Ok(&["10.0.1.10"])),
        ("localhost.", A, Ok(&["127.0.0.1"])),
    ];
    for (name, kind, expected) in rows {
        check(&[FRONT, BACK], name, *kind, *expected);
    }
}

#[test]
fn a_name_that_exists_without_an_address_is_not_a_name_that_does_not_exist() {
    check(&[BACK], "none.", RecordType::A, Ok(&[]));
    check(&[BACK], "db.", RecordType::AAAA, Ok(&[]));
    check(&[BACK], "nine.", RecordType::A, Err("forwarded"));
}

#[test]
fn names_of_a_network_are_invisible_from_another_and_hide_no_domain() {
    for name in ["db.", "tasks.db.", "web.stack_back.", "nobody.front.", "tasks.nobody."] {
        let networks: &[NetworkKey] = if name.contains("stack") { &[BACK] } else { &[FRONT] };
        check(networks, name, RecordType::A, Err("forwarded"));
    }
    check(&[FRONT], "db.stack_back.", RecordType::A, Err("forwarded"));
    check(&[], "web.", RecordType::A, Err("forwarded"));
    check(&[FRONT], "example.org.", RecordType::A, Err("forwarded"));
    check(&[FRONT], ".", RecordType::NS, Err("forwarded"));
}

#[test]
fn addresses_have_names() {
    check(&[FRONT], "10.1.0.10.in-addr.arpa.", RecordType::PTR, Ok(&["web.1.abc.front."]));
    check(&[FRONT], "2.1.0.10.in-addr.arpa.", RecordType::PTR, Ok(&["web.front."]));
    check(&[FRONT], "99.1.0.10.in-addr.arpa.", RecordType::PTR, Err("NXDomain"));
    check(&[BACK], "2.1.0.10.in-addr.arpa.", RecordType::PTR, Err("forwarded"));
    check(&[FRONT], "0.10.in-addr.arpa.", RecordType::PTR, Err("forwarded"));
    let reversed = "9.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.2.0.0.0.0.0.d.f.ip6.arpa.";
    check(&[BACK], reversed, RecordType::PTR, Err("NXDomain"));
}

#[test]
fn the_first_network_that_knows_a_name_answers() {
    let zone = zone();
    zone.put_service(BACK, Owner(9), &Service { names: names(&["web"]), vips: ips(&["10.0.2.9"]), tasks: vec![] })
        .unwrap();
    let resolver = resolver(zone, vec![]);
    let first = |view: &[NetworkKey]| {
        data(&ask_for(&resolver, view, &question("web.", RecordType::A), Transport::Udp).unwrap())
    };
    assert_eq!(first(&[FRONT, BACK]), ["10.0.1.2"]);
    assert_eq!(first(&[BACK, FRONT]), ["10.0.2.9"]);
}

#[test]
fn a_service_of_the_own_stack_wins_a_name() {
    let zone = zone();
    for (network, owner, service) in
        [(FRONT, 6, "blog_db"), (FRONT, 7, "shop_eu_db"), (FRONT, 8, "shop_db"), (BACK, 9, "wiki_pg")]
    {
        let address = ips(&[&format!("10.0.9.{owner}")]);
        let service = Service { names: names(&[service, "db"]), vips: address.clone(), tasks: address };
        zone.put_service(network, Owner(owner), &service).unwrap();
    }
    for name in ["db", "tasks.db"] {
        let find = |stack| zone.find(&[FRONT, BACK], stack, name, |_| true).unwrap().addresses;
        assert_eq!(["shop", "shop_eu", "wiki"].map(find), ["10.0.9.8", "10.0.9.7", "10.0.9.9"].map(|it| ips(&[it])));
        assert_eq!(["", "other"].map(|stack| find(stack).len()), [3, 3]);
    }
}

#[test]
fn two_owners_of_a_name_share_it_and_each_goes_alone() {
    let zone = zone();
    let host = |address| Host { names: names(&["pair"]), addresses: ips(&[address]) };
    zone.put_host(FRONT, Owner(7), &host("10.0.1.70")).unwrap();
    zone.put_host(FRONT, Owner(8), &host("10.0.1.80")).unwrap();
    let resolver = resolver(Arc::clone(&zone), vec![]);
    let pair = || ask_for(&resolver, &[FRONT], &question("pair.", RecordType::A), Transport::Udp).unwrap();
    assert_eq!(data(&pair()), ["10.0.1.70", "10.0.1.80"]);
    zone.remove(FRONT, Owner(7));
    assert_eq!(data(&pair()), ["10.0.1.80"]);
    zone.put_host(FRONT, Owner(8), &host("10.0.1.81")).unwrap();
    assert_eq!(data(&pair()), ["10.0.1.81"]);
    zone.remove(FRONT, Owner(8));
    let is_forwarded = |name| ask_for(&resolver, &[FRONT], &question(name, RecordType::A), Transport::Udp).is_none();
    assert!(is_forwarded("pair."));
    zone.remove_network(FRONT);
    assert!(is_forwarded("web."));
}

#[test]
fn a_service_hides_containers_of_its_name_until_it_is_removed() {
    for network in [FRONT, BACK] {
        let zone = zone();
        let host = Host { names: names(&["db", "tasks.db", "db.stack_back"]), addresses: ips(&["10.0.9.9"]) };
        zone.put_host(network, Owner(9), &host).unwrap();
        let resolver = resolver(Arc::clone(&zone), vec![]);
        let ask = |name: &String| ask_for(&resolver, &[FRONT, BACK], &question(name, RecordType::A), Transport::Udp);
        let found = || host.names.iter().flat_map(|name| data(&ask(name).unwrap())).collect::<Vec<_>>();
        assert_eq!(found(), ["10.0.2.2", "10.0.2.10", "10.0.2.2"]);
        zone.remove(BACK, Owner(4));
        assert_eq!(found(), ["10.0.9.9"; 3]);
        let db = Service { names: names(&["db"]), vips: vec![], tasks: ips(&["10.0.2.11"]) };
        zone.put_service(BACK, Owner(4), &db).unwrap();
        assert_eq!(found(), ["10.0.2.11"; 3]);
    }
}

#[test]
fn tasks_are_given_in_every_order() {
    let resolver = resolver(zone(), vec![]);
    let firsts: std::collections::BTreeSet<String> = (0..100)
        .map(|_| ask_for(&resolver, &[FRONT], &question("peers.", RecordType::A), Transport::Udp).unwrap())
        .map(|answer| answer.answers[0].data.to_string())
        .collect();
    assert_eq!(firsts.len(), 3);
}

#[test]
fn an_answer_that_is_too_long_says_so_and_comes_whole_over_tcp() {
    let zone = zone();
    let tasks: Vec<IpAddr> = (0..200).map(|n| Ipv4Addr::new(10, 0, 1, n).into()).collect();
    zone.put_service(FRONT, Owner(6), &Service { names: names(&["many"]), vips: vec![], tasks }).unwrap();
    let resolver = resolver(zone, vec![]);
    let mut asked = question("many.", RecordType::A);
    let plain = ask_for(&resolver, &[FRONT], &asked, Transport::Udp).unwrap();
    assert!(plain.metadata.truncation && plain.answers.len() > 20 && plain.to_vec().unwrap().len() <= 512);
    let whole = ask_for(&resolver, &[FRONT], &asked, Transport::Tcp).unwrap();
    assert!(!whole.metadata.truncation && whole.answers.len() == 200);

    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    asked.set_edns(edns.clone());
    let large = ask_for(&resolver, &[FRONT], &asked, Transport::Udp).unwrap();
    assert!(!large.metadata.truncation && large.answers.len() == 200 && large.edns.is_some());

    edns.set_version(1);
    asked.set_edns(edns);
    let newer = ask_for(&resolver, &[FRONT], &asked, Transport::Udp).unwrap();
    assert_eq!(u16::from(newer.metadata.response_code), 16, "BADVERS");
}

#[test]
fn what_is_no_question_gets_an_error_or_nothing() {
    let resolver = resolver(zone(), vec![]);
    let reply = |bytes: &[u8]| match resolver.reply(bytes, &View::default(), Transport::Udp) {
        Reply::Now(answer) => format!("{:?}", Message::from_vec(&answer).unwrap().metadata.response_code),
        Reply::Forward => "forwarded".to_owned(),
        Reply::Nothing => "nothing".to_owned(),
    };
    let mut two = question("web.", RecordType::A);
    two.add_query(two.queries[0].clone());
    let mut update = question("web.", RecordType::A);
    update.metadata.op_code = OpCode::Update;
    let mut answer = question("web.", RecordType::A);
    answer.metadata.message_type = hickory_proto::op::MessageType::Response;
    let cut = question("web.", RecordType::A).to_vec().unwrap()[..16].to_vec();
    let rows = [
        (two.to_vec().unwrap(), "FormErr"),
        (update.to_vec().unwrap(), "NotImp"),
        (answer.to_vec().unwrap(), "nothing"),
        (cut, "FormErr"),
        (vec![1, 2, 3], "nothing"),
    ];
    for (bytes, expected) in rows {
        assert_eq!(reply(&bytes), expected, "{bytes:?}");
    }
}

#[test]
fn names_that_cannot_be_are_refused_and_change_nothing() {
    let zone = zone();
    let long = "a".repeat(254);
    let error = zone.put_host(FRONT, Owner(3), &Host { names: vec![long], addresses: vec![] }).unwrap_err();
    assert!(error.to_string().ends_with("must have 1 to 253 characters"));
    let error = zone.put_host(NetworkKey(9), Owner(3), &Host::default()).unwrap_err();
    assert_eq!(error, ZoneError::UnknownNetwork { key: NetworkKey(9) });
    let resolver = resolver(zone, vec![]);
    let still = ask_for(&resolver, &[FRONT], &question("box.", RecordType::A), Transport::Udp).unwrap();
    assert_eq!(data(&still), ["10.0.1.10"]);
}

#[test]
fn each_family_comes_from_a_network_in_which_the_service_has_it() {
    let zone = zone();
    let web = |vips| Service { names: names(&["web"]), vips: ips(vips), tasks: Vec::new() };
    zone.put_service(FRONT, Owner(1), &web(&["10.0.1.2"])).unwrap();
    let asked = |zone: &Arc<Zone>, kind| {
        let answer =
            ask_for(&resolver(Arc::clone(zone), vec![]), &[FRONT, BACK], &question("web.", kind), Transport::Udp);
        data(&answer.unwrap())
    };
    // Another owner of the same name does not count.
    zone.put_service(BACK, Owner(9), &web(&["fd00:2::9"])).unwrap();
    assert_eq!(asked(&zone, RecordType::AAAA), [""; 0]);
    zone.remove(BACK, Owner(9));
    zone.put_service(BACK, Owner(1), &web(&["10.0.2.7", "fd00:2::7"])).unwrap();
    assert_eq!(asked(&zone, RecordType::A), ["10.0.1.2"]);
    assert_eq!(asked(&zone, RecordType::AAAA), ["fd00:2::7"]);
}

#[test]
fn odd_lines_of_resolv_conf_do_not_spoil_the_others() {
    let conf = ResolvConf::parse(
        "# nameserver 192.0.2.9\ndomain old.test\nsearch corp.test lan ; office\r\nlookup file bind\nnameserver\n\
         nameserver\t192.0.2.1 surplus\nnameserver wrong\nnameserver fe80::1%lo\nnameserver fe80::2%7\n\
         nameserver fe80::3%no-such\noptions timeout:1 anything\noptions edns0",
    );
    let servers: Vec<_> = conf.servers().iter().map(ToString::to_string).collect();
    assert_eq!(servers, ["192.0.2.1:53", "[fe80::1%1]:53", "[fe80::2%7]:53"]);
    assert_eq!(conf.search, ["corp.test", "lan"]);
    assert_eq!(conf.options, ["timeout:1", "anything", "edns0"]);
    assert_eq!(ResolvConf::parse("search a b\ndomain c").search, ["c"]);
}

#[tokio::test(start_paused = true)]
async fn the_servers_follow_a_file_that_is_missing_at_first() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("resolv.conf");
    let servers = super::resolv_conf::HostServers::new(path.clone());
    assert!(servers.current().await.is_empty());
    for server in ["192.0.2.1", "2001:db8::1"] {
        std::fs::write(&path, format!("nameserver {server}\n")).unwrap();
        tokio::time::advance(super::resolv_conf::RELOAD_INTERVAL).await;
        assert_eq!(servers.current().await, [SocketAddr::new(ip(server), 53)]);
    }
}

#[test]
fn counts_beyond_the_length_of_a_message_reserve_no_memory() {
    let (resolver, view) = (resolver(zone(), vec![]), View::new(vec![FRONT]));
    for count_at in [4, 6, 8, 10] {
        let mut message = question("web.", RecordType::A).to_vec().unwrap();
        message[count_at..count_at + 2].fill(0xff);
        let peak = mesh_fuzz::peak_heap_bytes(|| {
            let Reply::Now(response) = resolver.reply(&message, &view, Transport::Udp) else { panic!("no response") };
            assert_eq!(Message::from_vec(&response).unwrap().metadata.response_code, ResponseCode::FormErr);
            assert!(resolver.refuse(&message).is_some());
        });
        assert!(peak < 64 << 10, "{peak} bytes");
    }
}

proptest! {
    #[test]
    fn no_bytes_stop_the_resolver(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        let resolver = resolver(zone(), vec![]);
        let view = View::new(vec![FRONT]);
        for transport in [Transport::Udp, Transport::Tcp] {
            if let Reply::Now(answer) = resolver.reply(&bytes, &view, transport) {
                prop_assert_eq!(&answer[..2], &bytes[..2]);
            }
        }
    }

    /// Mutated valid queries reach more of the parser than random bytes do.
    #[test]
    fn no_question_with_changed_bytes_stops_the_resolver(
        name in "[a-z]{1,10}(\\.[a-z]{1,10}){0,3}\\.",
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        cut in any::<prop::sample::Index>(),
    ) {
        let resolver = resolver(zone(), vec![]);
        let mut asked = question(&name, RecordType::A);
        asked.set_edns(Edns::new());
        let mut bytes = asked.to_vec().unwrap();
        for (at, value) in changes {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        bytes.truncate(cut.index(bytes.len() * 2) + 1);
        let _ = resolver.reply(&bytes, &View::new(vec![FRONT]), Transport::Udp);
    }
}

#[test]
fn an_address_has_a_former_name_until_a_task_gets_it_for_a_name_that_has_it() {
    let (zone, vip) = (zone(), ip("10.0.1.2"));
    let resolver = resolver(Arc::clone(&zone), Vec::new());
    let views = [(); 2].map(|()| Arc::new(View::new(vec![FRONT])));
    let resolve = |view, name| resolver.reply(&question(name, RecordType::A).to_vec().unwrap(), view, Transport::Udp);
    resolve(&views[0], "WWW.");
    assert_eq!(resolver.former_name(&views, vip), None);
    zone.remove(FRONT, Owner(1));
    let heir = Service { names: names(&["heir"]), vips: vec![vip], tasks: Vec::new() };
    zone.put_service(FRONT, Owner(9), &heir).unwrap();
    assert_eq!(resolver.former_name(&views, vip).as_deref(), Some("www"));
    resolve(&views[1], "heir.");
    assert_eq!(resolver.former_name(&views, vip), None);
}
