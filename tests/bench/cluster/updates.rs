//! Rolling updates under load, on mesh and on a real Swarm: how many requests fail, and how long the update takes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use harness::requests::{Requests, Server, Tally};
use harness::{Netns, image};

use super::side::{Side, until};
use crate::Effort;
use crate::goal::{self, Goal};

const IMAGE: &str = "localhost/bench-nginx:1";
const REQUESTS: u32 = 10_000;
const PER_SECOND: u32 = 150;
/// Longer than a proxy keeps an outdated list.
const AFTERMATH: Duration = Duration::from_secs(16);
const BUSYBOX: &str = "--mount type=bind,src=/bin/busybox,dst=/bin/sh,ro";
/// nginx finishes its requests at SIGQUIT, and drops them at SIGTERM.
const GRACEFUL: &str = "--stop-signal QUIT";
const HEALTH_CHECK: &str = "--health-cmd 'nc 127.0.0.1 80 </dev/null' --health-interval 2s";

#[derive(Clone, Copy)]
enum Case {
    Traefik,
    Nginx,
    Abrupt,
    Slow,
    PoolToGunicorn,
    PoolToAbrupt,
}

const CASES: [(&str, Case); 6] = [
    ("behind Traefik with its defaults", Case::Traefik),
    ("behind nginx, which resolves `tasks.web` every 10 s", Case::Nginx),
    ("a server that needs 3 s, and exits at SIGTERM", Case::Abrupt),
    ("a server that starts in 20 s, without a health check", Case::Slow),
    ("kept connections to gunicorn", Case::PoolToGunicorn),
    ("kept connections to a server that exits at SIGTERM", Case::PoolToAbrupt),
];

impl Case {
    /// mesh's goals: the requests that fail, and the seconds of the update.
    fn limits(self, order: &str) -> (f64, f64) {
        let (failed, stop_first, start_first) = match self {
            Self::Traefik => (0.0, 7.0, 12.0),
            Self::Nginx => (0.0, 3.0, 3.0),
            Self::Abrupt => (0.0, 10.0, 6.0),
            Self::Slow => (0.0, 45.0, 45.0),
            Self::PoolToGunicorn => (5.0, 28.0, 16.0),
            Self::PoolToAbrupt => (40.0, 28.0, 16.0),
        };
        (failed, if order == "stop-first" { stop_first } else { start_first })
    }
}

/// What one update has cost.
struct Outcome {
    tally: Tally,
    took: Duration,
}

impl Outcome {
    fn cells(&self) -> String {
        format!("{} of {} | {:.0} s", self.tally.failed, self.tally.sent, self.took.as_secs_f32())
    }
}

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let mut table =
        "| | order | mesh: failed | update | Swarm: failed | update | goal | |\n|---|---|---|---|---|---|---|---|\n"
            .to_owned();
    let orders = &["stop-first", "start-first"][..effort.of(2, 1)];
    let cases = CASES.iter().filter(|(name, _)| crate::is_wanted(name));
    let rows = Vec::from_iter(cases.flat_map(|(name, case)| orders.iter().map(move |order| (*name, *case, *order))));
    let [mesh, swarm] = Side::both((2, 1), &image::nginx(IMAGE, "up")?, |side| {
        let client = side.client(0, IMAGE)?;
        rows.iter()
            .map(|(name, case, order)| measure(side, &client, *case, order).context(*name))
            .collect::<Result<Vec<_>>>()
    })?;
    for (((name, case, order), mesh), swarm) in rows.into_iter().zip(mesh).zip(swarm) {
        let (max_failed, max_seconds) = case.limits(order);
        let verdict = goal::cells(&[
            Goal::AtMost(max_failed).judge("failed", f64::from(mesh.tally.failed)),
            Goal::AtMost(max_seconds).judge("update", mesh.took.as_secs_f64()),
        ]);
        table += &format!("| {name} | {order} | {} | {} | {verdict} |\n", mesh.cells(), swarm.cells());
    }
    Ok(table)
}

fn measure(side: &Side, client: &Netns, case: Case, order: &str) -> Result<Outcome> {
    let name = deploy(side, case, order)?;
    let mut requests = Requests::new(client, Server::Named(name, 80), PER_SECOND);
    requests.timeout += Duration::from_secs(if let Case::Abrupt = case { 4 } else { 0 });
    requests.has_pool = matches!(case, Case::PoolToGunicorn | Case::PoolToAbrupt);
    until("the service answers", || requests.are_answered())?;
    let update = || {
        let enough = Instant::now() + Duration::from_secs((REQUESTS / PER_SECOND + 1).into());
        std::thread::sleep(Duration::from_secs(3));
        let begun = Instant::now();
        side.docker(0, "service update -d --no-resolve-image --force web")?;
        until("only new tasks run", || {
            let running = side.tasks("web")?.into_iter().filter(|task| task["Status"]["State"] == "running");
            Ok(running.map(|task| task["Spec"]["ForceUpdate"] == 1).eq([true, true]))
        })?;
        let took = begun.elapsed();
        std::thread::sleep(AFTERMATH.max(enough - Instant::now()));
        Ok(took)
    };
    let (tally, took) = requests.during(update)?;
    side.docker(0, if name == "web" { "service rm web" } else { "service rm web proxy" })?;
    Ok(Outcome { tally, took })
}

/// Creates `web` with two replicas, and returns the name that clients ask.
fn deploy(side: &Side, case: Case, order: &str) -> Result<&'static str> {
    let web = |rest: &str| side.create("web", 2, &format!("--update-order {order} {BUSYBOX} {rest}"));
    let proxy = |rest: &str| {
        side.create("proxy", 1, &format!("--constraint node.role==manager -p mode=host,published=80,target=80 {rest}"))
            .map(|()| "proxy")
    };
    match case {
        Case::Traefik => {
            let program = std::env::var("MESH_TRAEFIK").context("MESH_TRAEFIK names no static traefik")?;
            web(&format!(
                "{GRACEFUL} {HEALTH_CHECK} -l traefik.http.services.web.loadbalancer.server.port=80 {IMAGE}"
            ))?;
            let socket = format!("--mount type=bind,src={},dst=/var/run/docker.sock", side.socket(0).display());
            proxy(&format!(
                "{socket} --mount type=bind,src={program},dst=/traefik --entrypoint /traefik {IMAGE} --providers.swarm"
            ))
        }
        Case::Nginx => {
            web(&format!("{GRACEFUL} {HEALTH_CHECK} {IMAGE}"))?;
            proxy(&nginx(side, "resolver 127.0.0.11 valid=10s; set $web tasks.web; proxy_pass http://$web;")?)
        }
        Case::PoolToGunicorn => web(&gunicorn(side)?).map(|()| "web"),
        // The answer takes 40 ms.
        Case::PoolToAbrupt => {
            let whoami = format!("--mount type=bind,src={},dst=/whoami,ro", image::static_whoami()?.display());
            let server = "/whoami --port 80 --work-ms 40";
            web(&format!("{whoami} --entrypoint /bin/sh {IMAGE} -c 'trap exit TERM; {server} & wait'")).map(|()| "web")
        }
        // The answer has about 140 bytes.
        Case::Abrupt => web(&format!("{HEALTH_CHECK} {}", nginx(side, "limit_rate 40; return 200;")?)).map(|()| "web"),
        Case::Slow => {
            web(&format!("{GRACEFUL} --entrypoint /bin/sh {IMAGE} -c 'sleep 20; exec /usr/sbin/nginx'")).map(|()| "web")
        }
    }
}

/// The options and the image of an nginx with these directives for `/`.
fn nginx(side: &Side, directives: &str) -> Result<String> {
    let file = side.bed().folder(&format!("nginx{}", rand::random::<u32>()))?.join("nginx.conf");
    let config = format!(
        "daemon off; user root root; pid /nginx.pid; error_log stderr crit; events {{ worker_connections 4096; }}
        http {{ access_log off; server {{ listen 80; location / {{ {directives} }} }} }}"
    );
    std::fs::write(&file, config)?;
    Ok(format!("--mount type=bind,src={},dst=/etc/nginx/nginx.conf,ro {IMAGE}", file.display()))
}

/// The same for this machine's gunicorn, with an answer that takes 40 ms. Its default workers keep no connection, so it has threads.
fn gunicorn(side: &Side) -> Result<String> {
    const APP: &str = "import time
def app(_, start):
    time.sleep(0.04)
    start('200 OK', [('Content-Length', '2')])
    return [b'up']
";
    let folder = side.bed().folder(&format!("gunicorn{}", rand::random::<u32>()))?;
    std::fs::write(folder.join("app.py"), APP)?;
    let mounts = [("/usr", "/usr"), ("/usr/lib", "/lib"), (&folder.display().to_string(), "/app")]
        .map(|(from, to)| format!("--mount type=bind,src={from},dst={to},ro"))
        .join(" ");
    let options = "--chdir /app --worker-tmp-dir /dev/shm --bind :80 --threads 16 app:app";
    Ok(format!("{mounts} --entrypoint /usr/bin/gunicorn {IMAGE} {options}"))
}
