//! Sites by the label `mesh.https`: their requests beside a Caddy that is configured by hand, and their outage when a host dies.

use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::floating::FLOATING;
use harness::nodes::Nodes;
use harness::{Plan, Wire, https, image, replicas};
use mesh_daemon::model::https::DEFAULT_PROXY_IMAGE;

use crate::goal::{self, Goal};
use crate::{Effort, stats};

const IMAGE: &str = "nginx:1";
const HOST: &str = "shop.test";
const BY_HAND_PORT: u16 = 8443;
/// The outage has ended with the first of so many answers in a row, which have met each replica.
const STEADY_ANSWERS: usize = 10;
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// What a user would write for one upstream, with the log that mesh's proxy has.
const CADDYFILE: &str = "{
	skip_install_trust
	storage file_system /tmp
}
shop.test {
	tls internal
	log {
		output file /tmp/access.log {
			roll_size 8MiB
			roll_keep 1
			roll_uncompressed
		}
		format filter {
			request delete
			resp_headers delete
		}
	}
	log_append upstream {http.reverse_proxy.upstream.hostport}
	log_append latency_ms {http.reverse_proxy.upstream.latency_ms}
	reverse_proxy UPSTREAM:80
}
";

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let caddy = https::caddy()?.context("there is no Caddy: install micromamba, and run `cargo xtask setup`")?;
    let [by_label, by_hand] = rates(&caddy, effort)?;
    let outages = (0..effort.of(6, 2)).map(|round| outage(&caddy, round % 2)).collect::<Result<Vec<_>>>()?;
    let (ratio, longest) = (by_label / by_hand, outages.into_iter().fold(0.0, f64::max));
    let mut table = "| | mesh | by hand | goal | |\n|---|---|---|---|---|\n".to_owned();
    let verdict = goal::cells(&[Goal::Above(0.95).judge("ratio", ratio)]);
    writeln!(table, "| requests a second | {by_label:.0} ({ratio:.2}) | {by_hand:.0} | {verdict} |")?;
    let verdict = goal::cells(&[Goal::AtMost(2.0).judge("seconds", longest)]);
    writeln!(table, "| the longest outage after a host's death | {longest:.2} s | - | {verdict} |")?;
    Ok(table)
}

/// A swarm with a replica of the site on each node.
fn start(caddy: &Path, count: u8) -> Result<Nodes> {
    let plan = Plan { nodes: count, clients: 1, wire: Wire::Bulk, ..Plan::default() };
    let nodes = Nodes::start(&plan, &image::nginx(IMAGE, "hello")?)?;
    nodes.form(1)?;
    https::load_proxy(&nodes, caddy)?;
    meshctl(&nodes, "network create -d overlay net")?;
    meshctl(
        &nodes,
        &format!(
            "service create --no-resolve-image --name web --mode global --network net -l mesh.https={HOST}:80 {IMAGE}"
        ),
    )?;
    nodes.until_running(0, "mesh-https", count.into())?;
    Ok(nodes)
}

fn meshctl(nodes: &Nodes, line: &str) -> Result<String> {
    nodes.nodes[0].meshctl(&Vec::from_iter(line.split(' ')))
}

/// The medians of alternating runs.
fn rates(caddy: &Path, effort: Effort) -> Result<[f64; 2]> {
    let nodes = start(caddy, 1)?;
    let folder = nodes.bed.folder("sites")?;
    let task = replicas::of(&nodes, 0, "web")?.pop().context("the site has no task")?;
    let upstream = nodes.nodes[0].resolve(&task.ns.path(), "tasks.web")?.pop().context("the task has no name")?;
    std::fs::write(folder.join("Caddyfile"), CADDYFILE.replace("UPSTREAM", &upstream.to_string()))?;
    meshctl(&nodes, &format!("config create Caddyfile {}", folder.join("Caddyfile").display()))?;
    let options =
        format!("--network net -p {BY_HAND_PORT}:443 --config Caddyfile --mount type=tmpfs,dst=/tmp -e HOME=/tmp");
    meshctl(
        &nodes,
        &format!("service create --no-resolve-image --name own {options} {DEFAULT_PROXY_IMAGE} caddy run"),
    )?;
    // wrk sends the name of its URL in the handshake.
    let hosts = folder.join("hosts");
    std::fs::write(&hosts, format!("{} {HOST}\n", nodes.nodes[0].host.ip4))?;
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..effort.of(9, 3) {
        for (port, rates) in [443, BY_HAND_PORT].into_iter().zip(&mut rates) {
            let script =
                format!("mount --bind {} /etc/hosts && wrk -t1 -c32 -d3s https://{HOST}:{port}/", hosts.display());
            let said = nodes.bed.clients[0].ns.run(["unshare", "--mount", "sh", "-c", &script])?.stdout;
            ensure!(!said.contains("Non-2xx") && !said.contains("errors"), "requests have failed: {said}");
            rates.push(
                said.split("Requests/sec:")
                    .nth(1)
                    .and_then(|rest| rest.split_whitespace().next()?.parse().ok())
                    .context(said)?,
            );
        }
    }
    Ok(rates.map(|rates| stats::median(&rates)))
}

/// The seconds without answers after the death of the host that has the address. The first of the two is the only manager.
fn outage(caddy: &Path, victim: usize) -> Result<f64> {
    let mut nodes = start(caddy, 2)?;
    meshctl(&nodes, &format!("address add {FLOATING}/24"))?;
    nodes.until_standby(0)?;
    nodes.move_address(FLOATING, victim)?;
    let line = format!("curl -fsk --noproxy * --max-time 0.25 --connect-to ::{FLOATING} https://{HOST}/");
    let client = nodes.bed.clients[0].ns.clone();
    nodes.until("the site answers", |_| Ok((0..STEADY_ANSWERS).all(|_| client.run(line.split(' ')).is_ok())))?;
    let died = Instant::now();
    nodes.nodes[victim].power_off(&nodes.bed)?;
    let mut answers = Vec::new();
    while answers.len() < STEADY_ANSWERS {
        ensure!(died.elapsed() < OUTAGE_TIMEOUT, "the site is still down");
        match client.run(line.split(' ')) {
            Ok(_) => answers.push(died.elapsed()),
            Err(_) => answers.clear(),
        }
    }
    Ok(answers[0].as_secs_f64())
}
