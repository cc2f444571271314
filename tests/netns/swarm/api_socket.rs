//! Containers that mount the API socket, as Traefik does.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use harness::Testbed;
use harness::nodes::{NodeOptions, Nodes};

use super::{IMAGE, plan, swarm_on, turn};

/// Starts a service on one node, and returns the root directory of its container.
fn start(nodes: &Nodes, node: usize, name: &str, mounts: &[String]) -> PathBuf {
    let constraint = format!("node.hostname==node{}", node + 1);
    let mut line = vec!["service", "create", "-dq", "--no-resolve-image", "--name", name, "--constraint", &constraint];
    line.extend(mounts.iter().flat_map(|mount| ["--mount", mount]));
    nodes.docker(0, &[&line[..], &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, name, 1).unwrap();
    let id = nodes.docker(node, &["ps", "-qf", &format!("name={name}")]).unwrap();
    format!("/proc/{}/root", nodes.docker(node, &["inspect", "-f", "{{.State.Pid}}", &id]).unwrap()).into()
}

fn bind(source: &Path, rest: &str) -> String {
    format!("type=bind,src={},dst={rest}", source.display())
}

fn is_mesh(socket: &Path) -> bool {
    let Ok(mut stream) = UnixStream::connect(socket) else { return false };
    let mut answer = String::new();
    let asked = stream.write_all(b"GET /_ping HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    asked.and_then(|()| stream.read_to_string(&mut answer)).is_ok() && answer.contains("mesh/")
}

fn doctor(nodes: &Nodes) -> Vec<String> {
    let said = nodes.nodes[0].meshctl_command(&["doctor", "--quiet"]).unwrap().attempt().unwrap().stdout;
    said.lines().filter(|line| line.contains("api socket")).map(str::to_owned).collect()
}

#[test]
fn a_mounted_socket_outlives_the_daemon() {
    let _turn = turn();
    let bed = Testbed::new(&plan(1)).unwrap_or_else(|error| panic!("{error:#}"));
    let read_only = bed.folder("readers").unwrap().join("api.sock");
    let arguments = vec!["--read-only-socket".to_owned(), read_only.display().to_string()];
    let mut nodes = swarm_on(bed, 1, |_| NodeOptions { arguments: arguments.clone(), ..NodeOptions::default() });
    let mounts = [bind(&nodes.nodes[0].socket(), "/run/full.sock"), bind(&read_only, "/read only.sock,ro")];
    let root = start(&nodes, 0, "proxy", &mounts);
    let (full, reader) = (root.join("run/full.sock"), root.join("read only.sock"));
    for end in [|nodes: &mut Nodes| nodes.nodes[0].terminate().map(drop), |nodes: &mut Nodes| nodes.nodes[0].kill()] {
        end(&mut nodes).unwrap();
        assert!(!is_mesh(&full));
        nodes.nodes[0].start().unwrap();
        nodes.until("both sockets answer in the container", |_| Ok(is_mesh(&full) && is_mesh(&reader))).unwrap();
    }
    let changed = std::fs::set_permissions(&reader, std::fs::Permissions::from_mode(0o666));
    assert_eq!(changed.unwrap_err().kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    let identity = |socket: &Path| std::os::unix::fs::MetadataExt::ino(&socket.metadata().unwrap());
    assert_eq!(identity(&reader), identity(&read_only), "a reader must not get the full socket");

    std::fs::remove_file(&read_only).unwrap();
    let _other = UnixListener::bind(&read_only).unwrap();
    let found = doctor(&nodes);
    assert!(matches!(&found[..], [it] if it.contains("proxy.1.") && it.contains("at /read only.sock")), "{found:?}");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn beside_docker_a_container_gets_the_chosen_socket() {
    let _turn = turn();
    let bed = Testbed::new(&plan(2)).unwrap_or_else(|error| panic!("{error:#}"));
    // The daemons see a /var of their own, with a socket that stands for Docker's.
    let var = bed.folder("var").unwrap();
    for folder in ["run", "tmp"] {
        std::fs::create_dir(var.join(folder)).unwrap();
    }
    drop(UnixListener::bind(var.join("run/docker.sock")).unwrap());
    let (meshd, real) = (var.join("meshd"), harness::program("meshd").unwrap());
    let mounts = format!("mount --rbind /var/tmp {0}/tmp && mount --rbind {0} /var", var.display());
    let inner = format!("{mounts} && exec {} \"$@\"", real.display());
    let script = format!("#!/bin/sh\nexec unshare --mount --propagation slave sh -c '{inner}' sh \"$@\"\n");
    std::fs::write(&meshd, script).unwrap();
    std::fs::set_permissions(&meshd, std::fs::Permissions::from_mode(0o755)).unwrap();
    let nodes = swarm_on(bed, 1, |node| NodeOptions {
        meshd: Some(meshd.clone()),
        arguments: (node == 1).then(|| "--mounted-socket=mesh".to_owned()).into_iter().collect(),
        ..NodeOptions::default()
    });
    let mounts = [bind(Path::new("/var/run/docker.sock"), "/api.sock")];
    assert!(!is_mesh(&start(&nodes, 0, "unaware", &mounts).join("api.sock")));
    assert!(is_mesh(&start(&nodes, 1, "aware", &mounts).join("api.sock")));
    let found = doctor(&nodes);
    assert!(matches!(&found[..], [it] if it.contains("unaware.1.") && it.contains("Docker's socket")), "{found:?}");
    // The testbed finds containers by mounts, and does not see those of these daemons.
    nodes.docker(0, &["service", "rm", "unaware", "aware"]).unwrap();
    for node in [0, 1] {
        nodes.until("no container is left", |nodes| Ok(nodes.docker(node, &["ps", "-aq"])?.is_empty())).unwrap();
    }
}
