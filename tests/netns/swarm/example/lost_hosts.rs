//! The example's site through the death of its manager, and then of the host of its database.

use anyhow::{Result, ensure};
use harness::floating::FLOATING;

use super::site::{Site, commands};

const MANAGER: usize = 0;
const DATABASE: usize = 1;

pub(super) fn the_site_outlives_each_host_in_turn(site: &mut Site) -> Result<()> {
    ensure!(site.nodes.running(MANAGER, "shop_db")?[0].1 == "node2", "the database is on another node");
    site.shell("meshctl service update -d --label-add mesh.volumes.standby=10s shop_db")?;

    power_off(site, MANAGER)?;
    site.nodes.until_safe("the site takes a row", |_| {
        site.request("notes", "--max-time 3 --data without-a-manager").map(|_| true)
    })?;
    let notes = site.request("notes", "")?;
    ensure!(notes.contains("without-a-manager"), "{notes}");
    let nodes = &mut site.nodes;
    nodes.nodes[MANAGER].plug(&nodes.bed)?;
    nodes.nodes[MANAGER].start()?;
    site.nodes.until("the manager's host has a replica", |nodes| {
        Ok(nodes.running(MANAGER, "shop_app")?.iter().any(|(_, node)| node == "node1"))
    })?;
    site.nodes.until("the standby copy has the row", |_| {
        let export = "meshctl volume export $(meshctl volume ls -q | grep standby)";
        site.shell(&format!("{export} | grep -c --text without-a-manager")).map(|_| true)
    })?;

    power_off(site, DATABASE)?;
    site.nodes.until("node2 is down", |nodes| Ok(nodes.ask(MANAGER, "/nodes/node2")?["Status"]["State"] == "down"))?;
    site.request("version", "")?;
    site.shell(&commands("After a lost host")?)?;
    site.nodes.until_safe("the rows are back", |_| Ok(site.request("notes", "")? == notes))?;
    ensure!(site.authority.orders()? == 1, "the certificate was ordered again");
    Ok(())
}

/// The host holds the floating address when it dies.
fn power_off(site: &mut Site, at: usize) -> Result<()> {
    let nodes = &mut site.nodes;
    nodes.until_standby(MANAGER)?;
    nodes.move_address(FLOATING, at)?;
    nodes.nodes[at].power_off(&nodes.bed)
}
