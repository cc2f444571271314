//! Deploys docs/example by the commands of its README. `images.sh` makes stand-ins for the public images.

mod backups;
mod lost_hosts;
mod site;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use harness::clients::curl;

use self::site::{DOCS, DOMAIN, Site, commands};
use super::turn;

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// The row that the README writes.
const NOTE: &str = "hello";

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn the_production_example_works_as_its_readme_says() {
    let _turn = turn();
    let mut site = Site::start().unwrap();
    let deployed = site.shell(&commands("Deploy").unwrap()).unwrap();
    assert_eq!(deployed.lines().last(), Some(NOTE), "{deployed}");
    the_proxy_redirects_to_https_and_keeps_its_certificate(&site).unwrap();
    only_allowed_services_reach_the_database(&site).unwrap();
    an_update_fails_no_request(&site).unwrap();
    backups::a_forced_run_stores_a_dump_and_forgets_old_ones(&site).unwrap();
    prometheus_watches_every_node(&site).unwrap();
    backups::the_clock_starts_a_run(&site).unwrap();
    let notes = site.request("notes", "").unwrap();
    assert!(notes.starts_with(NOTE), "{notes}");
    backups::a_dump_that_breaks_off_is_not_stored(&site).unwrap();
    lost_hosts::the_site_outlives_each_host_in_turn(&mut site).unwrap();
    backups::a_restore_brings_the_rows_back(&site, &notes).unwrap();
    backups::a_bad_dump_changes_nothing(&site, &notes).unwrap();
    a_new_password_fails_no_request(&site).unwrap();
}

fn the_proxy_redirects_to_https_and_keeps_its_certificate(site: &Site) -> Result<()> {
    let target = site.shell(&format!("curl -sS -w '%{{redirect_url}}' http://{DOMAIN}/notes"))?;
    ensure!(target == format!("https://{DOMAIN}/notes"), "{target}");
    let certificate = || site.request("version", "-w '%{certs}'");
    let before = certificate()?;
    site.shell("meshctl service update --force mesh-https")?;
    ensure!(before.contains("Pebble") && certificate()? == before, "the certificate has changed: {before}");
    Ok(())
}

fn only_allowed_services_reach_the_database(site: &Site) -> Result<()> {
    site.shell("meshctl exec shop_app.1 nc -w 5 db 5432 -e true")?;
    for (service, port) in [("db", 5432), ("app", 8000)] {
        let attempt = site.shell(&format!("meshctl exec shop_prometheus.1 nc -w 5 {service} {port} -e true"));
        ensure!(attempt.is_err(), "Prometheus reaches {service}");
        site.nodes.until_safe("the rule has denied it", |_| {
            let drops = site.shell(&format!("meshctl flows --drops --service shop_{service}"))?;
            Ok(drops.lines().any(|line| line.starts_with("shop_prometheus") && line.contains("NotAllowed")))
        })?;
    }
    Ok(())
}

/// Writes rows while it runs the commands below a heading.
fn fails_no_request(site: &Site, heading: &str) -> Result<()> {
    let (script, note) = (commands(heading)?, format!("during {heading}"));
    let (outcome, answers) = std::thread::scope(|scope| {
        let running = scope.spawn(|| site.shell(&script));
        let mut answers = Vec::new();
        while !running.is_finished() {
            // The proxy repeats no request that a task has read, so it hides no failure of the application.
            answers.push(site.request("notes", &format!("--data '{note}'")));
            std::thread::sleep(REQUEST_INTERVAL);
        }
        (running.join().unwrap(), answers)
    });
    outcome?;
    let failures: Vec<_> = answers.iter().filter_map(|answer| answer.as_ref().err()).collect();
    ensure!(answers.len() > 20 && failures.is_empty(), "of {} requests failed: {failures:#?}", answers.len());
    ensure!(site.request("notes", "")?.matches(&note).count() == answers.len(), "rows are missing");
    println!("{} requests were answered {note}", answers.len());
    Ok(())
}

fn an_update_fails_no_request(site: &Site) -> Result<()> {
    site.shell(r#"sed -i 's/^VERSION = .*/VERSION = "next"/' app/app.py"#)?;
    fails_no_request(site, "Update")?;
    for _ in 0..20 {
        ensure!(site.request("version", "")? == "next\n", "an old task still answers");
    }
    Ok(())
}

fn a_new_password_fails_no_request(site: &Site) -> Result<()> {
    let old = site.shell("meshctl exec shop_app cat /run/secrets/db_password")?;
    let login = format!("meshctl exec -e PGPASSWORD={} shop_app psql -U shop -c 'table notes'", old.trim());
    site.shell(&login)?;
    fails_no_request(site, "Change the password")?;
    ensure!(site.shell(&login).is_err(), "the old password still works");
    site.shell(&commands("Back up")?).map(drop)
}

fn prometheus_watches_every_node(site: &Site) -> Result<()> {
    let alerts = std::fs::read_to_string(format!("{DOCS}/alerts.yml"))?;
    let names: Vec<_> = alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    site.nodes.until("Prometheus has all nodes, and no alert", |nodes| {
        let series = site.prometheus("query?query=mesh_build_info")?.to_string();
        ensure!(
            nodes.nodes.iter().all(|node| series.contains(&format!("\"instance\":\"{}\"", node.host.name))),
            "{series}"
        );
        let groups = site.prometheus("rules")?;
        let rules = groups["groups"][0]["rules"].as_array().context("no rules")?;
        ensure!(rules.iter().all(|rule| rule["health"] == "ok" && rule["state"] == "inactive"), "{groups:#}");
        Ok(rules.iter().map(|rule| rule["name"].as_str()).eq(names.iter().copied().map(Some)))
    })?;
    let url = format!("http://{}:9090/api/v1/rules", site.nodes.nodes[0].host.ip4);
    ensure!(curl(&site.nodes.bed.clients[0].ns, &url, &[]).is_err(), "Prometheus answers outsiders");
    Ok(())
}
