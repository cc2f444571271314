//! PostgreSQL and SQLite under writes recover from exports, with each transfer that was acknowledged before.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use harness::disk::FileSystem;
use harness::nodes::{NodeOptions, Nodes};
use harness::{Testbed, postgres};

use super::{formed, plan, turn};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/netns/swarm/instants");
const ACKNOWLEDGED: &str =
    "query=\"select 'transfers=' || max(id) from transfers\"; psql -XAtU postgres -c \"$query\" || exit
    for file in wal journal; do /sqlite3 -cmd '.timeout 60000' /lite/$file.db \"$query\"; done";

/// The transfers of the three databases.
fn counts(output: &str) -> Result<[u64; 3]> {
    let numbers = output.lines().filter_map(|line| line.strip_prefix("transfers=")?.parse().ok());
    Vec::from_iter(numbers).try_into().ok().with_context(|| format!("a database is not sound:\n{output}"))
}

fn start(file_system: FileSystem) -> Result<Nodes> {
    let options = |_| NodeOptions { root_disk: Some(2048), root_file_system: file_system, ..NodeOptions::default() };
    let nodes = formed(Nodes::start_on(Testbed::new(&plan(1))?, &postgres::image()?, options)?, 1);
    let volumes = ["pg", "wal", "lite"].map(|name| format!("src={name},dst=/{name}"));
    let binds =
        [("/usr/lib/postgresql", "/usr/lib/postgresql"), ("/usr/bin/sqlite3", "/sqlite3"), (SCRIPTS, "/scripts")];
    let binds = binds.map(|(source, target)| format!("type=bind,readonly,src={source},dst={target}"));
    let mounts =
        volumes.iter().chain(&binds).map(String::as_str).chain([postgres::LIBRARIES]).flat_map(|it| ["--mount", it]);
    let fixed = "service create -d --no-resolve-image --name db --env PGUSER=postgres --entrypoint sh".split(' ');
    nodes.docker(0, &Vec::from_iter(fixed.chain(mounts).chain([postgres::IMAGE, "/scripts/databases.sh"])))?;
    Ok(nodes)
}

fn acknowledged(nodes: &Nodes) -> Result<[u64; 3]> {
    counts(&nodes.nodes[0].meshctl(&["exec", "--user", "postgres", "db", "sh", "-c", ACKNOWLEDGED])?)
}

/// None if the machine was too busy for the pause, which is a refusal and no instant.
fn recovered(nodes: &Nodes, folder: &Path) -> Result<Option<[u64; 3]>> {
    let archive = folder.join("archive").display().to_string();
    let export =
        nodes.nodes[0].meshctl_command(&["volume", "export", "-o", &archive, "pg", "wal", "lite"])?.attempt()?;
    if export.stderr.contains("within a pause of one second") {
        return Ok(None);
    }
    ensure!(export.status.success() && export.stderr.is_empty(), "{}", export.stderr);
    let check = ["sh", &format!("{SCRIPTS}/check.sh"), &archive, &folder.join("files").display().to_string()];
    counts(&nodes.bed.clients[0].ns.run(check)?.stdout).map(Some)
}

fn databases_recover(file_system: FileSystem, instants: usize) {
    let _turn = turn();
    let nodes = start(file_system).unwrap();
    // In memory, and where the user postgres gets.
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    std::fs::set_permissions(&folder, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let are_written = |nodes: &Nodes| {
        acknowledged(nodes).with_context(|| nodes.docker(0, &["service", "logs", "db"]).unwrap_or_default())
    };
    nodes.until("the databases are written", |nodes| are_written(nodes).map(|_| true)).unwrap();
    let (mut taken, mut refused, mut last) = (0, 0, [0; 3]);
    while taken < instants {
        let before = acknowledged(&nodes).unwrap();
        let Some(found) = recovered(&nodes, folder.path()).unwrap() else {
            refused += 1;
            assert!(refused <= 5 + instants / 4, "{refused} refusals for {taken} instants");
            continue;
        };
        assert!((0..3).all(|at| found[at] >= before[at]), "instant {taken} has {found:?} of {before:?}");
        assert!((0..3).all(|at| found[at] > last[at]), "a client has stopped: {found:?} after {last:?}");
        (taken, last) = (taken + 1, found);
    }
    let log = nodes.nodes[0].log().unwrap();
    let pause = |line: &str| line.split_once("pause_ms=")?.1.parse::<u64>().ok();
    let mut pauses = Vec::from_iter(log.lines().filter_map(pause));
    pauses.sort_unstable();
    assert_eq!(pauses.len(), instants);
    let (median, longest) = (pauses[instants / 2], pauses[instants - 1]);
    println!(
        "{file_system:?}: {taken} instants, {refused} refused; pauses of {median} ms, {longest} ms at most; transfers {last:?}"
    );
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn databases_recover_from_instants_on_each_file_system() {
    [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs].into_iter().for_each(|kind| databases_recover(kind, 3));
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn databases_recover_from_200_instants_on_ext4() {
    databases_recover(FileSystem::Ext4, 200);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn databases_recover_from_200_instants_on_xfs() {
    databases_recover(FileSystem::Xfs, 200);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn databases_recover_from_200_instants_on_btrfs() {
    databases_recover(FileSystem::Btrfs, 200);
}
