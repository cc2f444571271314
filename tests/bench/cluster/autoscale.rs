//! Autoscaling of Debian's nginx: the first request to a sleeping service, and a fivefold load.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use harness::clients::connect;
use harness::nodes::Nodes;
use harness::{Netns, Plan, image};

use super::client::until;
use super::row::{Peer, Row, seconds};
use crate::Effort;
use crate::goal::Goal;

const IMAGE: &str = "nginx:1";
const PORT: u16 = 8080;
const TIMEOUT: Duration = Duration::from_secs(10);
/// The clients that one task should have. Each keeps a connection, and opens another after so many requests.
const CLIENTS_PER_TASK: usize = 10;
const REQUESTS_PER_CONNECTION: usize = 10;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const FIRST_TASKS: usize = 2;

pub(super) fn rows(effort: Effort) -> Result<Vec<Row>> {
    let nodes = Nodes::start(&Plan { nodes: 3, clients: 1, ..Plan::default() }, &image::nginx(IMAGE, "up")?)?;
    nodes.form(1)?;
    let (client, to) = (&nodes.bed.clients[0].ns, SocketAddr::from((nodes.nodes[2].host.ip4, PORT)));
    let docker = |line: &str| nodes.docker(0, &line.split(' ').collect::<Vec<_>>());
    let create = |range: &str, label: &str| {
        let labels = format!("--label mesh.autoscale.replicas={range} --label mesh.autoscale.{label}");
        docker(&format!("service create -d --name web -p {PORT}:80 {labels} {IMAGE}"))
    };
    let until_empty = || until(Instant::now(), "no task is left", || Ok(nodes.ask(0, "/tasks")?[0].is_null()));
    let (mut wakes, mut bursts, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    create("0-1", "idle-seconds=2")?;
    nodes.until_running(0, "web", 1)?;
    for _ in 0..effort.of(10, 2) {
        until_empty()?;
        let begun = Instant::now();
        client.enter(|| get(&connect(to, TIMEOUT)?))??;
        wakes.push(begun.elapsed());
    }
    for _ in 0..effort.of(3, 1) {
        docker("service rm web")?;
        until_empty()?;
        create(&format!("{FIRST_TASKS}-20"), &format!("connections={CLIENTS_PER_TASK}"))?;
        nodes.until_running(0, "web", FIRST_TASKS)?;
        nodes.agree(0, TIMEOUT)?;
        let (time, failed) = burst(&nodes, client, to)?;
        bursts.push(time);
        failures.push(f64::from(failed));
    }
    let row = |what: &str, seen, goal| Row { what: what.to_owned(), seen, goal: Goal::Below(goal), swarm: Peer::None };
    Ok(vec![
        row("first request to a sleeping nginx -> answered, s", seconds(&wakes), 0.4),
        row("its clients rise fivefold -> ten replicas run instead of two, s", seconds(&bursts), 10.0),
        row("the same, failed requests", failures, 1.0),
    ])
}

/// The time until enough tasks run, and the requests that have failed.
fn burst(nodes: &Nodes, client: &Netns, to: SocketAddr) -> Result<(Duration, u32)> {
    let is_over = AtomicBool::new(false);
    let follow = || {
        let mut failed = 0;
        while !is_over.load(Ordering::Relaxed) {
            let session = connect(to, TIMEOUT).map_err(Into::into).and_then(|stream| {
                (0..REQUESTS_PER_CONNECTION)
                    .try_for_each(|_| get(&stream).map(|()| std::thread::sleep(REQUEST_INTERVAL)))
            });
            failed += u32::from(session.is_err());
        }
        failed
    };
    std::thread::scope(|scope| {
        let start =
            |tasks: usize| Vec::from_iter((0..tasks * CLIENTS_PER_TASK).map(|_| scope.spawn(|| client.enter(follow))));
        let mut clients = start(FIRST_TASKS);
        std::thread::sleep(Duration::from_secs(5));
        let begun = Instant::now();
        clients.extend(start(4 * FIRST_TASKS));
        let time = nodes.until_running(0, "web", 5 * FIRST_TASKS).map(|_| begun.elapsed());
        std::thread::sleep(Duration::from_secs(2));
        is_over.store(true, Ordering::Relaxed);
        let failed = clients.into_iter().map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?);
        Ok((time?, failed.sum::<Result<u32>>()?))
    })
}

fn get(mut stream: &TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")?;
    let mut answer = [0; 1024];
    let length = stream.read(&mut answer)?;
    ensure!(answer[..length].ends_with(b"up"), "a wrong answer");
    Ok(())
}
