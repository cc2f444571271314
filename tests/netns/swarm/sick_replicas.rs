//! A sick replica gets no clients, and a proxy's stale address does no harm.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use harness::clients::{ask, ask_http, seen};
use harness::nodes::Nodes;
use harness::replicas::{self, Replica};
use harness::requests::{Requests, Server};
use harness::{Netns, Transport};

use super::access::{meshctl, task, until_line};
use super::planned_stops::{open, resolve, visitor};
use super::slots::docker;
use super::{IMAGE, TARGET, agree, swarm, turn};

const PUBLISHED: u16 = 8080;

/// Creates `web`, and waits until the swarm knows on which ports its tasks listen.
fn create(nodes: &Nodes, count: usize, options: &str) -> Vec<Replica> {
    let line = format!(
        "service create -d --name web --network net --replicas {count} -p {PUBLISHED}:{TARGET} {options}{IMAGE}"
    );
    docker(nodes, &format!("{line} --work-ms 5 --idle-ms 600000"));
    nodes.until_running(0, "web", count).unwrap();
    agree(nodes, 0);
    replicas::of(nodes, 0, "web").unwrap()
}

/// The names of the replicas that answer requests one after the other. None if one fails.
fn answering(from: &Netns, at: IpAddr, port: u16) -> Option<BTreeSet<String>> {
    (0..60).map(|_| Some(ask_http(from, at, port).ok()?.name)).collect()
}

fn names(replicas: &[Replica]) -> BTreeSet<String> {
    replicas.iter().map(|replica| replica.name.clone()).collect()
}

fn patient<'a>(from: &'a Netns, at: &'a [SocketAddr]) -> Requests<'a> {
    Requests { timeout: Duration::from_secs(5), ..Requests::new(from, Server::At(at), 40) }
}

#[test]
fn a_replica_that_refuses_or_stalls_is_ejected_and_returns_also_without_a_manager() {
    let _turn = turn();
    let mut nodes = swarm(3, 1);
    let visitor = visitor(&nodes);
    let web = create(&nodes, 4, "--constraint node.role==worker ");
    let vip = resolve(&nodes, &visitor, "web", 1)[0];
    let (outside, entry) = (nodes.bed.clients[0].ns.clone(), IpAddr::from(nodes.nodes[1].host.ip4));
    nodes.until_safe("all answer", |_| Ok(answering(&visitor, vip, TARGET) == Some(names(&web)))).unwrap();
    let cases = [("closed", "refuses connections"), ("deaf", "accepts no connection"), ("stuck", "answers no request")];
    for (slot, (ailment, reason)) in (1..).zip(cases) {
        let (sick, name) = (&web[slot - 1], format!("web.{slot}"));
        sick.ail(ailment).unwrap();
        let until_ejected = || Ok(until_line(&nodes, "doctor", &[&name, "gets no new clients", reason, "7000/tcp"]));
        let (tally, _) = patient(&visitor, &[(vip, TARGET).into()]).during(until_ejected).unwrap();
        assert!(tally.failed <= 8 + tally.sent / 10, "{ailment}: {tally:?}");
        until_line(&nodes, "top --interval-ms 100 web", &[&name, "ejected", reason]);
        let others = &names(&web) - &BTreeSet::from([sick.name.clone()]);
        for (from, at, port) in [(&visitor, vip, TARGET), (&outside, entry, PUBLISHED)] {
            nodes.until_safe("the others answer", |_| Ok(answering(from, at, port).as_ref() == Some(&others))).unwrap();
        }
        sick.ail("sound").unwrap();
        nodes.until_safe("it has returned", |_| Ok(answering(&visitor, vip, TARGET) == Some(names(&web)))).unwrap();
    }
    let events = docker(&nodes, "events --since 0 --until 0s --filter type=service");
    assert!(events.contains("ejected=web.1.") && events.contains("returned=web.1."), "{events}");
    check_figures(&nodes, &visitor, vip);

    nodes.nodes[0].kill().unwrap();
    web[3].ail("closed").unwrap();
    let drain = |nodes: &Nodes, count| {
        let _some_fail = answering(&outside, entry, PUBLISHED);
        let flags = |at: usize| {
            Ok(nodes.nodes[at]
                .dump("BACKENDS")?
                .iter()
                .filter(|row| row["flags"].as_u64().is_some_and(|it| it & 1 == 1))
                .count())
        };
        anyhow::Ok([flags(1), flags(2)].into_iter().collect::<anyhow::Result<Vec<_>>>()? == [count; 2])
    };
    nodes.until("both workers have ejected it", |nodes| drain(nodes, 1)).unwrap();
    web[3].ail("sound").unwrap();
    nodes.until("both have taken it back", |nodes| drain(nodes, 0)).unwrap();
}

fn check_figures(nodes: &Nodes, visitor: &Netns, vip: IpAddr) {
    let top = || nodes.nodes[0].meshctl(&["top", "--interval-ms", "3000", "-o", "json", "web"]);
    let (_, top) = patient(visitor, &[(vip, TARGET).into()]).during(top).unwrap();
    let rows: Vec<serde_json::Value> = serde_json::from_str(&top).unwrap();
    let sum = |field: &str| rows.iter().filter_map(|row| row["load"][field].as_f64()).sum::<f64>();
    assert!(rows.len() == 4 && sum("refusals_per_s") == 0.0, "{top}");
    assert!(["connections_per_s", "first_byte_ms", "cpu", "memory"].into_iter().all(|field| sum(field) > 0.0), "{top}");
    let page = |at: usize| {
        let socket = nodes.nodes[at].socket().display().to_string();
        nodes.nodes[at].ns().run(["curl", "-s", "--unix-socket", &socket, "http://localhost/metrics"]).unwrap().stdout
    };
    let metrics = page(1) + &page(2);
    let refusals =
        metrics.lines().find(|line| line.starts_with("mesh_task_refusals_total{service=\"web\",task=\"web.1."));
    assert!(refusals.is_some_and(|line| !line.ends_with(" 0")), "{metrics}");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn no_client_ejects_a_replica_and_what_ails_most_ejects_none() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let visitor = visitor(&nodes);
    let web = create(&nodes, 3, "");
    let vip = resolve(&nodes, &visitor, "web", 1)[0];
    nodes.until_safe("all answer", |_| Ok(answering(&visitor, vip, TARGET) == Some(names(&web)))).unwrap();
    // One replica gets calls to a wrong port, and then only idle connections and halves of requests.
    (0..50).for_each(|_| drop(ask(&visitor, Transport::Tcp, web[0].address, 81).unwrap_err()));
    let halves = Vec::from_iter((0..20).map(|_| open(&visitor, web[0].address, TARGET)));
    halves.iter().step_by(2).for_each(|mut half| half.write_all(b"GET / HT").unwrap());
    std::thread::sleep(Duration::from_secs(5));
    let events = docker(&nodes, "events --since 0 --until 0s --filter type=service");
    assert!(!events.contains("ejected"), "{events}");
    assert_eq!(answering(&visitor, vip, TARGET), Some(names(&web)));

    web[..2].iter().for_each(|replica| replica.ail("stuck").unwrap());
    let direct = [0, 1].map(|at| (web[at].address, TARGET).into());
    Requests::new(&visitor, Server::At(&direct), 10).lasting(Duration::from_secs(5)).unwrap();
    assert!(!until_line(&nodes, "doctor", &["web.1", "web.2", "answers no request", "keeps its clients"]));
    assert!(!meshctl(&nodes, "top --interval-ms 100 web").0.contains("ejected"));
    web[1].ail("sound").unwrap();
    until_line(&nodes, "top --interval-ms 100 web", &["web.1", "ejected"]);
}

/// The name of the replica that answers on an open connection.
fn name_on(mut stream: &TcpStream) -> String {
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let body = BufReader::new(stream).lines().map(Result::unwrap).find(|line| line.starts_with('{')).unwrap();
    seen(&body).unwrap().name
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_proxy_reaches_a_sound_replica_at_a_stale_address_and_no_other_caller_does() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    docker(&nodes, "network create -d overlay net");
    let (proxy, scraper) = (task(&nodes, "proxy", 0, "-p 80:7000 "), task(&nodes, "scraper", 0, ""));
    let web = create(&nodes, 3, "--update-order start-first --label traefik.enable=true ");
    let name_at = |from, replica: &Replica| ask_http(from, replica.address, TARGET).ok().map(|seen| seen.name);
    web.iter().for_each(|replica| assert_eq!(name_at(&proxy, replica), Some(replica.name.clone())));

    let direct = open(&proxy, web[0].address, TARGET);
    web[0].ail("closed").unwrap();
    nodes.until("the ejected one is stood in for", |_| Ok(name_at(&proxy, &web[0]).is_some())).unwrap();
    assert_eq!(name_on(&direct), web[0].name);
    let kept = Vec::from_iter((0..24).map(|_| open(&proxy, web[0].address, TARGET)));
    let substitutes = Vec::from_iter(kept.iter().map(name_on));
    assert_eq!(BTreeSet::from_iter(substitutes.clone()), names(&web[1..]));
    web[0].ail("sound").unwrap();
    nodes.until("it has returned", |_| Ok(name_at(&proxy, &web[0]) == Some(web[0].name.clone()))).unwrap();
    assert_eq!(Vec::from_iter(kept.iter().map(name_on)), substitutes);
    drop((kept, direct));

    // The proxy never learns of the update, and no task waits for it.
    let old = Vec::from_iter(web.iter().map(|replica| SocketAddr::from((replica.address, TARGET))));
    let update = || {
        docker(&nodes, "service update -d --force web");
        nodes.until("all have stopped", |nodes| {
            let listed = nodes.docker(0, &["service", "ps", "--format", "{{.CurrentState}} {{.Error}}", "web"])?;
            assert!(!listed.contains("direct clients"), "{listed}");
            Ok(listed.matches("Shutdown").count() == web.len())
        })
    };
    let (tally, _) = patient(&proxy, &old).during(update).unwrap();
    assert_eq!(tally.failed, 0, "{tally:?}");
    let new = replicas::of(&nodes, 0, "web").unwrap();
    assert!(web.iter().all(|gone| name_at(&proxy, gone).is_some_and(|name| names(&new).contains(&name))));
    assert_eq!(name_at(&scraper, &web[1]), None);
    until_line(&nodes, "maps dump SERVICES --names", &[&old[0].to_string(), "stale address in net"]);

    // A task that another caller has dialled waits for that.
    new.iter().for_each(|replica| assert!(name_at(&proxy, replica).is_some() && name_at(&scraper, replica).is_some()));
    docker(&nodes, "service update -d --force web");
    until_line(&nodes, "service ps --no-trunc web", &["serves direct clients"]);
}

#[test]
fn no_replica_stands_in_for_one_with_data_or_with_another_protocol() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    docker(&nodes, "network create -d overlay net");
    let proxy = task(&nodes, "proxy", 0, "-p 443:7000 ");
    for (options, is_http) in [("--mount type=volume,dst=/data ", true), ("", false)] {
        let web = create(&nodes, 2, &format!("--stop-grace-period 0s {options}"));
        let call = |replica: &Replica| match is_http {
            true => ask_http(&proxy, replica.address, TARGET),
            false => ask(&proxy, Transport::Tcp, replica.address, TARGET),
        };
        web.iter().for_each(|replica| drop(call(replica).unwrap()));
        web[0].ail("closed").unwrap();
        let is_ejected = |nodes: &Nodes| {
            assert!(call(&web[0]).is_err(), "{options}");
            Ok(meshctl(nodes, "top --interval-ms 100 web").0.contains("ejected"))
        };
        nodes.until("it is ejected", is_ejected).unwrap();
        agree(&nodes, 0);
        assert!(call(&web[0]).is_err(), "{options}");
        docker(&nodes, "service update -d --force --update-order start-first --update-parallelism 0 web");
        until_line(&nodes, "service ps --no-trunc web", &["serves direct clients"]);
        docker(&nodes, "service rm web");
    }
}
