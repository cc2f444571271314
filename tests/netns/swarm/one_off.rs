//! `meshctl run`, given to a manager that does not lead, for services on a third node.

use std::time::Duration;

use harness::nodes::Nodes;
use harness::process::Cmd;
use nix::sys::signal::Signal;

use super::{IMAGE, NAMED, is_served, names, swarm, turn};

const LINE_TIMEOUT: Duration = Duration::from_secs(30);

fn meshctl(nodes: &Nodes, line: &str) -> String {
    nodes.nodes[1].meshctl(&Vec::from_iter(line.split(' '))).unwrap()
}

/// Runs a script in a container of a service, with these options before its name.
fn run(nodes: &Nodes, service: &str, script: &str) -> Cmd {
    let words = ["run", "--entrypoint", "sh"].into_iter().chain(service.split(' ')).chain(["-c", script]);
    nodes.nodes[1].meshctl_command(&Vec::from_iter(words)).unwrap()
}

fn containers(nodes: &Nodes) -> usize {
    (0..3).map(|at| nodes.docker(at, &["ps", "-aq"]).unwrap().lines().count()).sum()
}

fn create(nodes: &Nodes, options: &str) {
    let fixed = "service create -q --no-resolve-image --network back --constraint node.role==worker --name";
    meshctl(nodes, &format!("{fixed} {options} {IMAGE}"));
}

#[test]
fn a_command_has_what_its_service_has_gets_no_clients_and_leaves_nothing() {
    let _turn = turn();
    let nodes = swarm(3, 2);
    meshctl(&nodes, "network create -d overlay back");
    nodes.nodes[1].meshctl_command(&["secret", "create", "key", "-"]).unwrap().input(b"sesame").run().unwrap();
    create(&nodes, &format!("web -p 8080:7000 --secret key -e MODE=live {}", NAMED.join(" ")));
    create(&nodes, "db -l mesh.allow-from=web --mount src=data,dst=/data");
    create(&nodes, "other");

    let script = "cat /run/secrets/key -; echo $MODE $MORE; echo aside >&2; exit 42";
    let output = run(&nodes, "-i -e MORE=1 web", script).input(b" and ").attempt().unwrap();
    assert_eq!((output.status.code(), &*output.stdout), (Some(42), "sesame and live 1\n"), "{}", output.stderr);
    assert!(output.stderr.ends_with("aside\n"), "{}", output.stderr);
    let reaches_db =
        |service| run(&nodes, service, "echo | nc -w 2 db 7000").attempt().unwrap().stdout.contains("peer");
    assert_eq!(["web", "other"].map(reaches_db), [true, false]);
    let absent = nodes.nodes[1].meshctl_command(&["run", "--entrypoint", "absent", "web"]).unwrap().attempt().unwrap();
    assert!(!absent.status.success() && absent.stderr.contains("absent"), "{}", absent.stderr);
    nodes.until_safe("only the three tasks are left", |nodes| Ok(containers(nodes) == 3)).unwrap();

    let mut impostor = run(&nodes, "web", "echo up; exec /whoami --name impostor").spawn().unwrap();
    impostor.wait_line("up", LINE_TIMEOUT).unwrap();
    assert!(is_served(&nodes, &[0, 1, 2], 8080, &names(1)));
    let inside =
        in_another_service(&nodes, "for i in $(seq 20); do echo | nc web 7000; echo | nc tasks.web 7000; done");
    assert!(inside.lines().count() == 40 && !inside.contains("impostor"), "{inside}");
    assert!(meshctl(&nodes, "service ls").matches("1/1").count() == 3);
    impostor.signal(Signal::SIGKILL).unwrap();

    a_volume_has_one_writer(&nodes);
    let is_gone = |nodes: &Nodes| Ok(nodes.nodes[2].spaces()?.len() == 3);
    nodes.until_safe("the container of the dead client is removed", is_gone).unwrap();
    assert!(meshctl(&nodes, "audit").contains("service.run"));
}

fn in_another_service(nodes: &Nodes, script: &str) -> String {
    nodes.nodes[1].meshctl(&["exec", "other", "sh", "-c", script]).unwrap()
}

fn a_volume_has_one_writer(nodes: &Nodes) {
    nodes.nodes[1].meshctl(&["exec", "db", "sh", "-c", "echo row >/data/file"]).unwrap();
    let refusal = |script| run(nodes, "db", script).attempt().unwrap().stderr;
    assert!(refusal("rm /data/file").contains("--read-only-volumes"));
    let reader = run(nodes, "--read-only-volumes db", "cat /data/file; rm /data/file").attempt().unwrap();
    assert!(reader.stdout == "row\n" && reader.stderr.contains("Read-only"), "{reader:?}");

    // Nothing but the volume now ties the service to its node.
    meshctl(nodes, "service update -q --replicas 0 --constraint-rm node.role==worker db");
    let script = "echo mended >>/data/file; echo up; exec sleep 100";
    let mut repair = run(nodes, "db", script).spawn().unwrap();
    repair.wait_line("up", LINE_TIMEOUT).unwrap();
    assert!(refusal("true").contains("another `meshctl run`"));
    meshctl(nodes, "service scale -d db=1");
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(nodes.running(0, "db").unwrap(), [], "the service writes beside the command");
    assert_eq!(repair.terminate(LINE_TIMEOUT).unwrap().status.code(), Some(143));
    nodes.until_running(0, "db", 1).unwrap();
    assert_eq!(nodes.nodes[1].meshctl(&["exec", "db", "sh", "-c", "cat /data/file"]).unwrap(), "row\nmended");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_command_outlasts_a_restart_of_the_leader_and_no_cut_output_passes_for_whole() {
    let _turn = turn();
    let mut nodes = swarm(3, 2);
    meshctl(&nodes, "network create -d overlay back");
    create(&nodes, "web");
    let script = "echo up; sleep 6; echo more";
    let exec = nodes.nodes[1].meshctl_command(&["exec", "web", "sh", "-c", "echo up; sleep 2"]).unwrap();
    let mut commands = [run(&nodes, "web", script), exec].map(|command| command.spawn().unwrap());
    commands.iter_mut().for_each(|command| drop(command.wait_line("up", LINE_TIMEOUT).unwrap()));
    nodes.nodes[0].kill().unwrap();
    nodes.nodes[0].start().unwrap();
    let [ran, executed] = commands.map(|command| command.wait(2 * LINE_TIMEOUT).unwrap());
    assert!(
        !ran.status.success() && ran.stderr.contains("has exited with 0, and the end of its output is lost"),
        "{ran:?}"
    );
    assert!(!executed.status.success() && executed.stderr.contains("has broken"), "{executed:?}");
}
