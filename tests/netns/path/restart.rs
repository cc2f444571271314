//! Daemon restarts lose no packets, and an invalid desired state changes nothing.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use harness::clients::{Ping, PingResult, ping};
use harness::meshd::{Cluster, Meshd, State, TaskSpec, put_task};
use harness::{Netns, Plan, servers};
use mesh_daemon::datapath::attach::AttachOptions;
use mesh_daemon::datapath::desired::Group;
use mesh_daemon::datapath::maps::Maps;
use mesh_daemon::datapath::reconcile::Datapath;
use mesh_daemon::datapath::{Desired, Pins, toml_file};

use super::clients::LongConnection;
use super::{addresses, assert_no_drops, assert_pings, cluster, drops};

/// Echo requests of one ping of the flood.
const ROUND: u32 = 1000;
/// How many of them are under way at once: as many as a queue of the kernel holds many times over.
const UNDER_WAY: u32 = 32;
/// Packets of each family that must have been on their way while the daemons came and went.
const MIN_PACKETS: u32 = 50_000;

fn two_tasks() -> State {
    State { tasks: vec![TaskSpec::new("one", 0, 2), TaskSpec::new("two", 1, 3)], ..State::default() }
}

/// Floods of pings, at least so many and until `done`: what was sent, and what came back.
fn flood(from: &Netns, to: IpAddr, least: u32, done: &AtomicBool) -> (u32, u32) {
    let (mut sent, mut received) = (0, 0);
    while !done.load(Ordering::SeqCst) || sent < least {
        let pinged = ping(from, to, &Ping { count: ROUND, flood: Some(UNDER_WAY), ..Ping::default() }).unwrap();
        (sent, received) = (sent + pinged.sent, received + pinged.received);
    }
    (sent, received)
}

/// Runs `meanwhile` under a flood in both families, of at least so many packets in each, and loses nothing.
#[track_caller]
pub(super) fn without_loss(cluster: &mut Cluster, least: u32, meanwhile: impl FnOnce(&mut Cluster)) {
    let from = cluster.tasks[0].ns.clone();
    let targets = cluster.state.tasks[1].addresses();
    let done = AtomicBool::new(false);
    let floods = std::thread::scope(|scope| {
        let floods = targets.map(|to| {
            scope.spawn({
                let (from, done) = (&from, &done);
                move || flood(from, to, least, done)
            })
        });
        // Whatever happens, the floods must end.
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| meanwhile(cluster)));
        done.store(true, Ordering::SeqCst);
        if let Err(panic) = result {
            std::panic::resume_unwind(panic);
        }
        floods.map(|flood| flood.join().unwrap())
    });
    let dropped: Vec<_> = cluster.meshd.iter().map(drops).collect();
    for (sent, received) in floods {
        assert!(sent >= least, "only {sent} packets");
        assert_eq!(sent - received, 0, "of {sent} packets; nodes dropped {dropped:?}");
    }
}

/// The programs on the interfaces of a node, by their ids.
fn programs(cluster: &Cluster, node: usize) -> Vec<u64> {
    let links = harness::meshd::files_below(&cluster.meshd[node].pins.join("links"));
    links
        .iter()
        .map(|pin| {
            let shown =
                cluster.bed.wire.run(["bpftool", "-j", "link", "show", "pinned", &pin.to_string_lossy()]).unwrap();
            let link: serde_json::Value = serde_json::from_str(&shown.stdout).unwrap();
            link["prog_id"].as_u64().unwrap()
        })
        .collect()
}

#[track_caller]
fn check_restart(arguments: &[&str], pinned_links: usize) {
    let mut cluster = cluster(&Plan::default(), two_tasks(), arguments);
    // The first pass after the start still changes the maps.
    cluster.apply(cluster.state.clone()).unwrap();
    let before = programs(&cluster, 0);
    assert_eq!(before.len(), pinned_links);
    let mut changes = Vec::new();
    without_loss(&mut cluster, MIN_PACKETS, |cluster| {
        for meshd in &mut cluster.meshd {
            changes.push(meshd.log().unwrap().matches("updating maps").count());
            meshd.kill().unwrap();
            meshd.start().unwrap();
            let output = meshd.terminate().unwrap();
            assert!(output.status.success(), "{output}");
            assert!(output.stderr.contains("stopping; the packet path stays in place"), "{output}");
            meshd.start().unwrap();
        }
    });
    let after = programs(&cluster, 0);
    assert_eq!(after.len(), pinned_links);
    assert!(after.iter().all(|id| !before.contains(id)), "{after:?} replace {before:?}");
    // An adopted state is the desired one: nothing was left to change.
    for (meshd, before) in cluster.meshd.iter().zip(changes) {
        let log = meshd.log().unwrap();
        assert_eq!(log.matches("updating maps").count(), before, "{log}");
    }
    assert_no_drops(&cluster);
}

#[test]
fn no_packet_is_lost_while_the_daemon_dies_returns_and_ends() {
    check_restart(&[], 11);
}

#[test]
fn the_maps_follow_a_change_that_arrives_while_the_verifier_runs() {
    let mut cluster = cluster(&Plan::default(), two_tasks(), &[]);
    cluster.meshd[0].kill().unwrap();
    let meshd = &cluster.meshd[0];
    let (pins, desired) = (Pins::new(&meshd.pins), toml_file::read(&meshd.file).unwrap());
    let first_task = Group { endpoints: desired.endpoints().take(1).cloned().collect(), ..Group::default() };
    let mut newer = Some(Desired { groups: first_task.alone(), ..desired.clone() });
    let (before, mut seen) = (programs(&cluster, 0), Vec::new());
    let next = async || {
        seen.push((Maps::open(&pins).unwrap().tables().unwrap().endpoints.len(), programs(&cluster, 0) == before));
        match newer.take() {
            Some(newer) => newer,
            None => std::future::pending().await,
        }
    };
    let start = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(Datapath::start(pins.clone(), AttachOptions::default(), || 0, &desired, next)).map(drop)
    };
    meshd.ns.enter(start).unwrap().unwrap();
    assert_eq!(seen, [(2, true), (1, true)], "endpoints, and whether the former programs still run");
}

/// The folders of maps of a node, by ABI version.
fn versions(meshd: &Meshd) -> Vec<String> {
    let entries = std::fs::read_dir(&meshd.pins).unwrap().map(|entry| entry.unwrap().file_name());
    entries.map(|name| name.into_string().unwrap()).filter(|name| name.starts_with('v')).collect()
}

/// What the daemon before left is of another version: its maps lie where this one does not look.
#[test]
fn no_packet_is_lost_when_another_version_takes_over() {
    let mut cluster = cluster(&Plan::default(), two_tasks(), &[]);
    let before = programs(&cluster, 0);
    without_loss(&mut cluster, MIN_PACKETS, |cluster| {
        for meshd in &mut cluster.meshd {
            let ours = versions(meshd);
            meshd.kill().unwrap();
            std::fs::rename(meshd.pins.join(&ours[0]), meshd.pins.join("v1")).unwrap();
            meshd.start().unwrap();
            assert_eq!(versions(meshd), ours, "the old version's maps are gone");
        }
    });
    let after = programs(&cluster, 0);
    assert!(after.len() == before.len() && after.iter().all(|id| !before.contains(id)), "{after:?} replace {before:?}");
    assert_no_drops(&cluster);
}

/// The maps of the other node stand in for those that such a version has left.
#[test]
fn a_version_that_was_stopped_while_it_took_over_replaces_no_map() {
    let mut cluster = cluster(&Plan::default(), two_tasks(), &[]);
    let many = Ping { count: 300, ..Ping::default() };
    assert_pings(&cluster.bed.clients[0].ns, cluster.bed.nodes[0].ip4.into(), &many);
    let [own, other] = &mut cluster.meshd[..] else { panic!("two nodes") };
    let (ours, counted) = (versions(own), own.counter("UnderlayPassed").unwrap());
    assert!(other.counter("UnderlayPassed").unwrap() < counted / 2);
    own.kill().unwrap();
    other.kill().unwrap();
    std::fs::rename(other.pins.join(&ours[0]), own.pins.join("v1")).unwrap();
    own.start().unwrap();
    assert!(own.counter("UnderlayPassed").unwrap() >= counted);
    assert_eq!(versions(own), ours);
}

const PORT: u16 = 8080;

fn published_tasks() -> State {
    let web =
        format!("[[services]]\nname = \"web\"\nnetwork = \"net\"\nports = [{{ published = {PORT}, target = 7000 }}]\n");
    let tasks = vec![TaskSpec::new("one", 0, 2).of("web"), TaskSpec::new("two", 1, 3).of("web")];
    State { services: web, tasks, ..State::default() }
}

#[test]
fn connections_that_open_while_another_version_takes_over_stay_up() {
    /// Each is asked once for each later one.
    const OPEN_AT_ONCE: usize = 8;
    let mut cluster = cluster(&Plan::default(), published_tasks(), &[]);
    let serve = |name: &str| servers::whoami(&cluster.task(name).unwrap().ns, name, 7000).unwrap();
    let _servers = [serve("one"), serve("two")];
    let (client, entry) = (cluster.bed.clients[0].ns.clone(), cluster.bed.nodes[0].ip4.into());
    // With a firewall, both versions send probes.
    cluster.bed.nodes[0].ns.run("nft add table inet firewall".split(' ')).unwrap();
    std::thread::scope(|scope| {
        let upgrade = scope.spawn(|| {
            for meshd in &mut cluster.meshd {
                meshd.kill().unwrap();
                std::fs::rename(meshd.pins.join(&versions(meshd)[0]), meshd.pins.join("v1")).unwrap();
                meshd.start().unwrap();
            }
        });
        let mut open = Vec::new();
        while !upgrade.is_finished() {
            open.insert(0, LongConnection::open(&client, entry, PORT));
            open.truncate(OPEN_AT_ONCE);
            open.iter_mut().for_each(|long| assert_eq!(long.ask().unwrap().name, long.name));
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert_eq!(open.len(), OPEN_AT_ONCE);
    });
    assert_no_drops(&cluster);
}

/// Also where its maps may have other layouts.
#[test]
fn connections_and_counts_outlive_another_version() {
    let mut cluster = cluster(&Plan::default(), published_tasks(), &[]);
    let serve = |name: &str| servers::whoami(&cluster.task(name).unwrap().ns, name, 7000).unwrap();
    let _servers = [serve("one"), serve("two")];
    let (client, entries) = (cluster.bed.clients[0].ns.clone(), cluster.bed.nodes.iter().flat_map(addresses));
    let mut long: Vec<_> =
        entries.flat_map(|entry| [entry; 4]).map(|entry| LongConnection::open(&client, entry, PORT)).collect();
    let packets =
        |meshd: &Meshd| -> u64 { meshd.dump("STATS").unwrap().iter().filter_map(|row| row["packets"].as_u64()).sum() };
    for at in 0..cluster.meshd.len() {
        let meshd = &mut cluster.meshd[at];
        let counted = packets(meshd);
        assert!(counted > 0);
        meshd.kill().unwrap();
        let maps = versions(meshd);
        std::fs::rename(meshd.pins.join(&maps[0]), meshd.pins.join("v1")).unwrap();
        meshd.start().unwrap();
        assert!(packets(meshd) >= counted);
        for long in &mut long {
            assert_eq!(long.ask().unwrap().name, long.name);
        }
    }
    assert_no_drops(&cluster);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn a_packet_path_on_clsact_is_adopted_by_the_next_daemon() {
    // On clsact only XDP has a link that can be pinned.
    check_restart(&["--tc", "clsact"], 1);
}

#[test]
fn without_a_daemon_the_packet_path_stays() {
    let mut cluster = cluster(&Plan::default(), two_tasks(), &[]);
    for meshd in &mut cluster.meshd {
        meshd.kill().unwrap();
    }
    for address in cluster.state.tasks[1].addresses() {
        assert_pings(&cluster.tasks[0].ns, address, &Ping { count: 50, ..Ping::default() });
    }
    assert_no_drops(&cluster);
}

#[test]
fn a_broken_file_changes_nothing_until_it_is_right_again() {
    let mut cluster = cluster(&Plan::default(), two_tasks(), &[]);
    let [_, there] = cluster.state.tasks[1].addresses();
    let from = cluster.tasks[0].ns.clone();
    let right = cluster.state.file(&cluster.bed.nodes, 0);
    let before: Vec<_> =
        ["NODES", "ENDPOINTS", "LINKS", "NETWORKS"].map(|map| cluster.meshd[0].dump(map).unwrap()).into();

    let broken = right.replace("vni = 77", "vni = 16777216");
    let line = 1 + broken.lines().position(|line| line.starts_with("vni")).unwrap();
    cluster.meshd[0].write(&broken).unwrap();
    let said = cluster.meshd[0].wait_line("keeping the previous state").unwrap();
    assert!(said.contains(&format!(", line {line}: networks[0].vni: 16777216 is not in 1..16777215")), "{said}");
    assert_pings(&from, there, &Ping::default());

    cluster.meshd[0].write("this is no TOML").unwrap();
    let file = cluster.meshd[0].file.clone();
    cluster.meshd[0].wait_line("line 1").unwrap();
    std::fs::remove_file(&file).unwrap();
    cluster.meshd[0].wait_line("No such file").unwrap();
    assert_pings(&from, there, &Ping::default());
    let now: Vec<_> = ["NODES", "ENDPOINTS", "LINKS", "NETWORKS"].map(|map| cluster.meshd[0].dump(map).unwrap()).into();
    assert_eq!(now, before);

    // Right again, and another: the task there is gone.
    let mut state = cluster.state.clone();
    state.tasks.pop();
    let text = state.file(&cluster.bed.nodes, 0);
    cluster.meshd[0].apply(&text).unwrap();
    let lost: PingResult = ping(&from, there, &Ping { count: 3, wait_ms: 100, ..Ping::default() }).unwrap();
    assert_eq!(lost.received, 0, "{}", lost.said);
    cluster.meshd[0].apply(&right).unwrap();
    // The task may have learnt in the meantime that nobody has the address.
    from.run(["ip", "neigh", "flush", "dev", "eth0"]).unwrap();
    assert_pings(&from, there, &Ping::default());
}

/// A task's link that comes later than the daemon is taken up when it comes.
#[test]
fn a_link_that_is_missing_is_waited_for() {
    let mut state = two_tasks();
    let late = TaskSpec::new("late", 0, 4);
    let mut cluster = cluster(&Plan::default(), state.clone(), &[]);
    state.tasks.push(late.clone());
    cluster.apply(state.clone()).unwrap();
    cluster.meshd[0].wait_line("interface v-late of a task in network net does not exist").unwrap();
    let task = put_task(&cluster.bed.nodes[0], &late, 1450).unwrap();
    let knows = |meshd: &Meshd| {
        Ok(meshd.dump("LINKS")?.len() == 2 && harness::meshd::files_below(&meshd.pins.join("links")).len() == 13)
    };
    cluster.meshd[0].wait_until("take up the late link", knows).unwrap();
    for address in cluster.state.tasks[1].addresses() {
        assert_pings(&task.ns, address, &Ping::default());
    }
    // And one that goes is let go.
    task.remove().unwrap();
    let forgot = |meshd: &harness::meshd::Meshd| Ok(meshd.dump("LINKS")?.len() == 1);
    cluster.meshd[0].wait_until("forget the link", forgot).unwrap();
}
