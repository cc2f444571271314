//! How long the Docker API takes to answer with a hundred tasks, beside Debian's dockerd with the same tasks. Both
//! are one manager that runs everything, on a machine of its own, and take turns request by request.

mod latency;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::dockerd::Dockerd;
use harness::nodes::Nodes;
use harness::{Netns, Plan, image};

use crate::goal::{self, Goal};
use crate::{Effort, stats};

const IMAGE: &str = "shell:1";
const SERVICES: usize = 10;
const REPLICAS: usize = 10;
/// Clients that ask at once.
const CROWD: usize = 500;
/// Time for a hundred tasks to run.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// What clients ask most, each with its goal.
const PATHS: [(&str, f64); 8] = [
    ("/_ping", 1.2),
    ("/v1.41/tasks", 0.5),
    ("/v1.41/services?status=true", 0.5),
    ("/v1.41/services/s3", 0.7),
    ("/v1.41/nodes", 0.7),
    ("/v1.41/networks", 1.0),
    ("/v1.41/info", 0.7),
    ("/v1.41/containers/json", 0.5),
];

/// What people type most.
const COMMANDS: [&[&str]; 2] = [&["service", "ls"], &["service", "ps", "s3"]];

/// One of the two.
struct Side {
    ns: Netns,
    socket: PathBuf,
}

impl Side {
    fn docker(&self, arguments: &[&str]) -> Result<String> {
        let argv = [&["docker"], arguments].concat();
        let host = format!("unix://{}", self.socket.display());
        let command = self.ns.command(argv).env("DOCKER_HOST", host).env("DOCKER_API_VERSION", "1.41");
        Ok(command.limit(START_TIMEOUT).run()?.stdout)
    }

    /// A hundred tasks, all of them in a network, each with a line of output.
    fn fill(&self) -> Result<()> {
        self.docker(&["network", "create", "--driver", "overlay", "back"])?;
        let said = String::from_utf8_lossy(latency::OUTPUT);
        let script = format!("echo {said}; exec sleep 100000");
        let replicas = REPLICAS.to_string();
        for number in 0..SERVICES {
            let name = format!("s{number}");
            let create = ["service", "create", "--detach", "--quiet", "--no-resolve-image", "--network", "back"];
            let what = ["--name", &name, "--replicas", &replicas, IMAGE, "sh", "-c", &script];
            self.docker(&[&create[..], &what].concat())?;
        }
        Ok(())
    }

    fn until_filled(&self) -> Result<()> {
        let begun = Instant::now();
        let full = format!("{REPLICAS}/{REPLICAS}");
        loop {
            let replicas = self.docker(&["service", "ls", "--format", "{{.Replicas}}"])?;
            if replicas.lines().filter(|line| *line == full).count() == SERVICES {
                return Ok(());
            }
            ensure!(begun.elapsed() < START_TIMEOUT, "not all tasks run at {}:\n{replicas}", self.socket.display());
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    fn tasks(&self) -> Result<Vec<String>> {
        let tasks: serde_json::Value = serde_json::from_str(&latency::body(&self.socket, "/v1.41/tasks")?)?;
        let ids = tasks.as_array().context("no list of tasks")?.iter().filter_map(|task| task["ID"].as_str());
        Ok(ids.map(str::to_owned).collect())
    }
}

/// A row: what was asked, and how long both took.
struct Row {
    what: String,
    /// The goal for mesh's median, dockerd's being 1.
    max_ratio: f64,
    theirs: Vec<Duration>,
    ours: Vec<Duration>,
}

impl Row {
    /// So many times, in turns.
    fn of(
        what: impl Into<String>,
        max_ratio: f64,
        rounds: usize,
        both: [&Side; 2],
        act: impl Fn(&Side) -> Result<Duration>,
    ) -> Result<Self> {
        let what = what.into();
        let [theirs, ours] = both;
        let mut row = Self { what, max_ratio, theirs: Vec::new(), ours: Vec::new() };
        for _ in 0..rounds {
            row.theirs.push(act(theirs).with_context(|| format!("dockerd: {}", row.what))?);
            row.ours.push(act(ours).with_context(|| format!("mesh: {}", row.what))?);
        }
        Ok(row)
    }

    fn markdown(self) -> String {
        let figures = |all: &[Duration]| {
            let ms: Vec<_> = all.iter().map(|took| took.as_secs_f64() * 1e3).collect();
            [stats::median(&ms), stats::percentile(&ms, 99)]
        };
        let ([their_median, their_last], [median, last]) = (figures(&self.theirs), figures(&self.ours));
        let verdict = goal::cells(&[Goal::AtMost(self.max_ratio).judge("p50", median / their_median)]);
        format!(
            "| {} | {} | {their_median:.2} | {their_last:.2} | {median:.2} | {last:.2} | {:.2} | {:.2} | {verdict} |\n",
            self.what,
            self.ours.len(),
            median / their_median,
            last / their_last
        )
    }
}

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let image = image::shell(IMAGE)?;
    let folder = tempfile::tempdir()?;
    let archive = folder.path().join("image.tar");
    image.write_tar(std::fs::File::create(&archive)?)?;
    let nodes = Nodes::start(&Plan { nodes: 1, clients: 0, ..Plan::default() }, &image)?;
    let dockerd = Dockerd::start()?;
    dockerd.load(&archive)?;
    let theirs = Side { ns: dockerd.host.ns.clone(), socket: dockerd.socket() };
    let ours = Side { ns: nodes.nodes[0].ns().clone(), socket: nodes.nodes[0].socket() };
    theirs.docker(&["swarm", "init", "--advertise-addr", &dockerd.host.ip4.to_string()])?;
    nodes.form(1)?;
    for side in [&theirs, &ours] {
        side.fill()?;
        side.until_filled()?;
    }
    let rows = measure(effort, [&theirs, &ours])?;
    let head = "| asked | times | dockerd p50, ms | p99 | mesh p50, ms | p99 | ratio p50 | ratio p99 | goal | |\n|---|---|---|---|---|---|---|---|---|---|\n";
    let rows = rows.into_iter().map(Row::markdown).collect::<String>();
    Ok(format!("{head}{rows}"))
}

fn measure(effort: Effort, both: [&Side; 2]) -> Result<Vec<Row>> {
    let rounds = effort.of(300, 50);
    let mut rows = Vec::new();
    for (path, max_ratio) in PATHS {
        rows.push(Row::of(format!("`GET {path}`"), max_ratio, rounds, both, |side| latency::get(&side.socket, path))?);
    }
    for command in COMMANDS {
        let what = format!("`docker {}`, the program and all", command.join(" "));
        rows.push(Row::of(what, 1.2, effort.of(30, 5), both, |side| {
            let begun = Instant::now();
            side.docker(command).map(|_| begun.elapsed())
        })?);
    }
    let mut crowds = Row {
        what: format!("{CROWD} `service ls` at once, each"),
        max_ratio: 0.4,
        theirs: Vec::new(),
        ours: Vec::new(),
    };
    for _ in 0..effort.of(5, 1) {
        crowds.theirs.extend(latency::crowd(&both[0].socket, CROWD).context("dockerd: a crowd")?);
        crowds.ours.extend(latency::crowd(&both[1].socket, CROWD).context("mesh: a crowd")?);
    }
    rows.push(crowds);
    let follow = |side: &Side| latency::follow(&side.socket, &side.tasks()?);
    let (theirs, their_streams) = follow(both[0]).context("dockerd: followed output")?;
    let (ours, our_streams) = follow(both[1]).context("mesh: followed output")?;
    let what = "output of 100 tasks followed at once, first line of each".to_owned();
    rows.push(Row { what, max_ratio: 1.0, theirs, ours });
    let what = "`GET /v1.41/tasks`, while they are followed";
    rows.push(Row::of(what, 0.5, rounds, both, |side| latency::get(&side.socket, "/v1.41/tasks"))?);
    drop((their_streams, our_streams));
    Ok(rows)
}
