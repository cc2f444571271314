//! Deploys docs/example by the commands of its README. `images.sh` makes stand-ins for the public images.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use harness::clients::curl;
use harness::nodes::{NodeOptions, Nodes};
use harness::workstation::Workstation;
use harness::{Testbed, program};
use serde_json::Value;

use super::{plan, swarm_on, turn};

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/netns/swarm/example");
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// The row that the README writes.
const NOTE: &str = "hello";

/// The tutorial's two nodes, and a laptop with a copy of the example.
struct Site {
    laptop: Workstation,
    nodes: Nodes,
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn the_production_example_works_as_its_readme_says() {
    let _turn = turn();
    let site = Site::start().unwrap();
    let deployed = site.shell(&commands("Deploy").unwrap()).unwrap();
    assert_eq!(deployed.lines().last(), Some(NOTE), "{deployed}");
    only_allowed_services_reach_the_database(&site).unwrap();
    an_update_fails_no_request(&site).unwrap();
    prometheus_watches_every_node(&site).unwrap();
    a_dump_replaces_a_lost_volume(&site).unwrap();
}

impl Site {
    fn start() -> Result<Self> {
        let arguments = ["--metrics-addr", "0.0.0.0:9323"].map(str::to_owned).to_vec();
        let options = |_| NodeOptions { arguments: arguments.clone(), ..NodeOptions::default() };
        let nodes = swarm_on(Testbed::new(&plan(2))?, 1, options);
        let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0])?;
        let site = Self { laptop, nodes };
        site.shell(&format!("cp -r '{DOCS}/example/.' .; cp '{DOCS}/alerts.yml' ..; sh '{SCRIPTS}/images.sh'"))?;
        Ok(site)
    }

    /// Runs a script on the laptop until its first failure, and returns its output.
    fn shell(&self, script: &str) -> Result<String> {
        let programs = program("meshctl")?.parent().context("no directory")?.display().to_string();
        let command = self.laptop.command("sh -e")?.input(script.as_bytes());
        let command = command.env("PATH", format!("{programs}:{}", std::env::var("PATH")?));
        let output = command.env("BUILDAH_ISOLATION", "chroot").env("no_proxy", "*").run();
        Ok(output.with_context(|| script.to_owned())?.stdout)
    }

    /// The body of a successful request through the proxy, at node `at`.
    fn request(&self, at: usize, path: &str, more: &[&str]) -> Result<String> {
        let url = format!("https://{}/{path}", self.nodes.nodes[at].host.ip4);
        let response = curl(&self.nodes.bed.clients[0].ns, &url, &[&["--insecure"], more].concat())?;
        ensure!(response.status / 100 == 2, "{url}: {response:?}");
        Ok(response.body)
    }
}

/// The first block of commands below a heading of the README.
fn commands(heading: &str) -> Result<String> {
    let page = std::fs::read_to_string(format!("{DOCS}/example/README.md"))?;
    let section = page.split("\n## ").find_map(|section| section.strip_prefix(heading));
    let block = section.and_then(|section| section.split("```").nth(1)?.strip_prefix("sh\n"));
    Ok(block.with_context(|| format!("no commands below {heading}"))?.to_owned())
}

fn only_allowed_services_reach_the_database(site: &Site) -> Result<()> {
    site.shell("meshctl exec shop_proxy.1 nc -w 5 app 8000 -e true")?;
    for service in ["shop_proxy", "shop_prometheus"] {
        let attempt = site.shell(&format!("meshctl exec {service}.1 nc -w 5 db 5432 -e true"));
        ensure!(attempt.is_err(), "{service} reaches the database");
        site.nodes.until_safe("the rule has denied it", |_| {
            let drops = site.shell("meshctl flows --drops --service shop_db")?;
            Ok(drops.lines().any(|line| line.starts_with(service) && line.contains("NotAllowed")))
        })?;
    }
    Ok(())
}

fn an_update_fails_no_request(site: &Site) -> Result<()> {
    site.shell(r#"sed -i 's/^VERSION = .*/VERSION = "next"/' app/app.py"#)?;
    let update = commands("Update")?;
    let (updated, answers) = std::thread::scope(|scope| {
        let updating = scope.spawn(|| site.shell(&update));
        let mut answers = Vec::new();
        while !updating.is_finished() {
            // nginx repeats no POST that it has sent, so it hides no failure of the application.
            answers.push(site.request(answers.len() % 2, "notes", &["--data", "meanwhile"]));
            std::thread::sleep(REQUEST_INTERVAL);
        }
        (updating.join().unwrap(), answers)
    });
    updated?;
    let failures: Vec<_> = answers.iter().filter_map(|answer| answer.as_ref().err()).collect();
    ensure!(answers.len() > 20 && failures.is_empty(), "of {} requests failed: {failures:#?}", answers.len());
    ensure!(site.request(0, "notes", &[])?.matches("meanwhile").count() == answers.len(), "rows are missing");
    for number in 0..20 {
        ensure!(site.request(number % 2, "version", &[])? == "next\n", "an old task still answers");
    }
    println!("{} requests were answered during the update", answers.len());
    Ok(())
}

fn prometheus_watches_every_node(site: &Site) -> Result<()> {
    let manager = &site.nodes.nodes[0];
    let url = |path: &str| format!("http://{}:9090/api/v1/{path}", manager.host.ip4);
    let ask = |path: &str| -> Result<Value> {
        Ok(serde_json::from_str::<Value>(&curl(manager.ns(), &url(path), &[])?.body)?["data"].take())
    };
    let alerts = std::fs::read_to_string(format!("{DOCS}/alerts.yml"))?;
    let names: Vec<_> = alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    site.nodes.until("Prometheus has all nodes, and no alert", |nodes| {
        let series = ask("query?query=mesh_build_info")?.to_string();
        ensure!(nodes.nodes.iter().all(|node| series.contains(&format!("\"{}:9323\"", node.host.ip4))), "{series}");
        let groups = ask("rules")?;
        let rules = groups["groups"][0]["rules"].as_array().context("no rules")?;
        ensure!(rules.iter().all(|rule| rule["health"] == "ok" && rule["state"] == "inactive"), "{groups:#}");
        Ok(rules.iter().map(|rule| rule["name"].as_str()).eq(names.iter().copied().map(Some)))
    })?;
    ensure!(curl(&site.nodes.bed.clients[0].ns, &url("rules"), &[]).is_err(), "Prometheus answers outsiders");
    Ok(())
}

fn a_dump_replaces_a_lost_volume(site: &Site) -> Result<()> {
    let notes = site.request(0, "notes", &[])?;
    site.shell("meshctl exec shop_backup.1 touch -t 200001010000 /backups/expired.dump")?;
    let listing = site.shell(&commands("Back up")?)?;
    let dumps: Vec<_> = listing.lines().filter(|line| line.ends_with(".dump")).collect();
    // The service has made the first by itself.
    ensure!(dumps.len() == 2 && !listing.contains("expired"), "{listing}");
    let restore = format!("DUMP={}\n{}", dumps[1], commands("Restore")?);

    site.shell("meshctl service scale --detach shop_db=0")?;
    site.nodes.until("the volume is gone", |_| site.shell("meshctl volume rm --node node1 shop-db").map(|_| true))?;
    site.shell("meshctl service scale --detach shop_db=1")?;
    site.nodes.until("the database waits", |_| {
        let tasks = site.shell("meshctl service ps --no-trunc shop_db")?;
        ensure!(tasks.contains("waits for its data"), "{tasks}");
        Ok(true)
    })?;
    site.shell(&commands("After a lost volume")?)?;
    ensure!(site.request(0, "notes", &[]).is_err(), "the table has survived");
    site.shell(&restore)?;
    // A later migration is not in the way, and a file that is no dump changes nothing.
    site.shell(
        "meshctl exec shop_backup.1 sh -c 'PGPASSWORD=$(cat /run/secrets/db_password) \
        psql -c \"create table tags (note bigint references notes)\"'",
    )?;
    site.shell(&restore)?;
    ensure!(site.shell("meshctl exec shop_backup.1 backup restore /usr/local/bin/backup").is_err());
    ensure!(notes.starts_with(NOTE) && site.request(1, "notes", &[])? == notes, "the rows differ");
    Ok(())
}
