//! The example's backups: what a run stores, what it refuses to store, and what a restore brings back.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::site::{Site, commands};

/// restic on the laptop, which has only `restic.env`.
const RESTIC: &str = "set -a; . ./restic.env; restic";
const PSQL: &str = "meshctl exec shop_db.1 psql -U shop -Atq -c";
/// A schedule that starts no run while the test counts snapshots.
const LEAP_DAY: &str = "0 0 29 2 *";

pub(super) fn a_forced_run_stores_a_dump_and_forgets_old_ones(site: &Site) -> Result<()> {
    schedule(site, LEAP_DAY)?;
    for hour in ["10", "14"] {
        store(site, "echo old", &format!("2000-01-01 {hour}:00:00"))?;
    }
    let before = snapshots(site)?;
    let listing = site.shell(&commands("Back up")?)?;
    let after = snapshots(site)?;
    // Of an old day, only the last snapshot stays.
    ensure!(after.len() == before.len() && after[0] == before[1], "{before:?} became {listing}");
    ensure!(after.iter().all(|id| listing.contains(id)), "{listing}");
    Ok(())
}

pub(super) fn the_clock_starts_a_run(site: &Site) -> Result<()> {
    // The restore later needs this row, which no forced run stores.
    site.request("notes", "--data scheduled")?;
    let before = snapshots(site)?;
    schedule(site, "* * * * *")?;
    let has_run = || site.nodes.until("a run stores a snapshot", |_| Ok(snapshots(site)?.len() > before.len()));
    // The next minute may begin only at the end of the first wait.
    has_run().or_else(|_| has_run())?;
    schedule(site, LEAP_DAY)?;
    let state = site.shell("meshctl service ps shop_backup 2>&1")?;
    ensure!(state.contains("last run succeeded"), "{state}");
    Ok(())
}

pub(super) fn a_dump_that_breaks_off_is_not_stored(site: &Site) -> Result<()> {
    // pg_dump has written the notes when it finds that the file of this table is gone.
    site.shell(&format!(
        "file=$({PSQL} \"create table torn (id int); select pg_relation_filepath('torn')\")
        meshctl exec shop_db.1 rm /var/lib/postgresql/data/$file"
    ))?;
    a_run_fails(site, "could not open file")?;
    site.nodes.until("Prometheus has the alert", |_| {
        Ok(site.prometheus("alerts")?.to_string().contains("MeshScheduledJobFails"))
    })?;
    Ok(())
}

pub(super) fn a_restore_brings_the_rows_back(site: &Site, notes: &str) -> Result<()> {
    // As on a new database, where a migration makes tables, but no rows.
    site.shell(&format!("meshctl service scale shop_restore=1; {PSQL} 'truncate notes'"))?;
    a_run_fails(site, "has no rows")?;
    // A later migration is not in the way.
    site.shell(&format!("{PSQL} 'create table tags (note bigint references notes)'"))?;
    site.shell(&format!("SNAPSHOT=latest\n{}", commands("Restore")?))?;
    ensure!(site.request("notes", "")? == notes, "the rows differ");
    let fetched = site.shell("/usr/lib/postgresql/15/bin/pg_restore --data-only --file - shop.dump")?;
    ensure!(fetched.contains("\tscheduled\n"), "the laptop's dump lacks a row: {fetched}");
    site.shell(&commands("Back up")?).map(drop)
}

pub(super) fn a_bad_dump_changes_nothing(site: &Site, notes: &str) -> Result<()> {
    // It breaks off within the rows.
    store(site, "head -c -200 shop.dump", "1999-01-01 12:00:00")?;
    for (snapshot, cause) in [(snapshots(site)?[0].as_str(), "pg_restore: error"), ("00000000", "00000000")] {
        let restored = site.shell(&format!("! meshctl exec shop_restore.1 backup restore {snapshot} 2>&1"))?;
        ensure!(restored.contains(cause), "{restored}");
        ensure!(site.request("notes", "")? == notes, "the rows differ");
    }
    Ok(())
}

fn a_run_fails(site: &Site, cause: &str) -> Result<()> {
    let before = snapshots(site)?;
    ensure!(site.shell("meshctl service update --force shop_backup").is_err(), "the run has succeeded");
    // The command fails once a host with some of the lines is lost.
    let logs = site.shell("meshctl service logs shop_backup 2>&1 || true")?;
    ensure!(logs.contains(cause), "{logs}");
    ensure!(snapshots(site)? == before, "a failed run has changed the snapshots");
    Ok(())
}

/// Changes the job's times, and waits for the end of a run that is under way.
fn schedule(site: &Site, pattern: &str) -> Result<()> {
    site.shell(&format!("meshctl service update --label-add 'mesh.schedule={pattern}' shop_backup"))?;
    let is_idle = || Ok(!site.shell("meshctl service ps shop_backup 2>&1")?.contains("a run began"));
    site.nodes.until("no run is under way", |_| is_idle()).map(drop)
}

/// Stores a command's output as the dump of that time.
fn store(site: &Site, command: &str, time: &str) -> Result<()> {
    let options = format!("--host shop --stdin --stdin-filename shop.dump --time '{time}'");
    site.shell(&format!("{command} | ({RESTIC} backup {options})")).map(drop)
}

/// The IDs of the snapshots, oldest first.
fn snapshots(site: &Site) -> Result<Vec<String>> {
    // A lock would make the pruning of a run fail.
    let mut listed: Vec<Value> = serde_json::from_str(&site.shell(&format!("{RESTIC} snapshots --no-lock --json"))?)?;
    listed.sort_by_key(|snapshot| snapshot["time"].to_string());
    listed.iter().map(|snapshot| Ok(snapshot["short_id"].as_str().context("no ID")?.to_owned())).collect()
}
