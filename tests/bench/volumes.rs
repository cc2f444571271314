//! The move of a PostgreSQL under writes between two workers: by `meshctl volume move`, and by two passes of rsync over SSH with a stop
//! in between.

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use harness::nodes::Nodes;
use harness::postgres::{self, CONNECTION, IMAGE, LIBRARIES, WITNESS};
use harness::process::Cmd;
use harness::workstation::{Workstation, noise};
use harness::{Plan, Testbed};

use crate::goal::{self, Goal};
use crate::{Effort, is_wanted};

/// Each with the megabytes of its table, the small files beside the database, and the goal for its time to rsync's.
const CASES: [(&str, u64, u64, f64); 4] = [
    ("200 MB", 200, 0, 1.0),
    ("20,000 files", 1, 20_000, 1.0),
    ("2 GB", 2000, 0, 0.8),
    ("200,000 files", 1, 200_000, 1.2),
];
const FILE_BYTES: u64 = 4096;
const TIMEOUT: Duration = Duration::from_secs(900);

struct Bench {
    nodes: Nodes,
    /// On the third node, with the way to the second.
    shell: Workstation,
    /// Inserts a row, and changes one anywhere in the table, so that all of the table's files keep changing.
    write: String,
}

/// Seconds in all and without a commit, and the MiB of the largest daemon.
struct Figures(f64, f64, u64);

impl Bench {
    fn sql(&self, statements: &[&str]) -> Cmd {
        let server = format!("host={} {CONNECTION}", self.nodes.nodes[0].host.ip4);
        let statements = statements.iter().flat_map(|it| ["-c".to_owned(), (*it).to_owned()]);
        self.nodes.bed.clients[0]
            .ns
            .command(postgres::psql().into_iter().chain(statements).chain([server]))
            .limit(TIMEOUT)
    }

    fn docker(&self, at: usize, line: &str) -> Result<String> {
        self.nodes.docker(at, &Vec::from_iter(line.split(' ')))
    }

    fn meshctl(&self, line: &str) -> Result<()> {
        self.nodes.nodes[0].meshctl_command(&Vec::from_iter(line.split(' ')))?.limit(TIMEOUT).run().map(drop)
    }

    fn data(&self, at: usize) -> Result<PathBuf> {
        self.docker(at, "volume inspect -f {{.Mountpoint}} db").map(PathBuf::from)
    }

    fn fill(&mut self, megabytes: u64, files: u64) -> Result<()> {
        // Seven rows fill a page.
        let pages = megabytes * 1_000_000 / 8192;
        let table = format!(
            "create unlogged table big as select n, repeat(md5(n::text), 32) from generate_series(1, {}) n",
            7 * pages
        );
        self.sql(&["drop table if exists big", &table, "vacuum big", "checkpoint"]).run()?;
        let row = format!("(select ('(' || floor(random() * {pages}) || ',1)')::tid)");
        self.write = format!("insert into orders default values; update big set n = n + 1 where ctid = {row}");
        let (folder, content) = (self.data(1)?.join("files"), noise(FILE_BYTES)?);
        let _absent = mesh_daemon::tree::remove(&folder);
        for number in 0..files {
            let folder = folder.join((number / 1000).to_string());
            fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join(number.to_string()), &content))?;
        }
        Ok(())
    }

    /// Writes during an action, and until the first commit after it.
    fn measure(&self, action: impl FnOnce() -> Result<()>) -> Result<Figures> {
        nix::unistd::sync();
        let (begun, (busy, ended)) = (Instant::now(), mpsc::channel::<()>());
        std::thread::scope(|scope| {
            let client = scope.spawn(move || {
                let (mut last, mut outage, mut memory) = (Instant::now(), Duration::ZERO, 0);
                loop {
                    let is_over = ended.recv_timeout(Duration::from_millis(50)) != Err(mpsc::RecvTimeoutError::Timeout);
                    memory = self
                        .nodes
                        .nodes
                        .iter()
                        .try_fold(memory, |most, it| it.resident().map(|it| most.max(it / 1024)))?;
                    anyhow::ensure!(last.elapsed() < TIMEOUT, "the database is down");
                    if self.sql(&[&self.write]).attempt()?.status.success() {
                        (outage, last) = (outage.max(last.elapsed()), Instant::now());
                        if is_over {
                            return Ok(Figures(begun.elapsed().as_secs_f64(), outage.as_secs_f64(), memory));
                        }
                    }
                }
            });
            let done = action();
            drop(busy);
            done.and(client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }

    fn stop(&self, at: usize) -> Result<()> {
        self.docker(0, "service scale -d db=0")?;
        while !self.docker(at, "ps -q")?.is_empty() {}
        Ok(())
    }

    /// From the third node to the second. `--inplace` spares the second pass a copy of each changed file.
    fn rsync(&self) -> Result<()> {
        self.docker(1, "volume create db")?;
        let (from, to, host) = (self.data(2)?, self.data(1)?, self.nodes.nodes[1].host.ip4);
        let (from, to) = (from.display(), to.display());
        let pass = format!(
            "rsync -aHAXS --inplace --delete --numeric-ids --rsync-path=/usr/bin/rsync {from}/ root@{host}:{to}/"
        );
        // Files vanish during the first pass.
        self.shell.command(&pass)?.attempt()?;
        self.shell.command(&format!("sync -f {to}"))?.run()?;
        self.stop(2)?;
        self.shell.command(&pass)?.run()?;
        self.shell.command(&format!("sync -f {to}"))?.run()?;
        self.meshctl("volume choose db --node node2")?;
        self.docker(0, "service scale -d db=1").map(drop)
    }

    fn remove_copies(&self, at: usize) -> Result<()> {
        let is_removed = |_: &Nodes| {
            self.docker(at, "container prune -f")?;
            self.docker(at, "volume ls -q")?
                .lines()
                .try_for_each(|it| self.docker(at, &format!("volume rm {it}")).map(drop))
                .map(|()| true)
        };
        self.nodes.until("the old copy is removed", is_removed).map(drop)
    }
}

pub(crate) fn run(effort: Effort) -> Result<String> {
    let bed = Testbed::new(&Plan { nodes: 3, clients: 1, ..Plan::default() })?;
    let nodes = Nodes::start_on(bed, &postgres::image()?, |_| Default::default())?;
    nodes.form(1)?;
    let (witness, mut shell) =
        (nodes.bed.folder(WITNESS)?, Workstation::new(&nodes.bed, &nodes.nodes[2].host, &nodes.nodes[1])?);
    shell.use_ssh(&nodes.nodes[1])?;
    fs::write(witness.join("stop-seconds"), "0")?;
    let mut bench = Bench { nodes, shell, write: String::new() };
    bench.docker(1, "volume create db")?;
    let mounts = format!(
        "--mount src=db,dst=/data --mount {LIBRARIES} --mount type=bind,src={},dst=/witness",
        witness.display()
    );
    bench.docker(0, &format!("service create -d -q --no-resolve-image --name db --label mesh.volumes=wait -p 5432:5432 {mounts} {IMAGE} db"))?;
    bench.nodes.until("the database answers", |_| bench.sql(&["select 1"]).run().map(|_| true))?;
    let mut text = "| volume | rsync, s | mesh, s | ratio | outage with rsync, s | with mesh, s | ratio | of a restart, s | largest daemon, MiB | goal | |\n\
                    |---|---|---|---|---|---|---|---|---|---|---|\n"
        .to_owned();
    for (name, megabytes, files, max_ratio) in CASES.into_iter().take(effort.of(4, 2)).filter(|it| is_wanted(it.0)) {
        bench.fill(megabytes, files)?;
        let Figures(_, restart, _) =
            bench.measure(|| bench.stop(1).and(bench.docker(0, "service scale -d db=1").map(drop)))?;
        let Figures(total, outage, memory) =
            bench.measure(|| bench.meshctl("volume move db --to node3")).context("mesh")?;
        bench.remove_copies(1)?;
        let Figures(its_total, its_outage, _) = bench.measure(|| bench.rsync()).context("rsync")?;
        bench.remove_copies(2)?;
        let (of_total, of_outage) = (total / its_total, outage / its_outage);
        text += &format!(
            "| {name} | {its_total:.1} | {total:.1} | {of_total:.2} | {its_outage:.2} | {outage:.2} | {of_outage:.2} "
        );
        let verdict = goal::cells(&[
            Goal::AtMost(max_ratio).judge("ratio", of_total),
            Goal::AtMost(0.6).judge("ratio of outages", of_outage),
        ]);
        text += &format!("| {restart:.2} | {memory} | {verdict} |\n");
    }
    Ok(text)
}
