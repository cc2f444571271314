//! What a node leaves open to the other users of its machine.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;

use harness::Plan;
use harness::nodes::Nodes;
use nix::sys::signal::Signal;

use super::containers::{docker, shell};

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

#[test]
fn state_is_private_whatever_the_umask_and_the_daemon_dumps_no_core() {
    super::docker::require_docker();
    let mut nodes = Nodes::start(&Plan { nodes: 1, clients: 0, ..Plan::default() }, &shell()).unwrap();
    nodes.form(1).unwrap();
    let node = &mut nodes.nodes[0];
    let (swarm, run) = (node.state_dir(), node.socket().parent().unwrap().to_owned());
    assert_eq!(mode(&swarm.join("raft.redb")), 0o600);

    // The daemon starts with no umask, a core limit, a temporary directory that does not exist, and open directories.
    let files = tempfile::tempdir().unwrap();
    let (wrapper, meshd) = (files.path().join("meshd"), harness::program("meshd").unwrap());
    let (folder, meshd) = (files.path().display(), meshd.display());
    let script = format!("#!/bin/sh\ncd {folder}; umask 0; ulimit -c 1000; TMPDIR=/nowhere exec {meshd} \"$@\"\n");
    let written =
        Command::new("sh").args(["-c", "printf %s \"$1\" >\"$0\"; chmod +x \"$0\""]).arg(&wrapper).arg(script).status();
    assert!(written.unwrap().success());
    let private = [swarm.clone(), swarm.with_file_name("containers"), run.join("netns"), run.join("oci")];
    for folder in &private {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o777)).unwrap();
    }
    node.install(Some(wrapper)).unwrap();
    assert_eq!(private.map(|folder| mode(&folder)), [0o700; 4]);
    assert_eq!(mode(&node.socket()), 0o660);
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid().unwrap())).unwrap();
    assert!(status.contains("Umask:\t0022"), "{status}");

    node.docker(&["run", "-d", "-t", "--name", "box", "shell:1", "sh", "-c", "sleep 1000"]).unwrap();
    assert_eq!(node.docker(&["exec", "-t", "box", "sh", "-c", "ulimit -c"]).unwrap().trim(), "1000");
    docker(node, "rm -f box");

    node.signal(Signal::SIGABRT).unwrap();
    let status = node.terminate().unwrap().status;
    assert_eq!((status.signal(), status.core_dumped()), (Some(Signal::SIGABRT as i32), false));
    node.start().unwrap();
}
