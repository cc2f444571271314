//! Standby copies of a service with two volumes. The first node manages, and the service begins on the second.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::Testbed;
use harness::disk::FileSystem;
use harness::nodes::{NodeOptions, Nodes};
use nix::sys::signal::Signal;

use super::volume_archives::{freezer, run, shell};
use super::{CONVERGE_TIMEOUT, IMAGE, notifications, plan, swarm_on, turn};

/// Writes each number first to `one/first`, then all over `one/middle`, and last to `two/last`, and syncs each. `still` never changes.
const WRITER: &str = r#"put() { yes "$(printf %015d $n)" | head -c $2 | dd of=$1 bs=1M conv=notrunc,fsync 2>/dev/null; }
    test -e /one/still || head -c 30000000 /dev/urandom >/one/still
    n=$(expr "$(cat /one/first || echo 1)" + 0)
    while :; do put /one/first 16; put /one/middle $BYTES; put /two/last 16; n=$((n + 1)); done"#;

fn start(file_system: FileSystem, bytes: u32) -> Nodes {
    let options = |at| NodeOptions {
        root_disk: Some(400),
        root_file_system: file_system,
        own_clock: at == 0,
        ..NodeOptions::default()
    };
    let nodes = swarm_on(Testbed::new(&plan(3)).unwrap(), 1, options);
    run(&nodes, "for node in node1 node3; do meshctl node update --availability pause $node; done");
    let line = format!(
        "service create -q --no-resolve-image --name db --entrypoint sh --limit-cpu 0.15 --stop-signal KILL --restart-delay 0s -e BYTES={bytes} \
         --mount src=one,dst=/one --mount src=two,dst=/two -l mesh.volumes.standby=10s"
    );
    nodes.nodes[0].meshctl(&Vec::from_iter(line.split(' ').chain([IMAGE, "-c", WRITER]))).unwrap();
    nodes.until("it has written", |nodes| Ok(volumes(nodes, 1).join("two/_data/last").exists())).unwrap();
    until_said(&nodes, "meshctl doctor", "db.1 has no standby copy: no other node");
    run(&nodes, "meshctl node update --availability active node3");
    until_copy_on(&nodes, &["node3"]);
    nodes
}

fn volumes(nodes: &Nodes, at: usize) -> PathBuf {
    nodes.nodes[at].root().join("containers/volumes")
}

#[track_caller]
fn until_said(nodes: &Nodes, script: &str, words: &str) {
    let says = |nodes: &Nodes| {
        let output = shell(nodes, script).attempt()?;
        let text = output.stdout + &output.stderr;
        ensure!(text.contains(words), "{text}");
        Ok(true)
    };
    nodes.until(&format!("{script} says {words}"), says).unwrap();
}

/// The name of each standby volume that a node has, after that of the node.
fn copies(nodes: &Nodes) -> Result<Vec<(String, String)>> {
    let listed = shell(nodes, "meshctl volume ls").run()?.stdout;
    let row = |line: &str| {
        line.split_whitespace()
            .next()
            .zip(line.split_whitespace().nth(1))
            .map(|(name, node)| (node.into(), name.into()))
    };
    Ok(listed.lines().filter(|line| line.contains(".standby-")).filter_map(row).collect())
}

/// Waits until these nodes have one, and no other.
#[track_caller]
fn until_copy_on(nodes: &Nodes, expected: &[&str]) {
    let is_there = |nodes: &Nodes| {
        let (copies, state) = (copies(nodes)?, shell(nodes, "meshctl service ps db").run()?.stderr);
        let is_recorded = expected.iter().all(|node| state.contains(&format!("standby copy on {node}")));
        ensure!(is_recorded && copies.iter().map(|(node, _)| node).eq(expected), "{copies:?}: {state}");
        Ok(true)
    };
    nodes.until(&format!("the standby is on {expected:?}"), is_there).unwrap();
}

/// The number in the standby copy. It panics unless that is an instant.
fn instant(nodes: &Nodes) -> Result<u64> {
    let (node, name) = copies(nodes)?.pop().context("there is no standby")?;
    let script = format!(
        "meshctl volume export --node {node} -o copy.tar {name}; tar -xOf copy.tar one/first one/middle two/last | uniq"
    );
    let numbers = Vec::from_iter(shell(nodes, &script).run()?.stdout.lines().map(|line| line.parse::<u64>().unwrap()));
    let (first, last) = (numbers[0], numbers[numbers.len() - 1]);
    assert!(
        first.wrapping_sub(last) <= 1 && BTreeSet::from_iter(&numbers) == BTreeSet::from([&first, &last]),
        "no instant: {numbers:?}"
    );
    Ok(first)
}

/// Waits for an instant with at least this number, and returns its own.
#[track_caller]
fn until_instant(nodes: &Nodes, least: u64) -> u64 {
    let mut found = 0;
    let is_reached = |nodes: &Nodes| {
        found = instant(nodes)?;
        Ok(found >= least)
    };
    nodes.until(&format!("the standby has {least}"), is_reached).unwrap();
    found
}

fn number_on(nodes: &Nodes, at: usize) -> u64 {
    std::fs::read_to_string(volumes(nodes, at).join("one/_data/first")).unwrap().trim().parse().unwrap()
}

fn boot(nodes: &mut Nodes, at: usize) {
    nodes.nodes[at].plug(&nodes.bed).unwrap();
    nodes.nodes[at].start().unwrap();
}

/// Cuts the power of a node, and recovers on another by the command that the task names.
fn fail_over(nodes: &mut Nodes, from: usize, to: usize) {
    let copied = until_instant(nodes, number_on(nodes, from));
    let still = std::fs::read(volumes(nodes, from).join("one/_data/still")).unwrap();
    let choice = format!("meshctl volume choose db.1 --node node{}", to + 1);
    assert!(shell(nodes, &choice).run().is_err(), "a standby is promoted beside its running service");
    nodes.nodes[from].power_off_with_disk(&nodes.bed).unwrap();
    until_said(nodes, "meshctl service ps --no-trunc db", &format!("`{choice}`"));
    until_said(nodes, "meshctl doctor", &format!("`{choice}` starts db.1 from its standby copy, which is"));
    assert_eq!(nodes.running(0, "db").unwrap(), [], "mesh has promoted by itself");
    until_said(
        nodes,
        "meshctl volume choose db.1 --node node1",
        "node node1 has no files of db.1: start from its standby",
    );
    let said = run(nodes, &choice).stderr;
    assert!(said.contains("starts from its standby copy") && !said.contains("WARNING"), "{said}");
    assert_eq!(nodes.until_running(0, "db", 1).unwrap()[0].1, format!("node{}", to + 1));
    assert!(
        number_on(nodes, to) >= copied && std::fs::read(volumes(nodes, to).join("one/_data/still")).unwrap() == still
    );
    // The task on the lost node has last said that it runs.
    run(nodes, "meshctl exec db.1 sh -c true");
    boot(nodes, from);
    until_copy_on(nodes, &[&format!("node{}", from + 1)]);
}

fn sent_bytes(nodes: &Nodes, at: usize) -> u64 {
    let links = nodes.nodes[at].ns().run(["ip", "-s", "-j", "link", "show", "eth0"]).unwrap().stdout;
    serde_json::from_str::<serde_json::Value>(&links).unwrap()[0]["stats64"]["tx"]["bytes"].as_u64().unwrap()
}

#[test]
fn a_service_outlives_each_host_in_turn_and_its_standby_follows_drains_and_moves() {
    let _turn = turn();
    let mut nodes = start(FileSystem::Xfs, 160_000);
    let before = sent_bytes(&nodes, 1);
    until_instant(&nodes, number_on(&nodes, 1));
    assert!(sent_bytes(&nodes, 1) - before < 3_000_000, "more than the changes have travelled");
    nodes.docker(2, &["volume", "prune", "--force"]).unwrap();
    until_said(&nodes, "meshctl volume ls", "standby, ");
    let name = copies(&nodes).unwrap().remove(0).1;
    until_said(&nodes, &format!("meshctl volume rm --node node3 {name}"), "in use by service db");
    until_said(&nodes, &format!("meshctl volume import --replace {name} </dev/null"), "is a standby copy");
    let refused = nodes.nodes[2].refused(&["run", "--rm", "-v", &format!("{name}:/copy"), IMAGE]).unwrap();
    assert!(refused.contains("is a standby copy"), "{refused}");

    fail_over(&mut nodes, 1, 2);
    let former = number_on(&nodes, 1);
    until_said(&nodes, "meshctl volume ls --node node2", "outdated");
    fail_over(&mut nodes, 2, 1);
    let kept =
        run(&nodes, "meshctl volume export --node node2 $(meshctl volume ls -q | grep one.replaced) | tar -xO first")
            .stdout;
    assert_eq!(kept.trim().parse(), Ok(former));

    run(&nodes, "meshctl volume rm --node node3 one two");
    run(&nodes, "meshctl node update --availability active node1; meshctl node drain node3");
    until_copy_on(&nodes, &["node1"]);
    run(&nodes, "meshctl volume move one --to node1");
    until_copy_on(&nodes, &["node2"]);
    until_instant(&nodes, number_on(&nodes, 0));
    run(&nodes, "meshctl service update -d --label-rm mesh.volumes.standby db");
    until_copy_on(&nodes, &[]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_standby_on_a_full_disk_stays_whole_and_is_reported() {
    let _turn = turn();
    let nodes = start(FileSystem::Ext4, 160_000);
    let (receiver, before) = (notifications::subscribed(&nodes), until_instant(&nodes, 1));
    let full = || {
        until_said(&nodes, "meshctl service ps db", "node node3: ");
        nodes.nodes[0].set_clock(100)?;
        until_said(&nodes, "meshctl doctor", "mend that: the next round follows");
        until_said(&nodes, "meshctl volume ls", "old, late");
        until_said(
            &nodes,
            "curl -s --unix-socket ${DOCKER_HOST#unix://} http://mesh/metrics",
            "mesh_standby_late{replica=\"db.1\"} 1",
        );
        receiver.expect(&nodes, &["the standby copy of db.1 is late", "node3 is full"]);
        Ok(until_instant(&nodes, before))
    };
    let last = harness::disk::while_full(&nodes.nodes[2].root(), full).unwrap();
    until_instant(&nodes, last + 1);
    receiver.expect(&nodes, &["db.1 is no longer late", "node3 has room again"]);

    // A task whose files vanish does not begin afresh, which would replace the standby.
    let last = until_instant(&nodes, last + 1);
    let processes = freezer(&nodes).unwrap().0.with_file_name("cgroup.procs").display().to_string();
    let stop = format!("for try in 1 2 3; do kill -STOP $(cat {processes}) || true; done");
    run(&nodes, &format!("{stop}; rm {0}/one/_data/* {0}/two/_data/*", volumes(&nodes, 1).display()));
    until_said(&nodes, "meshctl service ps db", "were found empty");
    run(&nodes, &format!("kill -KILL $(cat {processes}) || true"));
    until_said(&nodes, "meshctl service ps --no-trunc db", "is empty");

    // Nor does a file that comes later, as one that a program writes when it stops.
    std::fs::write(volumes(&nodes, 1).join("one/_data/late"), "").unwrap();
    run(&nodes, "meshctl service update --force -d db; sleep 15");
    assert!(instant(&nodes).unwrap() >= last);
    run(&nodes, "meshctl service scale db=0");
    run(&nodes, "meshctl volume choose db --node node3; meshctl service scale -d db=1");
    assert_eq!(nodes.until_running(0, "db", 1).unwrap()[0].1, "node3");
    assert!(number_on(&nodes, 2) >= last);
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// The target writes a pass to its round.
    Passing,
    Paused,
    /// The target applies a round that it has committed.
    Applying,
}

fn until_phase(nodes: &Nodes, phase: Phase) {
    let ((state, frozen), target) = (freezer(nodes).unwrap(), volumes(nodes, 2));
    let round = target.join(copies(nodes).unwrap().remove(0).1).join("mesh-round");
    let entries = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_reached = || match phase {
        Phase::Passing => entries(target.join(".scratch")).flat_map(entries).next().is_some(),
        Phase::Paused => std::fs::read_to_string(&state).unwrap() == frozen,
        Phase::Applying => round.exists(),
    };
    let begun = Instant::now();
    while !is_reached() {
        assert!(begun.elapsed() < CONVERGE_TIMEOUT, "no round has got to {phase:?}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn two_missed_pauses_give_large_files_baselines_and_the_standby_goes_on() {
    let _turn = turn();
    let nodes = start(FileSystem::Btrfs, 160_000);
    let still = volumes(&nodes, 1).join("one/_data/still");
    let write = |offset| File::options().write(true).open(&still).unwrap().write_all_at(b"written", offset).unwrap();
    let has_baselines = || {
        let mut folders = std::fs::read_dir(volumes(&nodes, 1).join(".scratch")).unwrap().flatten();
        folders.any(|folder| folder.path().join("baselines-0").exists())
    };
    for attempt in 0.. {
        assert!(attempt < 12, "the daemon has never been stopped within two pauses in a row");
        until_phase(&nodes, Phase::Paused);
        if has_baselines() {
            break;
        }
        nodes.nodes[1].signal(Signal::SIGSTOP).unwrap();
        std::thread::sleep(Duration::from_millis(1200));
        write(attempt << 20);
        nodes.nodes[1].signal(Signal::SIGCONT).unwrap();
    }
    for offset in [10 << 20, 20 << 20] {
        write(offset);
        until_instant(&nodes, number_on(&nodes, 1) + 1);
        let name = copies(&nodes).unwrap().remove(0).1;
        run(
            &nodes,
            &format!("cmp {} {}", still.display(), volumes(&nodes, 2).join(name).join("_data/one/still").display()),
        );
    }
}

/// Each cut is a node and a phase.
fn survives(cuts: &[(usize, Phase)]) {
    let _turn = turn();
    let mut nodes = start(FileSystem::Ext4, 8_000_000);
    for (at, phase) in cuts.iter().copied() {
        let before = until_instant(&nodes, number_on(&nodes, 1));
        until_phase(&nodes, phase);
        // The rest of a power cut takes longer than a phase.
        nodes.nodes[at].signal(Signal::SIGSTOP).unwrap();
        nodes.nodes[at].power_off_with_disk(&nodes.bed).unwrap();
        // No later round may hide what this one has left.
        if at != 1 {
            nodes.nodes[1].unplug(&nodes.bed).unwrap();
            boot(&mut nodes, at);
        }
        println!(
            "node{} in {phase:?}: the standby has gone from {before} to {}",
            at + 1,
            until_instant(&nodes, before)
        );
        if at == 1 {
            boot(&mut nodes, at)
        } else {
            nodes.nodes[1].plug(&nodes.bed).unwrap()
        }
        super::until_ready(&nodes, 3);
        nodes.until_running(0, "db", 1).unwrap();
    }
    until_instant(&nodes, number_on(&nodes, 1) + 1);
}

#[test]
fn a_standby_is_whole_after_a_power_cut_of_each_party() {
    survives(&[(2, Phase::Applying), (0, Phase::Passing), (1, Phase::Paused)]);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn a_standby_is_whole_after_a_power_cut_of_each_party_in_each_phase() {
    survives(&Vec::from_iter(
        [Phase::Passing, Phase::Paused, Phase::Applying].into_iter().flat_map(|phase| [0, 1, 2].map(|at| (at, phase))),
    ));
}
