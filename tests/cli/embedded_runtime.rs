//! Details in which the embedded runtime must match Docker: signals, copies, exec streams, isolation and refusals.

use harness::Plan;
use harness::nodes::{Node, Nodes};
use serde_json::{Value, json};

use super::api::ask;
use super::containers::{attempt, docker, shell};

/// Reports signal 35 and exits at signals 37 and 38.
const TRAPS: &str = "trap 'echo got 35' 35; trap 'exit 7' 37; trap 'echo got 38; exit 8' 38; echo ready; while true; do sleep 0.1; done";

#[track_caller]
fn assert_refused(node: &Node, line: &str, expected: &str) {
    let message = node.refused(&line.split(' ').collect::<Vec<_>>()).unwrap();
    assert!(message.contains(expected), "docker {line}: {message}");
}

#[test]
fn signals_copies_execs_and_refusals_match_docker() {
    super::docker::require_docker();
    let nodes = Nodes::start(&Plan { nodes: 1, clients: 0, ..Plan::default() }, &shell()).unwrap();
    let node = &nodes.nodes[0];
    nodes.form(1).unwrap();
    let files = tempfile::tempdir().unwrap();
    let dir = files.path().display().to_string();
    let read = |name: &str| std::fs::read_to_string(files.path().join(name)).unwrap();
    std::fs::create_dir(files.path().join("bound")).unwrap();
    std::fs::write(files.path().join("file"), "hello").unwrap();
    let mounts = format!("-v data:/data -v {dir}/bound:/data/bound -v {dir}/bound:/ro:ro -v {dir}/file:/new/file");
    let create = format!("create --name box --stop-signal SIGRTMIN+3 {mounts} shell:1 sh -c");
    node.docker(&create.split(' ').chain([TRAPS]).collect::<Vec<_>>()).unwrap();

    docker(node, &format!("cp {dir}/file box:/data/in"));
    docker(node, &format!("cp {dir}/file box:/data/bound/in"));
    assert_eq!(read("bound/in"), "hello");
    assert_refused(node, &format!("cp {dir}/file box:/ro/other"), "Read-only file system");
    docker(node, "start box");
    assert_eq!(docker(node, "exec box cat /data/in"), "hello");

    check_exec_framing(node);
    check_truncated_archive(node);
    check_isolation(node);
    check_refusals(node, &dir);
    check_signals(&nodes, node);

    // As after a reboot.
    let root = node.mounts().unwrap().into_iter().find(|path| path.ends_with("rootfs")).unwrap();
    nix::mount::umount2(&root, nix::mount::MntFlags::MNT_DETACH).unwrap();
    docker(node, &format!("cp box:/bin/sh {dir}/sh"));
    docker(node, &format!("cp box:/data {dir}/out"));
    docker(node, &format!("cp box:/new/file {dir}/out/file"));
    assert_eq!(["out/in", "out/bound/in", "out/file"].map(read), ["hello"; 3]);
    docker(node, "rm box");
    assert_eq!(read("bound/in"), "hello");
}

fn check_signals(nodes: &Nodes, node: &Node) {
    let until_logged = |line: &str| nodes.until(line, |_| Ok(docker(node, "logs box").contains(line))).unwrap();
    until_logged("ready");
    docker(node, "kill -s rtmin+1 box");
    until_logged("got 35");
    for line in [
        "kill -s NOSUCH box",
        "create --stop-signal NOSUCH shell:1 sh",
        "service create -d --no-resolve-image --stop-signal NOSUCH shell:1 sh",
    ] {
        assert_refused(node, line, "invalid signal: NOSUCH");
    }
    docker(node, "stop box");
    assert_eq!(docker(node, "wait box"), "7");
    let until_ready = |runs| {
        nodes.until("its traps are set", |_| Ok(docker(node, "logs box").matches("ready").count() == runs)).unwrap()
    };
    docker(node, "start box");
    until_ready(2);
    // The CLI sends this parameter only with a newer API version than that of the harness.
    let post = |request: &str| ask(&node.socket(), "POST", &format!("/containers/box/{request}"), "").status;
    assert_eq!(post("stop?signal=NOSUCH"), 400);
    assert_eq!(post("restart?signal=38"), 204);
    until_logged("got 38");
    until_ready(3);
    check_device_as_group_file(node);
    assert_eq!(post("stop?signal=SIGRTMIN%2B4"), 204);
    assert_eq!(docker(node, "wait box"), "8");
}

/// Creates and starts an exec; returns the body of the response.
fn exec(node: &Node, create: &Value, start: &Value) -> String {
    let created = ask(&node.socket(), "POST", "/containers/box/exec", &create.to_string()).json();
    ask(&node.socket(), "POST", &format!("/exec/{}/start", created["Id"].as_str().unwrap()), &start.to_string()).body
}

fn check_exec_framing(node: &Node) {
    for (created, started) in [(true, false), (true, true), (false, true), (false, false)] {
        let create = json!({"Tty": created, "AttachStdout": true, "Cmd": ["sh", "-c", "printf hi"]});
        let body = exec(node, &create, &json!({"Tty": started}));
        let chunk = if started { "\r\nhi\r\n" } else { "\r\n\x01\0\0\0\0\0\0\x02hi\r\n" };
        assert!(body.contains(chunk), "created with Tty {created}, started with {started}: {body:?}");
    }
}

fn check_isolation(node: &Node) {
    assert!(docker(node, "info -f {{.SecurityOptions}}").contains("name=seccomp,profile=builtin"));
    let status = docker(node, "exec -u 1000:1001 box cat /proc/self/status");
    assert!(status.lines().any(|line| line.trim_end() == "Groups:\t1001"), "{status}");
    let unknown = attempt(node, &["exec", "-u", "ghost", "box", "true"]);
    assert!(unknown.status.code() == Some(126) && unknown.stdout.contains("ghost"), "{unknown}");
    assert_eq!(docker(node, "exec box cat /proc/interrupts"), "");
    // Major 60 is reserved for local use and has no driver: without the device cgroup the error would be ENXIO.
    let script = "mknod /null c 1 3 && echo >/null && mknod /other c 60 0 && echo made && cat /other";
    let devices = attempt(node, &["exec", "box", "sh", "-c", script]);
    assert!(devices.stdout == "made\n" && devices.stderr.contains("Operation not permitted"), "{devices}");
}

/// The daemon reads /etc/group for an exec, and would fail with ENXIO if it opened the device. No process starts after this.
fn check_device_as_group_file(node: &Node) {
    node.docker(&["exec", "box", "sh", "-c", "mknod /etc/group c 60 0"]).unwrap();
    let body = exec(node, &json!({"User": "0:nosuch", "Cmd": ["sh"]}), &json!({}));
    assert!(body.contains("the image has no group"), "{body}");
}

/// An archive has paths longer than `PATH_MAX`. A file that cannot be read makes it fail after its first entries.
fn check_truncated_archive(node: &Node) {
    let half = vec!["d".repeat(250); 10].join("/");
    let script = format!("mkdir -p /deep/{half} /more/{half} && mv /more /deep/{half}");
    node.docker(&["exec", "box", "sh", "-c", &script]).unwrap();
    assert!(docker(node, "cp box:/deep -").contains(&format!("deep/{half}/more/{half}/")));
    assert_refused(node, "cp box:/sys/devices/virtual/net/lo -", "the kernel generates");
    // The whole tree has files of the kernel that cannot be read, such as the `duplex` of a loopback interface.
    assert_refused(node, "cp box:/ -", "EOF");
}

fn check_refusals(node: &Node, dir: &str) {
    std::fs::write(format!("{dir}/Dockerfile"), "FROM shell:1\n").unwrap();
    for line in [
        "create --privileged shell:1 sh",
        "create --device /dev/null shell:1 sh",
        "create --security-opt apparmor=mine shell:1 sh",
        "exec --privileged box sh",
        "commit box",
        "diff box",
        "volume create -d other v",
        &format!("import {dir}/file"),
        &format!("build {dir}"),
    ] {
        assert_refused(node, line, "--runtime docker");
    }
}
