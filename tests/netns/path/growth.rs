//! Maps start small, and grow under traffic.

use std::sync::atomic::{AtomicBool, Ordering};

use harness::meshd::{Cluster, Meshd, State, TaskSpec, files_below};
use harness::{Plan, servers};
use mesh_common::limits;

use super::clients::{LongConnection, failed_requests};
use super::restart::without_loss;
use super::{addresses, assert_no_drops, cluster};

const PORT: u16 = 8080;

/// The service "web" has so many ports, and "big" a table of so many slots.
fn state(version: u64, ports: u16, slots: u32) -> State {
    let ports = String::from_iter((PORT..PORT + ports).map(|port| format!("{{ published = {port}, target = 7000 }},")));
    let services = format!(
        "[[services]]\nname = \"big\"\nnetwork = \"net\"\nvips = [\"10.0.9.100\"]\nslots = {slots}\n\
         [[services]]\nname = \"web\"\nnetwork = \"net\"\nports = [{ports}]\n"
    );
    let tasks = [TaskSpec::new("one", 0, 2).of("big"), TaskSpec::new("two", 1, 3).of("web")];
    State { version, services, tasks: tasks.into(), ..State::default() }
}

fn capacity(meshd: &Meshd, name: &str) -> u32 {
    let pin = mesh_daemon::datapath::Pins::new(&meshd.pins).map(name);
    aya::maps::MapData::from_pin(pin).unwrap().info().unwrap().max_entries()
}

/// Runs `change` under pings between the tasks, and under new and open connections to a published port.
fn check_growth(arguments: &[&str], change: impl FnOnce(&mut Cluster)) {
    let mut cluster = cluster(&Plan::default(), state(1, 1, 64), arguments);
    let _server = servers::whoami(&cluster.tasks[1].ns, "two", 7000).unwrap();
    let (client, entries) = (cluster.bed.clients[0].ns.clone(), addresses(&cluster.bed.nodes[0]));
    let before = ["SERVICES", "SLOTS"].map(|name| capacity(&cluster.meshd[0], name));
    assert_eq!(before, [limits::SERVICES / 64, limits::SLOTS / 64]);
    let mut open = entries.map(|entry| LongConnection::open(&client, entry, PORT));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Bounded, in case the change panics.
            for _ in (0..20_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                assert_eq!(entries.map(|entry| failed_requests(&client, entry, PORT, 1)).concat(), [""; 0]);
                open.iter_mut().for_each(|long| drop(long.ask().unwrap()));
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        });
        without_loss(&mut cluster, 1000, change);
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(entries.map(|entry| failed_requests(&client, entry, PORT + 999, 1)).concat(), [""; 0]);
    for meshd in &cluster.meshd {
        assert!(capacity(meshd, "SERVICES") > before[0] && capacity(meshd, "SLOTS") > before[1]);
        assert!(files_below(&meshd.pins).iter().all(|pin| !pin.to_string_lossy().contains("staged")));
    }
    assert_no_drops(&cluster);
}

fn twice(cluster: &mut Cluster) {
    for (version, ports, slots) in [(2, 1000, 64), (3, 1000, 65_536)] {
        cluster.write(state(version, ports, slots)).unwrap();
        cluster.wait_for_version(version).unwrap();
    }
}

#[test]
fn no_packet_is_lost_while_maps_grow() {
    check_growth(&[], twice);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn nor_on_clsact() {
    check_growth(&["--tc", "clsact"], twice);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn nor_if_the_daemon_dies_meanwhile_and_the_next_one_goes_on() {
    check_growth(&[], |cluster| {
        cluster.write(state(2, 1000, 65_536)).unwrap();
        for meshd in &mut cluster.meshd {
            meshd.wait_line("enlarging maps").unwrap();
            meshd.kill().unwrap();
            meshd.start().unwrap();
        }
        cluster.wait_for_version(2).unwrap();
    });
}

#[test]
fn a_first_state_gets_maps_that_hold_it_and_conntrack_keeps_its_size_until_the_pins_go() {
    let mut cluster = cluster(&Plan { nodes: 2, ..Plan::default() }, state(1, 1000, 64), &["--conntrack-max=1000000"]);
    let _server = servers::whoami(&cluster.tasks[1].ns, "two", 7000).unwrap();
    let (client, entry) = (&cluster.bed.clients[0].ns, cluster.bed.nodes[0].ip4.into());
    let mut open = Vec::from_iter((0..16).map(|_| LongConnection::open(client, entry, PORT + 999)));
    let meshd = &mut cluster.meshd[1];
    assert!(!meshd.log().unwrap().contains("enlarging maps"));
    assert_eq!(capacity(meshd, "FLOWS") * 7, 1_835_008);
    meshd.terminate().unwrap();
    meshd.arguments = vec!["--conntrack-max=1".to_owned()];
    meshd.start().unwrap();
    assert!(meshd.log().unwrap().contains("conntrack keeps its size until the host reboots"));
    open.iter_mut().for_each(|long| drop(long.ask().unwrap()));
    meshd.terminate().unwrap();
    meshd.remove().unwrap();
    meshd.start().unwrap();
    assert_eq!(capacity(meshd, "FLOWS"), limits::FLOW_SETS);
}
