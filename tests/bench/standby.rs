//! A PostgreSQL under pgbench with a standby copy, on each file system: what the copy costs, and what is lost with the host.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::disk::FileSystem;
use harness::nodes::{NodeOptions, Nodes};
use harness::postgres::{self, CONNECTION, IMAGE, LIBRARIES};
use harness::process::Cmd;
use harness::{Plan, Testbed};

use crate::goal::{self, Goal};
use crate::{Effort, is_wanted};

const PGBENCH: &str = "/usr/lib/postgresql/15/bin/pgbench";
/// pgbench's scale for a gigabyte.
const SCALE_PER_GB: u32 = 64;
/// The interval of the copy whose cost is measured, and so the length of a run, in seconds.
const INTERVAL: u32 = 60;
/// The seconds of the run at 200 transactions a second, with the shortest interval, and those more for each gigabyte. It outlasts the
/// round that is under way at its start.
const LAST_RUN: u32 = 30;
const LAST_RUN_PER_GB: u32 = 7;
const TIMEOUT: Duration = Duration::from_mins(20);
/// PostgreSQL with its default settings.
const SERVER: &str = "set -e; chown 999 /data; as='/bin/setpriv --reuid 999 --regid 999 --clear-groups'
    test -d /data/db || { $as initdb --no-locale --auth trust /data/db; echo 'host all all all trust' >>/data/db/pg_hba.conf; }
    rm -f /data/db/postmaster.pid; exec $as postgres -D /data/db -h '*' -k ''";
/// The node of the database.
const SOURCE: usize = 1;

struct Bench(Nodes);

/// Transactions a second, and the longest one in seconds.
struct Run(f64, f64);

impl Bench {
    fn start(file_system: FileSystem, gigabytes: u32) -> Result<Self> {
        let options = |at| NodeOptions {
            root_disk: (at > 0).then_some(4096 + gigabytes * 3072),
            root_file_system: file_system,
            ..NodeOptions::default()
        };
        let bench = Self(Nodes::start_on(
            Testbed::new(&Plan { nodes: 3, clients: 1, ..Plan::default() })?,
            &postgres::image()?,
            options,
        )?);
        bench.0.form(1)?;
        for node in &bench.0.nodes[1..] {
            harness::disk::bypass_page_cache(&node.root())?;
        }
        bench.0.docker(SOURCE, &["volume", "create", "db"])?;
        let line = format!(
            "service create -q --no-resolve-image --name db --constraint node.role==worker -p 5432:5432 --entrypoint sh \
             --mount src=db,dst=/data --mount {LIBRARIES} {IMAGE} -c"
        );
        bench.0.nodes[0].meshctl(&Vec::from_iter(line.split(' ').chain([SERVER])))?;
        bench.until_answers()?;
        bench
            .client([PGBENCH, "--initialize", "--init-steps=dtgvp", &format!("--scale={}", gigabytes * SCALE_PER_GB)])
            .run()?;
        bench.sql("checkpoint")?;
        Ok(bench)
    }

    fn client<'a>(&self, words: impl IntoIterator<Item = &'a str>) -> Cmd {
        let server = format!("host={} {CONNECTION}", self.0.nodes[0].host.ip4);
        self.0.bed.clients[0].ns.command(words.into_iter().map(str::to_owned).chain([server])).limit(TIMEOUT)
    }

    fn sql(&self, statement: &str) -> Result<String> {
        Ok(self.client(postgres::psql().iter().map(String::as_str).chain(["-c", statement])).run()?.stdout)
    }

    fn until_answers(&self) -> Result<()> {
        let begun = Instant::now();
        while let Err(error) = self.sql("select 1") {
            ensure!(begun.elapsed() < TIMEOUT, "the database is down: {error:#}");
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn meshctl(&self, line: &str) -> Result<String> {
        let output = self.0.nodes[0].meshctl_command(&Vec::from_iter(line.split(' ')))?.limit(TIMEOUT).run()?;
        Ok(output.stdout + &output.stderr)
    }

    fn pgbench(&self, seconds: u32, options: &[&str]) -> Result<Run> {
        let (folder, time) = (tempfile::tempdir()?, format!("--time={seconds}"));
        let words = [PGBENCH, "--no-vacuum", "--client=4", "--log", "--log-prefix=log", &time]
            .into_iter()
            .chain(options.iter().copied());
        self.client(words).dir(folder.path()).run()?;
        let log = fs::read_to_string(fs::read_dir(&folder)?.next().context("pgbench has written no log")??.path())?;
        let times = Vec::from_iter(log.lines().filter_map(|line| line.split(' ').nth(2)?.parse::<f64>().ok()));
        Ok(Run(times.len() as f64 / f64::from(seconds), times.into_iter().fold(0.0, f64::max) / 1e6))
    }

    fn set_interval(&self, interval: &str) -> Result<()> {
        self.meshctl(&format!("service update -d --label-add mesh.volumes.standby={interval} db")).map(drop)
    }

    /// What `service ps` says of the standby.
    fn state(&self) -> Result<String> {
        Ok(self.meshctl("service ps db")?.lines().find(|line| line.contains("standby")).unwrap_or_default().to_owned())
    }

    /// The seconds of processor time that the daemon of the database's node has taken.
    fn processor_seconds(&self) -> Result<f64> {
        Ok(self.0.nodes[SOURCE].processor_time()?.as_secs_f64())
    }

    /// The cells of a row.
    fn measure(&mut self, gigabytes: u32) -> Result<String> {
        let begun = Instant::now();
        self.set_interval("24h")?;
        while !self.state()?.contains("standby copy on") {
            ensure!(begun.elapsed() < TIMEOUT, "{}", self.state()?);
            std::thread::sleep(Duration::from_millis(500));
        }
        let first = begun.elapsed().as_secs_f64();
        let Run(bare, bare_stall) = self.pgbench(INTERVAL, &[])?;
        // A round begins at once, with the changes of a whole interval.
        let before = self.processor_seconds()?;
        self.set_interval(&format!("{INTERVAL}s"))?;
        let Run(rate, stall) = self.pgbench(INTERVAL, &[])?;
        let processor = self.processor_seconds()? - before;
        let cost = 100.0 * (1.0 - rate / bare);
        self.set_interval("10s")?;
        self.pgbench(LAST_RUN + gigabytes * LAST_RUN_PER_GB, &["--rate=200"])?;
        let is_too_slow = self.state()?.contains("pause of one second");

        let newest = |bench: &Self| {
            let time = bench.sql("select coalesce(extract(epoch from max(mtime)), 0) from pgbench_history")?;
            anyhow::Ok(time.trim().parse::<f64>()?)
        };
        let written = newest(self)?;
        self.0.nodes[SOURCE].power_off(&self.0.bed)?;
        self.0.until("the host is down", |nodes| Ok(nodes.ask(0, "/nodes/node2")?["Status"]["State"] == "down"))?;
        let begun = Instant::now();
        self.meshctl("volume choose db --node node3")?;
        self.until_answers()?;
        let (recovery, kept) = (begun.elapsed().as_secs_f64(), newest(self)?);
        let lost = if kept > 0.0 { format!("{:.0}", written - kept) } else { "all".to_owned() };
        // The interval of 10 s, and as long again for a round.
        let loss = Goal::AtMost(20.0).judge("loss", written - kept);
        let costs = format!("{first:.0} | {bare:.0} | {cost:.1} | {processor:.1} | {bare_stall:.2} | {stall:.2}");
        let lost = if is_too_slow { format!("{lost}: the pause is too short") } else { lost };
        let verdict =
            goal::cells(&[Goal::AtMost(5.0).judge("cost", cost), loss, Goal::AtMost(10.0).judge("recovery", recovery)]);
        Ok(format!("{costs} | {lost} | {recovery:.1} | {verdict}"))
    }
}

pub(crate) fn run(effort: Effort) -> Result<String> {
    let mut text = "| database | first copy, s | transactions a second without it | cost, % | processor time of the source, s | longest stall without it, s | with it, s \
                    | writes lost with the host, s | recovery, s | goal | |\n|---|---|---|---|---|---|---|---|---|---|---|\n"
        .to_owned();
    for gigabytes in [1, 10].into_iter().take(effort.of(2, 1)) {
        for (kind, file_system) in [("ext4", FileSystem::Ext4), ("XFS", FileSystem::Xfs), ("Btrfs", FileSystem::Btrfs)]
        {
            let name = format!("{gigabytes} GB on {kind}");
            if is_wanted(&name) {
                let cells = Bench::start(file_system, gigabytes)
                    .and_then(|mut bench| bench.measure(gigabytes))
                    .context(name.clone())?;
                eprintln!("{name}: {cells}");
                text += &format!("| {name} | {cells} |\n");
            }
        }
    }
    Ok(text)
}
