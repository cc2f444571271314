//! Disk faults. A manager with a full disk pauses until there is space, while the rest continues. A file torn by a
//! power loss costs only its contents and stops no daemon from starting.

use std::path::Path;
use std::time::{Duration, Instant};

use harness::load_generator::Load;
use harness::nodes::Nodes;

use super::{IMAGE, TARGET, agree, identities, is_served, names, swarm_on_small_disks, turn};

const PORT: u16 = 8080;
/// Of a config, in bytes: Docker allows 500 KB.
const CONFIG: usize = 400_000;
/// So many configs fill any small disk.
const ENOUGH: usize = 200;

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_leader_whose_disk_is_full_steps_down_says_so_and_comes_back() {
    let _turn = turn();
    let nodes = swarm_on_small_disks(3, 3, 48);
    let publish = format!("{PORT}:{TARGET}");
    let fixed = ["service", "create", "-d", "-q", "--name", "web", "--replicas", "3", "-p", &publish];
    nodes.docker(0, &[&fixed[..], &super::NAMED, &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "web", 3).unwrap();
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &[0, 1, 2], PORT, &names(3)))).unwrap();

    let full = nodes.leader(0).unwrap();
    let other = usize::from(full == 0);
    let ballast = nodes.nodes[full].state_dir().join("ballast");
    // Whatever is left is taken: the end of the device is the end of the file.
    let filled = std::fs::write(&ballast, vec![0; 64 << 20]);
    assert!(filled.is_err(), "the disk is larger than the test believes");

    let entries: Vec<_> = nodes.nodes.iter().map(|node| node.host.ip4).collect();
    let load = Load::start(&nodes.bed.clients[0].ns, &entries, PORT, 1).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let content = folder.path().join("config");
    std::fs::write(&content, vec![b'x'; CONFIG]).unwrap();
    let file = content.display().to_string();
    let create = |at: usize, number: usize| {
        nodes.nodes[at].command(&["config", "create", &format!("c{number}"), &file]).attempt().unwrap()
    };
    let refused = (0..ENOUGH).map(|number| create(full, number)).find(|created| !created.status.success());
    let refused = refused.expect("the full manager takes everything");
    println!("the full manager says: {}", refused.stderr.trim());
    nodes.until("it says why", |_| Ok(create(full, ENOUGH).stderr.contains("No space left on device"))).unwrap();
    let begun = Instant::now();
    nodes
        .until("another leads", |nodes| {
            Ok(nodes.docker(other, &["node", "update", "--label-add", "seen=1", "node1"]).is_ok())
        })
        .unwrap();
    println!("a change is taken elsewhere {:?} later", begun.elapsed());
    // The new leader records itself in writes of its own.
    nodes.until("another is listed as the leader", |nodes| Ok(nodes.leader(other)? != full)).unwrap();
    assert!(nodes.docker(full, &["service", "ls", "-q"]).unwrap().len() > 1, "it is still read from");
    // It takes no part, so that no other may go.
    let third = nodes.nodes[3 - full - other].host.name.clone();
    let said = nodes.nodes[other].refused(&["node", "demote", &third]).unwrap();
    assert!(said.contains("quorum") && said.contains(&nodes.nodes[full].host.ip4.to_string()), "{said}");

    std::fs::remove_file(&ballast).unwrap();
    nodes.docker(other, &["config", "create", "after", &file]).unwrap();
    nodes
        .until("it follows again", |nodes| {
            let names = nodes.docker(full, &["config", "ls", "--format", "{{.Name}}"])?;
            // What it was asked for while nobody led may have happened all the same.
            let is_there = |name: &str| names.lines().any(|it| it == name);
            Ok(is_there("after")
                && (is_there("by-it") || nodes.docker(full, &["config", "create", "by-it", &file]).is_ok()))
        })
        .unwrap();
    agree(&nodes, full);
    std::thread::sleep(Duration::from_secs(1));
    let loaded = load.end();
    println!("{} requests were answered meanwhile", loaded.asked);
    loaded.check(200).unwrap();
}

#[track_caller]
fn info(nodes: &Nodes, format: &str) -> String {
    nodes.docker(0, &["info", "--format", format]).unwrap()
}

/// Ends the daemon, does something to what it keeps, and starts it: it comes whatever that was.
#[track_caller]
fn meanwhile(nodes: &mut Nodes, act: impl FnOnce(&Path)) {
    nodes.nodes[0].terminate().unwrap();
    act(&nodes.nodes[0].state_dir());
    nodes.nodes[0].start().unwrap();
}

#[test]
fn a_daemon_starts_over_torn_files_and_on_a_full_disk() {
    let _turn = turn();
    let mut nodes = swarm_on_small_disks(1, 1, 24);
    nodes.docker(0, &["service", "create", "-d", "-q", "--name", "web", IMAGE]).unwrap();
    nodes.until_running(0, "web", 1).unwrap();
    let before = identities(&nodes, 0, "web");
    let images = nodes.nodes[0].images_dir().join("images.json");
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").display().to_string();
    nodes.nodes[0].meshctl(&["swarm", "backup", &backup]).unwrap();

    // What is known elsewhere comes back.
    meanwhile(&mut nodes, |folder| {
        std::fs::write(folder.join("node.json"), "").unwrap();
        std::fs::write(&images, "{").unwrap();
    });
    nodes.until("it leads again", |nodes| Ok(nodes.leader(0).is_ok())).unwrap();
    nodes.docker(0, &["node", "update", "--label-add", "seen=1", "node1"]).unwrap();
    assert_eq!(identities(&nodes, 0, "web"), before, "tasks were touched");

    // A full disk: it ends, starts, says so, and goes on by itself.
    let ballast = |folder: &Path| assert!(std::fs::write(folder.join("ballast"), vec![0; 64 << 20]).is_err());
    ballast(&nodes.nodes[0].state_dir());
    let write = |nodes: &Nodes| nodes.nodes[0].command(&["node", "update", "--label-add", "x=1", "node1"]).attempt();
    let _refused = write(&nodes).unwrap();
    meanwhile(&mut nodes, |_| {});
    assert!(info(&nodes, "{{.Warnings}}").contains("has 0 MiB free"), "{}", info(&nodes, "{{.Warnings}}"));
    let seen = nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap();
    assert!(seen.stdout.contains("has 0 MiB free"), "{seen}");
    std::fs::remove_file(nodes.nodes[0].state_dir().join("ballast")).unwrap();
    nodes.until("it leads again", |nodes| Ok(write(nodes)?.status.success())).unwrap();
    assert_eq!(identities(&nodes, 0, "web"), before, "tasks were touched");

    // A log that cannot be read: nothing is begun anew by itself. A backup takes its place.
    meanwhile(&mut nodes, |folder| std::fs::write(folder.join("raft.redb"), "").unwrap());
    assert_eq!(info(&nodes, "{{.Swarm.LocalNodeState}}"), "error");
    assert!(info(&nodes, "{{.Swarm.Error}}").ends_with("join again"), "{}", info(&nodes, "{{.Swarm.Error}}"));
    assert!(nodes.nodes[0].refused(&["swarm", "leave"]).unwrap().contains("raft.redb is damaged: it is empty"));
    nodes.docker(0, &["image", "prune", "-f"]).unwrap();
    let address = nodes.nodes[0].host.ip4.to_string();
    let wrong = nodes.nodes[0].meshctl_command(&["swarm", "restore", "/dev/null", "--advertise-addr", &address]);
    assert!(!wrong.unwrap().attempt().unwrap().status.success());
    assert_eq!(info(&nodes, "{{.Swarm.LocalNodeState}}"), "error");
    nodes.nodes[0].meshctl(&["swarm", "restore", &backup, "--advertise-addr", &address]).unwrap();
    nodes.until_running(0, "web", 1).unwrap();

    // Credentials: only what is not the swarm's is left.
    meanwhile(&mut nodes, |folder| std::fs::write(folder.join("node.pem"), "").unwrap());
    assert!(info(&nodes, "{{.Swarm.Error}}").contains("node.pem is damaged"));
    let container = nodes.docker(0, &["ps", "-q"]).unwrap();
    nodes.docker(0, &["rm", "-f", &container]).unwrap();
    nodes.docker(0, &["swarm", "leave", "--force"]).unwrap();
    assert_eq!(info(&nodes, "{{.Swarm.LocalNodeState}}"), "inactive");
    let left = std::fs::read_dir(nodes.nodes[0].state_dir()).unwrap().map(|file| file.unwrap().file_name());
    assert_eq!(left.collect::<Vec<_>>(), ["intent.settled"]);
    nodes.docker(0, &["swarm", "init", "--advertise-addr", &address]).unwrap();
}
