//! The demo's nodes and the CLI that drives them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::clients::{Seen, ask_http};
use harness::nodes::{Node, Nodes};
use harness::process::Cmd;
use harness::{Host, Plan, image};

/// The service's published port.
pub(crate) const PUBLISHED: u16 = 80;
/// The stack's one service.
pub(crate) const SERVICE: &str = "test_web";
/// The service's image.
pub(crate) const IMAGE: &str = "whoami:demo";
/// Generous, to allow for a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The CLI that runs the commands; both accept the same arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cli {
    /// The project's own command line.
    Meshctl,
    /// The stock docker CLI.
    Docker,
}

/// Machines with daemons, and a client outside.
pub(crate) struct Environment {
    pub(crate) nodes: Nodes,
    cli: Cli,
}

impl Cli {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Meshctl => "meshctl",
            Self::Docker => "docker",
        }
    }

    fn command(self, node: &Node, arguments: &[&str]) -> Result<Cmd> {
        match self {
            Self::Meshctl => node.meshctl_command(arguments),
            Self::Docker => Ok(node.command(arguments)),
        }
    }
}

impl Environment {
    pub(crate) fn new(cli: Cli) -> Result<Self> {
        let nodes = Nodes::start(&Plan { nodes: 3, clients: 1, ..Plan::default() }, &image::whoami(IMAGE)?)?;
        Ok(Self { nodes, cli })
    }

    pub(crate) fn client(&self) -> Result<&Host> {
        self.nodes.bed.clients.first().context("the bed has no client")
    }

    pub(crate) fn node(&self, at: usize) -> Result<&Node> {
        self.nodes.nodes.get(at).context("no such node")
    }

    /// Runs a command on a node, echoes it with its output, and returns the output.
    pub(crate) fn run(&self, at: usize, arguments: &[&str]) -> Result<String> {
        let node = self.node(at)?;
        println!("{}$ {} {}", node.host.name, self.cli.name(), arguments.join(" "));
        let output = self.cli.command(node, arguments)?.run()?;
        // Without a terminal, progress is told again and again.
        let mut told = BTreeSet::new();
        for line in output.stdout.lines().filter(|line| told.insert(*line)) {
            println!("    {line}");
        }
        Ok(output.stdout)
    }

    /// A command that must be refused.
    pub(crate) fn refused(&self, at: usize, arguments: &[&str], why: &str) -> Result<()> {
        let node = self.node(at)?;
        println!("{}$ {} {}", node.host.name, self.cli.name(), arguments.join(" "));
        let output = self.cli.command(node, arguments)?.attempt()?;
        println!("    {}", output.stderr.trim_end());
        ensure!(!output.status.success() && output.stderr.contains(why), "the command should have failed: {output}");
        Ok(())
    }

    /// Sends one request from the external client to a node.
    pub(crate) fn ask(&self, at: usize) -> Result<Seen> {
        ask_http(&self.client()?.ns, self.node(at)?.host.ip4, PUBLISHED)
    }

    /// The same, as soon as the node's data path knows the service.
    pub(crate) fn until_answered(&self, at: usize) -> Result<Seen> {
        let begun = Instant::now();
        loop {
            match self.ask(at) {
                Err(_) if begun.elapsed() < WAIT_TIMEOUT => std::thread::sleep(Duration::from_millis(50)),
                done => return done,
            }
        }
    }

    /// Sends requests to node 1 until a condition holds, and counts failures.
    pub(crate) fn ask_until(&self, what: &str, mut so: impl FnMut(&Self) -> Result<bool>) -> Result<RequestStats> {
        let mut asked = RequestStats { begun: Instant::now(), requests: 0, failed: 0, last_failed: Duration::ZERO };
        loop {
            asked.requests += 1;
            if self.ask(0).is_err() {
                asked.failed += 1;
                asked.last_failed = asked.begun.elapsed();
            }
            if asked.requests.is_multiple_of(20) {
                if so(self)? {
                    return Ok(asked);
                }
                ensure!(asked.begun.elapsed() < WAIT_TIMEOUT, "not within {WAIT_TIMEOUT:?}: {what}");
            }
        }
    }

    /// Checks that maps, DNS and store are consistent on all running nodes.
    pub(crate) fn agree(&self) -> Result<()> {
        self.nodes.agree(0, WAIT_TIMEOUT)?;
        println!("BPF maps, DNS records and the managers' store are consistent.");
        Ok(())
    }

    /// The ids of the tasks that should be running.
    pub(crate) fn tasks(&self) -> Result<BTreeSet<String>> {
        let wanted = harness::api::filters(&[("service", SERVICE), ("desired-state", "running")]);
        let tasks = self.nodes.ask(0, &format!("/tasks?{wanted}"))?;
        Ok(tasks.as_array().into_iter().flatten().filter_map(|task| Some(task["ID"].as_str()?.to_owned())).collect())
    }

    /// A node's status in `node ls`.
    pub(crate) fn state(&self, hostname: &str) -> Result<String> {
        let nodes = self.nodes.ask(0, "/nodes")?;
        let node = nodes.as_array().into_iter().flatten().find(|node| node["Description"]["Hostname"] == hostname);
        Ok(node.and_then(|node| node["Status"]["State"].as_str()).unwrap_or_default().to_owned())
    }
}

/// Request counts during one step.
pub(crate) struct RequestStats {
    begun: Instant,
    pub(crate) requests: u32,
    pub(crate) failed: u32,
    last_failed: Duration,
}

impl RequestStats {
    pub(crate) fn seconds(&self) -> f64 {
        self.begun.elapsed().as_secs_f64()
    }

    /// Formats the number of failures and the time of the last.
    pub(crate) fn lost(&self) -> String {
        match self.failed {
            0 => "0 failed".to_owned(),
            some => format!("{some} failed, the last {:.1} s after", self.last_failed.as_secs_f64()),
        }
    }
}
