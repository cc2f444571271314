//! The machines around the example: its two nodes, and a laptop that is also the authority and the off-site repository.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use harness::clients::curl;
use harness::floating::FLOATING;
use harness::https::{Authority, caddy, load_proxy};
use harness::nodes::{NodeOptions, Nodes};
use harness::process::Proc;
use harness::workstation::Workstation;
use harness::{Testbed, Transport, program};
use serde_json::Value;

use crate::swarm::{plan, swarm_on};

pub(super) const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");
pub(super) const DOMAIN: &str = "shop.example.com";
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/netns/swarm/example");
/// Time to build and to deploy on a busy machine.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
const SERVER_TIMEOUT: Duration = Duration::from_secs(30);

/// The tutorial's two nodes, and a laptop with a copy of the example.
pub(super) struct Site {
    servers: Vec<Proc>,
    pub(super) authority: Authority,
    laptop: Workstation,
    pub(super) nodes: Nodes,
}

impl Site {
    /// Does what the README's "Prepare" asks for.
    pub(super) fn start() -> Result<Self> {
        let bed = Testbed::new(&plan(2))?;
        let readers = bed.folder("readers")?.display().to_string();
        // The nodes share a file system.
        let arguments = |at| {
            vec!["--metrics-addr=0.0.0.0:9323".to_owned(), format!("--read-only-socket={readers}/{at}/docker.sock")]
        };
        let authority = Authority::start(&bed, Duration::from_hours(90 * 24))?;
        authority.point(DOMAIN, FLOATING)?;
        let nodes = swarm_on(bed, 1, |at| NodeOptions { arguments: arguments(at), ..authority.node_options() });
        load_proxy(&nodes, &caddy()?.context("the example needs Caddy: install micromamba")?)?;
        nodes.nodes[0].meshctl(&["swarm", "update", "--acme-directory", &authority.directory])?;
        let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0])?;
        laptop.write("root.crt", std::fs::read(authority.root())?)?;
        let outside = nodes.bed.clients[0].ip4;
        let mut site = Self { servers: Vec::new(), authority, laptop, nodes };
        site.shell(&format!(
            "cp -r '{DOCS}/example/.' .; cp '{DOCS}/alerts.yml' ..; sed -i 's|/run/mesh/read-only|{readers}/0|' compose.yml
            sh '{SCRIPTS}/settings.sh' {outside} {FLOATING}; sh '{SCRIPTS}/images.sh'"
        ))?;
        site.serve(8000, &format!("python3 '{SCRIPTS}/repository.py' {outside}"))?;
        Ok(site)
    }

    fn serve(&mut self, port: u16, line: &str) -> Result<()> {
        let mut server = self.laptop.command("sh")?.input(format!("exec {line}").as_bytes()).spawn()?;
        server.wait_listening(&self.nodes.bed.clients[0].ns, Transport::Tcp, port, SERVER_TIMEOUT)?;
        self.servers.push(server);
        Ok(())
    }

    /// Runs a script on the laptop until its first failure, and returns its output.
    pub(super) fn shell(&self, script: &str) -> Result<String> {
        let programs = program("meshctl")?.parent().context("no directory")?.display().to_string();
        let command = self.laptop.command("sh -e")?.input(script.as_bytes()).limit(SCRIPT_TIMEOUT);
        let command = command
            .env("PATH", format!("{programs}:{}", std::env::var("PATH")?))
            .env("BUILDAH_ISOLATION", "chroot")
            .env("no_proxy", "*")
            .env("CURL_HOME", &self.laptop.project)
            .env("RESTIC_CACHE_DIR", self.laptop.project.join("cache"))
            .env("DOMAIN", DOMAIN);
        Ok(command.run().with_context(|| script.to_owned())?.stdout)
    }

    /// The body of a successful request at the floating address. curl trusts only Pebble's root.
    pub(super) fn request(&self, path: &str, more: &str) -> Result<String> {
        self.shell(&format!("curl -fsS {more} https://{DOMAIN}/{path}"))
    }

    /// Asks Prometheus through `meshctl forward`.
    pub(super) fn prometheus(&self, path: &str) -> Result<Value> {
        let mut forward = self.laptop.command("meshctl forward shop_prometheus 9090")?.spawn()?;
        forward.wait_line("Forwarding", SERVER_TIMEOUT)?;
        let response = curl(&self.nodes.bed.clients[0].ns, &format!("http://localhost:9090/api/v1/{path}"), &[])?;
        Ok(serde_json::from_str::<Value>(&response.body)?["data"].take())
    }
}

/// The blocks of commands below a heading of the README.
pub(super) fn commands(heading: &str) -> Result<String> {
    let page = std::fs::read_to_string(format!("{DOCS}/example/README.md"))?;
    let section = page.split("\n## ").find_map(|section| section.strip_prefix(heading));
    let blocks: String = section.unwrap_or_default().split("```").filter_map(|it| it.strip_prefix("sh\n")).collect();
    ensure!(!blocks.is_empty(), "no commands below {heading}");
    Ok(blocks)
}
