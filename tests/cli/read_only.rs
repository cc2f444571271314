//! The read-only socket and the audit log of a real daemon.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use harness::nodes::{NodeOptions, Nodes};
use harness::{Plan, Testbed};

use super::api::ask;
use super::containers::{docker, shell};

#[test]
fn a_container_that_mounts_the_directory_reads_through_a_restart_and_its_attempts_are_logged() {
    super::docker::require_docker();
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("read-only/docker.sock");
    let arguments = vec![format!("--read-only-socket={}", socket.display()), "--read-only-group=daemon".to_owned()];
    let bed = Testbed::new(&Plan { nodes: 1, clients: 0, ..Plan::default() }).unwrap();
    let options = |_| NodeOptions { arguments: arguments.clone(), ..NodeOptions::default() };
    let mut nodes = Nodes::start_on(bed, &shell(), options).unwrap();
    nodes.form(1).unwrap();
    let (file, group) = (socket.metadata().unwrap(), nix::unistd::Group::from_name("daemon").unwrap().unwrap());
    assert_eq!((file.mode() & 0o777, file.gid()), (0o660, group.gid.as_raw()));

    let mount = format!("{}/read-only:/api:ro", folder.path().display());
    docker(&nodes.nodes[0], &format!("run -d --name reader -v {mount} shell:1 sleep 600"));
    let pid = docker(&nodes.nodes[0], "inspect --format {{.State.Pid}} reader");
    let inside = format!("/proc/{pid}/root/api/docker.sock");
    let status = |method, path| ask(Path::new(&inside), method, path, "").status;
    assert_eq!(status("GET", "/containers/reader/json"), 200);
    nodes.nodes[0].terminate().unwrap();
    nodes.nodes[0].start().unwrap();
    assert_eq!((status("GET", "/containers/reader/json"), status("POST", "/containers/reader/kill")), (200, 403));

    let has_line = |arguments: &[&str], words: &[&str]| {
        let listed = nodes.nodes[0].meshctl(arguments).unwrap();
        assert!(listed.lines().any(|line| words.iter().all(|word| line.contains(word))), "{listed}");
    };
    has_line(&["audit"], &["root (pid ", "container.create", "reader", " ok ", "image=shell:1"]);
    has_line(&["audit", "--refused"], &["read-only-socket", "container.kill", "reader", "refused"]);
}
