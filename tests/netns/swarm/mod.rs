//! The cluster as its user sees it: real nodes, the real docker CLI, real containers, a client outside.

mod access;
mod alerts;
mod api_socket;
mod autoscale;
#[path = "../../cli/clients/browser.rs"]
mod browser;
mod builders;
mod changes;
mod clients;
mod clouds;
mod compose_keys;
mod daily_work;
mod dashboard;
mod deep_trees;
mod default_volumes;
mod deployment;
mod detour;
mod diagnosis;
mod disk;
mod disk_space;
mod dns;
mod docker_engine;
mod docker_paths;
mod doctor;
mod drill;
mod drivers;
mod egress;
mod encrypted;
mod example;
mod failure;
mod fault_injection;
mod fencing;
mod floating;
mod floating_providers;
mod floating_staleness;
mod host_firewall;
mod hostnames;
mod hosts;
mod https;
mod image_volumes;
mod images;
mod import;
mod import_images;
mod instants;
mod intent;
mod listen_addr;
mod membership;
mod memory;
mod meshctl;
mod missing_data;
mod multihoming;
mod notifications;
mod one_off;
mod outage;
mod pages;
mod parity;
mod partial_partition;
mod planned_stops;
mod problems;
mod public_pairs;
mod reboot;
mod recovery;
mod released;
mod renaming;
mod restored_data;
mod schedules;
mod secrets_configs;
mod service;
mod shared_disk;
mod sick_replicas;
mod slots;
mod source_ports;
mod spreading;
mod standalone;
mod standalone_lifecycle;
mod standby;
mod stored_deployment;
mod trust;
mod tunnel_tso;
mod tunnels;
mod tutorial;
mod unmanaged;
mod update;
mod upgrade;
mod verdicts;
mod volume_archives;
mod volume_moves;
mod vpn;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use harness::clients::{Seen, ask};
use harness::image::{Image, ImagePlan};
use harness::nodes::{NodeOptions, Nodes};
use harness::{Plan, Testbed, Transport, image};

/// The image that all tasks are made of; it is in each node's store.
const IMAGE: &str = "whoami:1";
/// Where its program listens.
const TARGET: u16 = 7000;
/// Tables that follow a change of the store are equal within this time on a busy machine.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Requests among which every one of a few tasks is met.
const ENOUGH: usize = 200;

/// Clusters at a time: their nodes tell by time who is alive, and the machine has few cores.
const CLUSTERS: usize = 3;
static TAKEN: Mutex<usize> = Mutex::new(0);
static FREED: Condvar = Condvar::new();

/// One of [`CLUSTERS`], until it is dropped.
struct ClusterPermit;

fn turn() -> ClusterPermit {
    let [permit] = turns();
    permit
}

/// Nobody overtakes a test that waits for several, which would meanwhile hold some of them idle.
fn turns<const N: usize>() -> [ClusterPermit; N] {
    static FIRST_IN_LINE: Mutex<()> = Mutex::new(());
    let _first = FIRST_IN_LINE.lock().unwrap_or_else(PoisonError::into_inner);
    let taken = TAKEN.lock().unwrap_or_else(PoisonError::into_inner);
    let mut taken = FREED.wait_while(taken, |taken| *taken + N > CLUSTERS).unwrap_or_else(PoisonError::into_inner);
    *taken += N;
    std::array::from_fn(|_| ClusterPermit)
}

impl Drop for ClusterPermit {
    fn drop(&mut self) {
        *TAKEN.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        FREED.notify_one();
    }
}

/// `whoami`, with a shell to check it by. Packed once for all tests.
fn image() -> anyhow::Result<Image> {
    static PACKED: Mutex<Option<Image>> = Mutex::new(None);
    let mut packed = PACKED.lock().unwrap_or_else(PoisonError::into_inner);
    if packed.is_none() {
        *packed = Some(image_with(IMAGE, &[])?);
    }
    packed.clone().context("there is no image")
}

/// The same by another name, with one more file: what another image has of it is none of it.
fn image_with(reference: &str, more: &[&str]) -> anyhow::Result<Image> {
    Image::pack(&image_plan(reference, more)?)
}

fn image_plan(reference: &str, more: &[&str]) -> anyhow::Result<ImagePlan> {
    let busybox = std::fs::read("/bin/busybox").context("busybox-static is installed")?;
    let whoami = std::fs::read(image::static_whoami()?)?;
    let file = |name: &str, content: &[u8]| (name.to_owned(), content.to_vec(), 0o755);
    let mut files = vec![file("whoami", &whoami), file("bin/sh", &busybox), file("bin/nc", &busybox)];
    files.extend(more.iter().map(|name| file(name, b"")));
    Ok(ImagePlan {
        reference: reference.to_owned(),
        files,
        entrypoint: vec!["/whoami".to_owned()],
        env: vec!["PATH=/bin".to_owned()],
        exposed_ports: vec!["7000/tcp".to_owned()],
        volumes: Vec::new(),
    })
}

/// So many nodes and one client; they are in no swarm.
#[track_caller]
fn nodes(count: u8) -> Nodes {
    let started = image().and_then(|image| Nodes::start(&plan(count), &image));
    started.unwrap_or_else(|error| panic!("{error:#}"))
}

fn plan(nodes: u8) -> Plan {
    Plan { nodes, clients: 1, ..Plan::default() }
}

/// A swarm of so many nodes, of which so many are managers.
#[track_caller]
fn swarm(count: u8, managers: usize) -> Nodes {
    formed(nodes(count), managers)
}

/// As [`swarm`]; what each node keeps of the swarm lies on a disk of so many MiB.
#[track_caller]
fn swarm_on_small_disks(count: u8, managers: usize, mib: u32) -> Nodes {
    let bed = Testbed::new(&plan(count)).unwrap_or_else(|error| panic!("{error:#}"));
    swarm_on(bed, managers, |_| NodeOptions { disk: Some(mib), ..NodeOptions::default() })
}

#[track_caller]
fn formed(nodes: Nodes, managers: usize) -> Nodes {
    let count = nodes.nodes.len();
    nodes.form(managers).unwrap();
    until_ready(&nodes, count);
    nodes
}

/// A swarm on machines that are there, of which so many are managers.
#[track_caller]
fn swarm_on(bed: Testbed, managers: usize, runs: impl Fn(usize) -> NodeOptions) -> Nodes {
    let started = image().and_then(|image| Nodes::start_on(bed, &image, runs));
    formed(started.unwrap_or_else(|error| panic!("{error:#}")), managers)
}

#[track_caller]
fn until_ready(nodes: &Nodes, count: usize) {
    nodes
        .until("all nodes are ready", |nodes| {
            let status = nodes.docker(0, &["node", "ls", "--format", "{{.Status}}"])?;
            Ok(status.lines().filter(|status| *status == "Ready").count() == count)
        })
        .unwrap();
}

/// In qemu, the programs take minutes to load.
#[track_caller]
fn patiently(nodes: &Nodes, what: &str, so: impl Fn(&Nodes) -> anyhow::Result<bool>) {
    let wait = || nodes.until(what, &so);
    (0..10).fold(wait(), |waited, _| waited.or_else(|_| wait())).unwrap();
}

/// Asks every node from outside until it was answered for by every one of `tasks`; each answer tells the
/// client's own address.
#[track_caller]
fn assert_served(nodes: &Nodes, port: u16, tasks: &BTreeSet<String>) {
    for node in &nodes.nodes {
        assert_served_by(nodes, node.host.ip4.into(), port, tasks);
    }
}

#[track_caller]
fn assert_served_by(nodes: &Nodes, entry: IpAddr, port: u16, tasks: &BTreeSet<String>) {
    let client = &nodes.bed.clients[0];
    let mut met = BTreeSet::new();
    for _ in 0..ENOUGH {
        let Seen { name, peer, .. } = ask(&client.ns, Transport::Tcp, entry, port).unwrap();
        assert_eq!(peer.ip(), IpAddr::from(client.ip4), "{name} was asked at {entry}");
        met.insert(name);
        if met == *tasks {
            return;
        }
    }
    panic!("{entry}:{port} is answered by {met:?}, not by {tasks:?}");
}

/// Requests from outside while something else happens, one after the other, at each of some nodes in turn.
struct Traffic {
    stop: std::sync::Arc<std::sync::atomic::AtomicBool>,
    asking: std::thread::JoinHandle<(usize, Vec<String>)>,
}

impl Traffic {
    fn begin(nodes: &Nodes, entries: &[usize], port: u16) -> Self {
        Self::to(nodes, entries.iter().map(|entry| nodes.nodes[*entry].host.ip4.into()).collect(), port)
    }

    fn to(nodes: &Nodes, entries: Vec<IpAddr>, port: u16) -> Self {
        let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let (client, stopped) = (nodes.bed.clients[0].ns.clone(), std::sync::Arc::clone(&stop));
        let asking = std::thread::spawn(move || {
            let (mut asked, mut lost) = (0, Vec::new());
            for entry in entries.iter().cycle() {
                if stopped.load(std::sync::atomic::Ordering::Relaxed) {
                    break;
                }
                asked += 1;
                if let Err(error) = ask(&client, Transport::Tcp, *entry, port) {
                    lost.push(format!("request {asked} at {entry}: {error:#}"));
                }
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            (asked, lost)
        });
        Self { stop, asking }
    }

    /// Ends it: all must have been answered.
    #[track_caller]
    fn assert_whole(self) {
        self.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        let (asked, lost) = self.asking.join().unwrap();
        assert!(asked > 0 && lost.is_empty(), "of {asked} requests were lost: {lost:#?}");
        println!("{asked} requests were answered meanwhile");
    }
}

/// The identities of the tasks of a service that are wanted, and of all containers' processes.
fn identities(nodes: &Nodes, at: usize, service: &str) -> (Vec<String>, Vec<i32>) {
    let wanted = ["service", "ps", service, "-q", "--no-trunc", "--filter", "desired-state=running"];
    let mut ids: Vec<_> = nodes.docker(at, &wanted).unwrap().lines().map(str::to_owned).collect();
    ids.sort();
    let spaces = nodes.nodes.iter().map(|node| node.spaces().unwrap());
    let mut processes: Vec<_> = spaces.flat_map(|spaces| harness::nodes::inside(&spaces).unwrap()).collect();
    processes.sort_unstable();
    (ids, processes)
}

/// All nodes that run agree soon with each other and with the managers; how long that took.
#[track_caller]
fn agree(nodes: &Nodes, at: usize) -> Duration {
    nodes.agree(at, CONVERGE_TIMEOUT).unwrap_or_else(|error| panic!("{error:#}"))
}

/// What [`names`] are made of: `docker service create` with this has the image name itself after its slot.
const NAMED: [&str; 2] = ["--hostname", "{{.Task.Slot}}"];

/// The names that tasks of the first so many slots answer with.
fn names(slots: u32) -> BTreeSet<String> {
    (1..=slots).map(|slot| slot.to_string()).collect()
}

/// Does every node answer for these tasks, and for no other?
fn is_served(nodes: &Nodes, entries: &[usize], port: u16, tasks: &BTreeSet<String>) -> bool {
    let client = &nodes.bed.clients[0].ns;
    entries.iter().all(|entry| {
        let entry = nodes.nodes[*entry].host.ip4;
        let asked = (0..24).map(|_| ask(client, Transport::Tcp, entry, port).map(|seen| seen.name));
        asked.collect::<Result<BTreeSet<_>, _>>().is_ok_and(|met| met.is_subset(tasks))
    })
}
