//! A replica that stops answering gets no clients, without a health check, and gets them back when it is well.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context as _, Result};
use harness::clients::ask_http;
use harness::replicas;

use crate::environment::{Environment, IMAGE};
use crate::heading;

const PORT: u16 = 83;
const REPLICAS: usize = 3;
const REQUESTS: usize = 60;

pub(crate) fn play(demo: &Environment) -> Result<()> {
    heading("A sick replica gets no clients, without a health check");
    let create = format!("service create -d --name shop --replicas {REPLICAS} -p {PORT}:7000 {IMAGE}");
    demo.run(0, &Vec::from_iter(create.split(' ')))?;
    demo.nodes.until_running(0, "shop", REPLICAS)?;
    let (manager, client, entry) = (demo.node(0)?, &demo.client()?.ns, demo.node(1)?.host.ip4);
    let answering = || (0..REQUESTS).map(|_| Ok(ask_http(client, entry, PORT)?.name)).collect::<Result<BTreeSet<_>>>();
    demo.nodes.until("all replicas answer", |_| Ok(answering()?.len() == REPLICAS))?;

    let sick = replicas::of(&demo.nodes, 0, "shop")?.into_iter().next().context("shop has no replica")?;
    sick.ail("closed")?;
    println!("shop.1 closes its port, and its process runs on.");
    let (begun, mut top) = (Instant::now(), String::new());
    demo.nodes.until("it is ejected", |_| {
        let are_answered = answering().is_ok();
        top = manager.meshctl(&["top", "--interval-ms", "100", "shop"])?;
        Ok(are_answered && top.contains("ejected"))
    })?;
    let seconds = begun.elapsed().as_secs_f64();
    println!("After {seconds:.1} s it is ejected; {REQUESTS} requests, 0 failed.\nnode1$ meshctl top shop\n{top}");

    sick.ail("sound")?;
    let took = demo.nodes.until("it has returned", |_| Ok(answering()?.contains(&sick.name)))?;
    println!("shop.1 listens again, and has clients after {:.1} s.", took.as_secs_f64());
    demo.run(0, &["service", "rm", "shop"]).map(drop)
}
