//! Containers and images of a node, as the docker CLI sees them: a real node with the embedded runtime, a service
//! of real containers.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use harness::image::{Image, ImagePlan};
use harness::nodes::{Node, Nodes};
use harness::{Output, Plan, image};
use serde_json::{Value, json};

use super::api::ask;

/// It says who it is on both outputs, and ends when told.
const TALKS: &str = "trap 'exit 0' TERM; echo start >&2; sleep 0.5; for i in 0 1 2; do echo line $i; done; while true; do sleep 0.1; done";

/// An image with busybox as its shell.
pub(super) fn shell() -> Image {
    let busybox = std::fs::read("/bin/busybox").expect("busybox-static is installed");
    let file = |name: &str| (name.to_owned(), busybox.clone(), 0o755);
    Image::pack(&ImagePlan {
        reference: "shell:1".to_owned(),
        files: ["bin/sh", "bin/sleep", "bin/cat", "bin/ln", "bin/tty", "bin/stty"].map(file).to_vec(),
        exposed_ports: vec!["80/tcp".to_owned()],
        volumes: Vec::new(),
        ..ImagePlan::default()
    })
    .unwrap()
}

pub(super) fn attempt(node: &Node, arguments: &[&str]) -> Output {
    node.command(arguments).attempt().unwrap()
}

#[track_caller]
pub(super) fn docker(node: &Node, line: &str) -> String {
    node.docker(&line.split(' ').collect::<Vec<_>>()).unwrap_or_else(|error| panic!("{error:#}"))
}

fn meshctl(node: &Node, arguments: &[&str]) -> Output {
    let meshctl = harness::program("meshctl").unwrap();
    let argv = std::iter::once(meshctl.as_os_str()).chain(arguments.iter().map(AsRef::as_ref));
    let host = format!("unix://{}", node.socket().display());
    node.ns().command(argv).env("DOCKER_HOST", host).attempt().unwrap()
}

#[track_caller]
fn assert_refused(node: &Node, arguments: &[&str], needle: &str) {
    let said = node.refused(arguments).unwrap();
    assert!(said.contains(needle), "docker {}: {said}", arguments.join(" "));
}

/// The id of the one container that runs, when it is none of `before`. Managers hear of an end later than `docker ps`
/// shows it.
#[track_caller]
fn the_one(nodes: &Nodes, before: &[&str]) -> String {
    let mut ids = String::new();
    nodes
        .until("one container runs", |nodes| {
            ids = docker(&nodes.nodes[0], "ps -q --no-trunc --filter label=com.docker.swarm.service.name=chat");
            Ok(ids.lines().count() == 1 && !before.contains(&ids.as_str()))
        })
        .unwrap();
    nodes.until_running(0, "chat", 1).unwrap();
    ids
}

#[test]
fn containers_and_images_of_a_node_are_seen_and_driven_by_docker() {
    super::docker::require_docker();
    let plan = Plan { nodes: 1, clients: 0, ..Plan::default() };
    let nodes = image::whoami("whoami:1").and_then(|image| Nodes::start(&plan, &image));
    let nodes = nodes.unwrap_or_else(|error| panic!("{error:#}"));
    let node = &nodes.nodes[0];
    nodes.form(1).unwrap();
    check_images(node);
    let used = docker(node, "system df --format {{.Type}}|{{.TotalCount}}|{{.Active}}");
    assert!(used.lines().any(|row| row == "Images|2|0"), "{used}");

    let create = [
        "service",
        "create",
        "-d",
        "--no-resolve-image",
        "--restart-delay",
        "0s",
        "--name",
        "chat",
        "--env",
        "PIN=k1tt3n",
    ];
    node.docker(&[&create[..], &["shell:1", "/bin/sh", "-c", TALKS]].concat()).unwrap();
    let id = the_one(&nodes, &[]);
    check_list(node, &id);
    super::schema::check_container(&node.socket(), &id, "shell:1");
    check_copies(node, &id);
    check_logs(&nodes, node, &id);
    check_exec(node, &id);
    check_resize(&nodes, node, &id);
    check_refusals(node, &id);
    check_sysdump(node);
    check_stop(&nodes, node, &id);
    check_health(&nodes, node);
    check_removal(&nodes, node);
    check_attach(&nodes, node);
    check_prune(node);
}

/// The archive for a report of a bug has what the node knows, and no secret.
#[track_caller]
fn check_sysdump(node: &Node) {
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("dump.tar.gz");
    let meshctl = harness::program("meshctl").unwrap();
    let host = format!("unix://{}", node.socket().display());
    let dump = || {
        let argv = [meshctl.as_os_str(), "sysdump".as_ref(), file.as_os_str()];
        node.ns().command(argv).env("DOCKER_HOST", &host).env("MESH_PIN_DIR", &node.pins).attempt().unwrap()
    };
    let said = dump();
    assert!(said.status.success(), "{}", said.stderr);
    let print = ["tar", "--wildcards", "-xzOf", file.to_str().unwrap()];
    let of = |part: &str| node.ns().command([&print[..], &[part]].concat()).run().unwrap().stdout;
    for (part, has) in
        [("services", "\"PIN=…\""), ("doctor", "\"level\""), ("datapath", "\"programs\""), ("links", "eth0")]
    {
        let text = of(&format!("*/{part}.txt"));
        assert!(text.contains(has), "{part}: {text}");
    }
    assert!(!of("*").contains("k1tt3n"), "a secret is in it");
    let again = dump();
    assert!(again.stderr.contains("File exists"), "{}", again.stderr);
}

/// The input of a container, and its terminal: who leaves it leaves it as it is.
#[track_caller]
fn check_attach(nodes: &Nodes, node: &Node) {
    let files = tempfile::tempdir().unwrap();
    let archive = files.path().join("shell.tar");
    shell().write_tar(std::fs::File::create(&archive).unwrap()).unwrap();
    node.docker(&["load", "-i", archive.to_str().unwrap()]).unwrap();
    // Ctrl-P, ctrl-Q; the end of input.
    for (name, tty, leave) in [("terminal", true, &b"\x10\x11"[..]), ("pipe", false, b"")] {
        let line = "printf '$ '; while read line; do echo got $line; stty size; done";
        let container = json!({"Image": "shell:1", "Command": ["sh", "-c", line], "OpenStdin": true, "TTY": tty});
        let made = json!({"Name": name, "TaskTemplate": {"ContainerSpec": container}}).to_string();
        assert_eq!(ask(&node.socket(), "POST", "/services/create", &made).status, 201);
        nodes.until_running(0, name, 1).unwrap();
        let id = docker(node, &format!("ps -q --no-trunc --filter label=com.docker.swarm.service.name={name}"));
        let mut client = hijack(&node.socket(), &format!("/containers/{id}/attach?stream=1&stdin=1&stdout=1"));
        assert_eq!(ask(&node.socket(), "POST", &format!("/containers/{id}/resize?h=44&w=88"), "").status, 200);
        client.write_all(&[b"line\n", leave].concat()).unwrap();
        if leave.is_empty() {
            client.shutdown(std::net::Shutdown::Write).unwrap();
        }
        client.read_to_end(&mut Vec::new()).unwrap();
        let seen = if tty { "got line\r\n44 88" } else { "$ got line\n" };
        nodes.until("it was typed", |_| Ok(attempt(node, &["logs", &id]).stdout.contains(seen))).unwrap();
        assert_eq!(docker(node, &format!("inspect {id} --format {{{{.State.Running}}}}")), "true");
        docker(node, &format!("service rm {name}"));
    }
    nodes.until("no container is left", |_| Ok(node.docker(&["ps", "-aq"])?.is_empty())).unwrap();
}

/// A connection that has become a container's input and output.
#[track_caller]
fn hijack(socket: &Path, path: &str) -> UnixStream {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    let head = "HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n";
    write!(stream, "POST {path} {head}").unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        answer.extend(byte);
    }
    assert!(answer.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&answer));
    stream
}

/// What people type when a disk is full.
#[track_caller]
fn check_prune(node: &Node) {
    assert_eq!(docker(node, "volume create kept"), "kept");
    let said = docker(node, "system prune -af");
    assert!(said.contains("untagged: whoami:1") && said.contains("Total reclaimed space: "), "{said}");
    assert_eq!(docker(node, "images -q"), "");
    assert_eq!(docker(node, "volume ls -q"), "kept");
    assert!(docker(node, "volume prune -f").starts_with("Deleted Volumes:\nkept\n"));
    assert_refused(node, &["volume", "rm", "kept"], "get kept: no such volume");
}

/// An archive comes in, is listed under its name, and by nobody's name if it is none.
#[track_caller]
fn check_images(node: &Node) {
    let files = tempfile::tempdir().unwrap();
    let (archive, garbage) = (files.path().join("shell.tar"), files.path().join("garbage"));
    shell().write_tar(std::fs::File::create(&archive).unwrap()).unwrap();
    std::fs::write(&garbage, [7; 4096]).unwrap();
    let (archive, garbage) = (archive.to_str().unwrap(), garbage.to_str().unwrap());

    assert_eq!(docker(node, &format!("load -i {archive}")), "Loaded image: shell:1");
    let listed = docker(node, "images --format {{.Repository}}:{{.Tag}}");
    assert_eq!(listed, "shell:1\nwhoami:1");
    assert_refused(node, &["load", "-i", garbage], "the archive is not an image");
    assert_eq!(docker(node, "images --format {{.Repository}}:{{.Tag}}"), listed, "nothing stays of what was refused");
    assert_eq!(docker(node, "image inspect shell:1 --format {{.Id}}"), shell().id());
    assert_eq!(docker(node, "images -q --no-trunc shell"), shell().id());
    assert_refused(node, &["image", "inspect", "nosuch"], "No such image: nosuch:latest");
    assert_refused(node, &["rmi", "nosuch"], "No such image: nosuch:latest");
    assert_refused(node, &["pull", "127.0.0.1:1/web:1"], "127.0.0.1:1");

    assert_eq!(docker(node, "tag shell:1 mine/shell:2"), "");
    assert_eq!(docker(node, "image inspect mine/shell:2 --format {{.Id}}"), shell().id());
    assert_refused(node, &["tag", "nosuch", "other"], "No such image: nosuch:latest");
    assert_eq!(docker(node, "rmi mine/shell:2"), "Untagged: mine/shell:2");
    assert_eq!(meshctl(node, &["image", "tag", "shell:1", "shell:again"]).stdout, "");
    assert_eq!(meshctl(node, &["image", "rm", "shell:again"]).stdout, "shell:again\n");

    let listed = meshctl(node, &["image", "ls"]).stdout;
    assert!(listed.contains("REPOSITORY") && listed.contains("shell"), "{listed}");
    assert_eq!(meshctl(node, &["image", "rm", "shell:1"]).stdout, "shell:1\n");
    assert_eq!(docker(node, "images --format {{.Repository}}"), "whoami");
    assert_eq!(meshctl(node, &["image", "load", "-i", archive]).stdout, "Loaded image: shell:1\n");
    let refused = meshctl(node, &["image", "load", "-i", garbage]);
    assert!(refused.stderr.contains("the archive is not an image"), "{refused}");
}

#[track_caller]
fn check_list(node: &Node, id: &str) {
    let row = docker(node, "ps --no-trunc --format {{.ID}}|{{.Image}}|{{.Names}}|{{.State}}|{{.Ports}}|{{.Status}}");
    let cells: Vec<_> = row.split('|').collect();
    assert!(matches!(cells[..], [of, "shell:1", _, "running", "80/tcp", _] if of == id), "{row}");
    let task = docker(node, "service ps chat -q --no-trunc --filter desired-state=running");
    assert_eq!(cells[2], format!("chat.1.{task}"));
    assert!(cells[5].starts_with("Up "), "{row}");
    assert_eq!(docker(node, "ps -q --filter name=nosuch"), "");
    assert_refused(node, &["ps", "--filter", "foo=bar"], "foo");
    let short = &id[..12];
    let format = "{{.State.Running}} {{.Config.Tty}} {{.Name}} {{index .Config.Labels \"com.docker.swarm.task.id\"}}";
    let inspected = node.docker(&["inspect", short, "--format", format]).unwrap();
    assert_eq!(inspected, format!("true false /chat.1.{task} {task}"));
    let top = docker(node, &format!("top {short}"));
    assert!(top.lines().any(|line| line.contains("/bin/sh -c trap")), "{top}");
    let stats = docker(
        node,
        &format!("stats --no-stream --no-trunc --format {{{{.ID}}}}|{{{{.MemUsage}}}}|{{{{.PIDs}}}} {short}"),
    );
    let used: Vec<_> = stats.split('|').collect();
    assert!(used[0] == id && !used[1].starts_with("0B") && used[2] != "0", "{stats}");
}

/// Files go in and come out as they are; links of the container lead nowhere else.
#[track_caller]
fn check_copies(node: &Node, id: &str) {
    let files = tempfile::tempdir().unwrap();
    let path = |name: &str| files.path().join(name);
    let text = |name: &str| path(name).display().to_string();
    std::fs::create_dir(path("in")).unwrap();
    std::fs::write(path("in/one"), "hello").unwrap();
    std::os::unix::fs::symlink("one", path("in/link")).unwrap();
    node.docker(&["cp", &text("in"), &format!("{id}:/copied")]).unwrap();
    assert_eq!(docker(node, &format!("exec {id} cat /copied/link")), "hello");
    node.docker(&["cp", &format!("{id}:/copied/."), &text("out")]).unwrap();
    assert_eq!(std::fs::read_to_string(path("out/one")).unwrap(), "hello");
    assert_eq!(std::fs::read_link(path("out/link")).unwrap(), std::path::Path::new("one"));
    node.docker(&["cp", &format!("{id}:/copied/one"), &text("again")]).unwrap();
    assert_eq!(std::fs::read_to_string(path("again")).unwrap(), "hello");

    // What the node has there, and the container has not.
    let secret = path("secret");
    std::fs::write(&secret, "the node's").unwrap();
    let line = format!("ln -s {} /way; ln -s / /root", files.path().display());
    attempt(node, &["exec", id, "sh", "-c", &line]);
    assert_refused(node, &["cp", &format!("{id}:/way/secret"), "-"], "Could not find the file");
    assert_refused(node, &["cp", &format!("{id}:/root/..{}", secret.display()), "-"], "Could not find the file");
    assert_refused(node, &["cp", &text("secret"), &format!("{id}:/nosuch/file")], "Could not find the file");
}

#[track_caller]
fn check_logs(nodes: &Nodes, node: &Node, id: &str) {
    let logs = |options: &[&str]| attempt(node, &[&["logs"], options, &[id]].concat());
    nodes.until("it has spoken", |_| Ok(logs(&[]).stdout.lines().count() == 3)).unwrap();
    let both = logs(&[]);
    assert_eq!((both.stdout.as_str(), both.stderr.as_str()), ("line 0\nline 1\nline 2\n", "start\n"));
    assert_eq!(logs(&["--tail", "1"]).stdout, "line 2\n");
    let stamped = logs(&["--tail", "1", "-t"]).stdout;
    let (at, line) = stamped.split_once(' ').unwrap();
    assert!(line == "line 2\n" && at.len() == "2026-11-24T04:07:05.100000000Z".len(), "{stamped}");
    let past = logs(&["--until", "2020-01-01T00:00:00Z"]);
    assert_eq!((past.stdout.as_str(), past.stderr.as_str()), ("", ""));
}

#[track_caller]
fn check_exec(node: &Node, id: &str) {
    let code = |output: &Output| output.status.code();
    let ran = attempt(node, &["exec", id, "sh", "-c", "echo out; echo err >&2; exit 3"]);
    assert_eq!((code(&ran), ran.stdout.as_str(), ran.stderr.as_str()), (Some(3), "out\n", "err\n"));
    let fed =
        node.command(&["exec", "-i", "-e", "A=1", id, "sh", "-c", "cat; echo $A"]).input(b"hello\n").run().unwrap();
    assert_eq!(fed.stdout, "hello\n1\n");
    let terminal = attempt(node, &["exec", "-t", id, "tty"]);
    assert!(terminal.stdout.starts_with("/dev/pts/"), "{terminal}");
    let unknown = attempt(node, &["exec", id, "nosuchcmd"]);
    assert!(matches!(code(&unknown), Some(126 | 127)), "{unknown}");
    assert_eq!(attempt(node, &["exec", "-d", id, "sh", "-c", "echo left > /file"]).stdout, "");
    // More than any pipe holds, both ways.
    let much = vec![b'x'; 3 << 20];
    let echoed = node.command(&["exec", "-i", id, "cat"]).input(&much).run().unwrap();
    assert_eq!(echoed.stdout.len(), much.len());
    // One that wants no more of it has ended, and not broken off.
    for _ in 0..10 {
        let some = node.command(&["exec", "-i", id, "sh", "-c", "head -c 3"]).input(&much).run().unwrap();
        assert_eq!(some.stdout, "xxx");
    }
    assert_eq!(attempt(node, &["exec", id, "cat", "/file"]).stdout, "left\n");
}

/// A program sees what size the user's window has become.
#[track_caller]
fn check_resize(nodes: &Nodes, node: &Node, id: &str) {
    let post = |path: &str, body: Value| ask(&node.socket(), "POST", path, &body.to_string());
    let line = "while test \"$(stty size)\" != '44 88'; do sleep 0.05; done; exit 5";
    let wanted = json!({"Tty": true, "AttachStdout": true, "Cmd": ["sh", "-c", line]});
    let made = post(&format!("/containers/{id}/exec"), wanted).json();
    let exec = format!("/exec/{}", made["Id"].as_str().unwrap());
    assert_eq!(post(&format!("{exec}/start"), json!({"Detach": true, "Tty": true})).status, 200);
    assert_eq!(post(&format!("{exec}/resize?h=44&w=88"), json!({})).status, 200);
    let ended = |_: &Nodes| Ok(ask(&node.socket(), "GET", &format!("{exec}/json"), "").json()["ExitCode"] == 5);
    nodes.until("the program has seen it", ended).unwrap();
}

#[track_caller]
fn check_refusals(node: &Node, id: &str) {
    assert_refused(node, &["rm", id], "container is running: stop the container before removing or force remove");
    assert_refused(node, &["rmi", "shell:1"], "is used by container");
    assert_refused(node, &["run", "--privileged", "shell:1", "/bin/sh"], "Privileged");
    assert_refused(node, &["restart", id], "belongs to a service");
    for act in ["stop", "kill", "logs", "rm", "top"] {
        assert_refused(node, &[act, "nosuch"], "No such container: nosuch");
    }
    assert_refused(node, &["exec", "nosuch", "sh"], "No such container: nosuch");
}

/// A container that a user stops has ended well, and its service runs another; so has one that is killed.
#[track_caller]
fn check_stop(nodes: &Nodes, node: &Node, id: &str) {
    let mut waiting = node.command(&["wait", id]).spawn().unwrap();
    assert!(waiting.is_running().unwrap());
    let mut following = node.command(&["logs", "-f", id]).spawn().unwrap();
    following.wait_line("start", std::time::Duration::from_secs(10)).unwrap();
    assert_eq!(docker(node, &format!("stop {id}")), id);
    assert_eq!(waiting.wait(std::time::Duration::from_secs(10)).unwrap().stdout, "0\n");
    let followed = following.wait(std::time::Duration::from_secs(10)).unwrap();
    assert_eq!(followed.stdout, "line 0\nline 1\nline 2\n");
    let second = the_one(nodes, &[id]);
    let ended = docker(node, "ps -a --no-trunc --filter status=exited --format {{.ID}}|{{.Status}}");
    assert!(ended.starts_with(&format!("{id}|Exited (0) ")), "{ended}");
    // What has stopped is stopped.
    assert_eq!(docker(node, &format!("stop {id}")), id);
    assert_eq!(docker(node, &format!("kill {second}")), second);
    the_one(nodes, &[id, &second]);
    let code = docker(node, &format!("inspect {second} --format {{{{.State.ExitCode}}}}"));
    assert_eq!(code, "137");
    assert_refused(node, &["kill", &second], "is not running");
    assert_eq!(docker(node, &format!("rm {second}")), second);
    assert_refused(node, &["logs", &second], "No such container");
}

/// The last five health checks show why a container is unhealthy.
#[track_caller]
fn check_health(nodes: &Nodes, node: &Node) {
    let health = ["--health-cmd", "echo why; exit 3", "--health-interval", "100ms", "--health-retries", "1000"];
    let create = ["service", "create", "-d", "--no-resolve-image", "--name", "ill"];
    node.docker(&[&create[..], &health, &["shell:1", "/bin/sh", "-c", TALKS]].concat()).unwrap();
    let mut health = Value::Null;
    let told_six = |_: &Nodes| {
        let id = docker(node, "ps -q --no-trunc --filter name=^ill");
        if id.is_empty() {
            return Ok(false);
        }
        super::schema::check_container(&node.socket(), &id, "shell:1");
        health = serde_json::from_str(&node.docker(&["inspect", &id, "--format", "{{json .State.Health}}"])?)?;
        Ok(health["FailingStreak"].as_u64() > Some(5))
    };
    nodes.until("it was looked at six times", told_six).unwrap();
    let log = health["Log"].as_array().unwrap();
    assert!(health["Status"] == "starting" && log.len() == 5, "{health}");
    assert!(log.iter().all(|probe| probe["ExitCode"] == 3 && probe["Output"] == "why\n"), "{health}");
    assert!(log.is_sorted_by_key(|probe| probe["Start"].as_str()) && log[0]["End"].as_str() < log[1]["Start"].as_str());
    docker(node, "service rm ill");
}

#[track_caller]
fn check_removal(nodes: &Nodes, node: &Node) {
    docker(node, "service rm chat");
    nodes.until("no container is left", |_| Ok(node.docker(&["ps", "-aq"])?.is_empty())).unwrap();
    let removed = docker(node, "rmi shell:1");
    assert!(removed.contains("Untagged: shell:1") && removed.contains("Deleted: sha256:"), "{removed}");
    assert_eq!(docker(node, "images --format {{.Repository}}"), "whoami");
}
