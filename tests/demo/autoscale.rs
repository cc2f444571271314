//! A service that sleeps, wakes with its first request, and grows with its connections.

use std::time::{Duration, Instant};

use anyhow::Result;
use harness::clients::{ask_http, connect};

use crate::environment::{Environment, IMAGE};
use crate::heading;

const PORT: u16 = 82;
const CONNECTIONS: usize = 12;
const LABELS: &str =
    "--label mesh.autoscale.replicas=0-5 --label mesh.autoscale.connections=4 --label mesh.autoscale.idle-seconds=3";

pub(crate) fn play(demo: &Environment) -> Result<()> {
    heading("A service sleeps, and its first request wakes it");
    let create = format!("service create -d --name lazy -p {PORT}:7000 {LABELS} {IMAGE} --idle-ms 60000");
    demo.run(0, &create.split(' ').collect::<Vec<_>>())?;
    let (manager, client, node) = (demo.node(0)?, &demo.client()?.ns, demo.node(1)?.host.ip4);
    let state = || -> Result<String> { Ok(manager.meshctl_command(&["service", "ps", "lazy"])?.run()?.stderr) };
    demo.nodes.until("it sleeps", |_| {
        Ok(state()?.contains("asleep") && manager.docker(&["service", "ps", "-q", "lazy"])?.is_empty())
    })?;
    print!("{}", state()?);
    let begun = Instant::now();
    ask_http(client, node, PORT)?;
    println!("The first request is answered after {:.2} s.", begun.elapsed().as_secs_f64());

    heading("Its count follows its load");
    let open = || {
        (0..CONNECTIONS).map(|_| connect((node, PORT).into(), Duration::from_secs(5))).collect::<Result<Vec<_>, _>>()
    };
    let (connections, begun) = (client.enter(open)??, Instant::now());
    demo.nodes.until_running(0, "lazy", 3)?;
    println!(
        "The client opens {CONNECTIONS} connections. Three tasks run after {:.1} s.",
        begun.elapsed().as_secs_f64()
    );
    print!("{}", state()?);
    drop(connections);
    demo.run(0, &["service", "rm", "lazy"]).map(drop)
}
