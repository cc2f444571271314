//! Sites by the label `mesh.https`, with real Caddy and Pebble.

mod certificates;
mod serving;
mod updates;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use harness::https::{caddy, load_proxy};
use harness::nodes::{NodeOptions, Nodes};
use harness::{Proc, Testbed};
use serde_json::Value;

use super::{IMAGE, plan, swarm_on};

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/netns/swarm/https/clients.py");
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// A swarm whose nodes have the proxy's image.
struct Web {
    nodes: Nodes,
    /// The root that the client trusts.
    root: PathBuf,
}

impl Web {
    /// None on a machine without Caddy.
    fn start(count: u8) -> Option<Self> {
        Self::start_on(Testbed::new(&plan(count)).unwrap(), 1, &NodeOptions::default())
    }

    fn start_on(bed: Testbed, managers: usize, options: &NodeOptions) -> Option<Self> {
        let (caddy, root) = (caddy().unwrap()?, bed.folder("web").unwrap().join("root.crt"));
        let nodes = swarm_on(bed, managers, |_| options.clone());
        load_proxy(&nodes, &caddy).unwrap();
        Some(Self { nodes, root })
    }

    /// Runs meshctl on a node, and returns all that it has printed, as the error if it has failed.
    fn run_at(&self, node: usize, arguments: &[&str], input: &str) -> Result<String, String> {
        let command = self.nodes.nodes[node].meshctl_command(arguments).unwrap();
        let output = command.input(input.as_bytes()).limit(COMMAND_TIMEOUT).attempt().unwrap();
        let text = output.stdout + &output.stderr;
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn run(&self, line: &str) -> Result<String, String> {
        self.run_at(0, &Vec::from_iter(line.split(' ')), "")
    }

    /// Deploys a stack with the one service `web`, and waits for the verdict. `deploy` has the keys of that section.
    fn deploy(&self, stack: &str, arguments: &str, deploy: &str) -> Result<String, String> {
        let file = format!("services: {{web: {{image: '{IMAGE}', command: {arguments}, deploy: {{{deploy}}}}}}}");
        self.run_at(0, &["stack", "deploy", "--resolve-image=never", "-c", "-", stack], &file)
    }

    fn trust_own_root(&self) {
        std::fs::write(&self.root, self.run("site root").unwrap()).unwrap();
    }

    fn address(&self, node: usize) -> IpAddr {
        self.nodes.nodes[node].host.ip4.into()
    }

    /// What curl prints for a URL, whose name it takes to have this address.
    fn curl(&self, address: IpAddr, url: &str, more: &[&str]) -> Result<String> {
        let (root, to) = (self.root.display().to_string(), format!("::{address}"));
        let fixed = ["curl", "-sS", "--max-time", "20", "--noproxy", "*", "--cacert", &root, "--connect-to", &to, url];
        Ok(self.nodes.bed.clients[0].ns.run([&fixed, more].concat())?.stdout)
    }

    /// What `meshctl site ls` says of a site.
    fn site(&self, node: usize, name: &str) -> Result<Value> {
        let sites = self.nodes.ask(node, "/mesh/sites")?;
        sites.as_array().into_iter().flatten().find(|site| site["Name"] == name).cloned().context("no such site")
    }

    /// Starts clients of a site at every node.
    fn clients(&self, host: &str, more: &[&str]) -> Clients {
        let addresses =
            Vec::from_iter((0..self.nodes.nodes.len()).map(|node| self.address(node).to_string())).join(",");
        let mut process =
            self.nodes.bed.clients[0].ns.spawn([&["python3", CLIENTS, host, &addresses], more].concat()).unwrap();
        process.wait_line("ready", COMMAND_TIMEOUT).unwrap();
        Clients(process)
    }
}

struct Clients(Proc);

impl Clients {
    /// The answers by the name of the program. Fails if a request has.
    fn end(self) -> Result<BTreeMap<String, u64>> {
        let output = self.0.terminate(COMMAND_TIMEOUT)?;
        let mut result: Value = serde_json::from_str(output.stdout.lines().last().context("no result")?)?;
        ensure!(result["failures"] == serde_json::json!([]), "{result:#}");
        Ok(serde_json::from_value(result["answers"].take())?)
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}
