//! A deployment outlives its client, its connection and its leader.

use harness::dockerd::Dockerd;
use harness::workstation::Workstation;
use nix::sys::signal::Signal;

use super::deployment::{assert_has, refused, say};
use super::slots::docker;
use super::{CONVERGE_TIMEOUT, IMAGE, image_with, swarm, turn};

const DEPLOY: &str = "meshctl stack deploy --resolve-image=never --rollback-on-failure -c stack.yml s";

/// The migration counts its runs in the project, and lasts until the file `go` is there.
fn write_stack(laptop: &Workstation, version: u8, web: &str) {
    let project = laptop.project.display();
    let stack = format!(
        "services:
  job:
    image: {IMAGE}
    entrypoint: [sh, -c, 'echo {version} >>/p/runs; until test -e /p/go{version}; do sleep 1; done']
    volumes: ['{project}:/p']
    networks: [host]
  web:
    image: {IMAGE}
    entrypoint: [sh, -c, '{web}']
    environment: [V={version}]
    stop_signal: SIGKILL
    networks: [host]
    depends_on: {{job: {{condition: service_completed_successfully}}}}
    deploy: {{update_config: {{monitor: 3s}}, restart_policy: {{delay: 100ms}}}}
networks: {{host: {{external: true}}}}"
    );
    laptop.write("stack.yml", stack).unwrap();
}

fn begin(laptop: &Workstation, version: u8, web: &str) -> harness::Proc {
    write_stack(laptop, version, web);
    let mut client = laptop.command(DEPLOY).unwrap().spawn().unwrap();
    client.wait_line("Waiting for service s_job", CONVERGE_TIMEOUT).unwrap();
    client
}

#[test]
fn the_next_leader_finishes_and_rolls_back_without_a_client() {
    let _turn = turn();
    let mut nodes = swarm(3, 3);
    let laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[1]).unwrap();
    docker(&nodes, "node update --availability drain node1");
    let client = begin(&laptop, 1, "sleep 999");
    client.signal(Signal::SIGINT).unwrap();
    assert_has(&client.wait(CONVERGE_TIMEOUT).unwrap().stderr, &["goes on", "stack watch s", "stack cancel s"]);
    laptop.write("go1", "").unwrap();
    assert_has(&say(&laptop, "meshctl stack watch s"), &["Creating service s_web", "has converged (revision 1)"]);

    drop(begin(&laptop, 2, "exit 3"));
    nodes.nodes[0].kill().unwrap();
    laptop.write("go2", "").unwrap();
    assert_has(&refused(&laptop, "meshctl stack watch s"), &["non-zero exit (3)", "was rolled back to 1"]);
    assert_eq!(say(&laptop, "cat runs"), "1\n2\n");

    let update = "meshctl service update --update-failure-action rollback --entrypoint absent s_web";
    assert_has(&refused(&laptop, update), &["service update rolled back"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_later_deployment_supersedes_and_a_broken_ssh_session_is_opened_again() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let mut laptop = Workstation::new(&nodes.bed, &nodes.bed.clients[0], &nodes.nodes[0]).unwrap();
    laptop.use_ssh(&nodes.nodes[0]).unwrap();
    let (first, second) = (begin(&laptop, 1, "exit 1"), begin(&laptop, 1, "sleep 999"));
    let first = first.wait(CONVERGE_TIMEOUT).unwrap();
    assert!(first.status.code() == Some(1) && first.stderr.contains("is superseded"), "{first}");
    let ssh = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", second.id())).unwrap();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(ssh.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
    laptop.write("go1", "").unwrap();
    assert_has(&second.wait(CONVERGE_TIMEOUT).unwrap().stderr, &["has converged"]);
    assert_eq!((laptop.logins().unwrap(), say(&laptop, "cat runs").as_str()), (3, "1\n"));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn meshctl_drives_the_same_planner_against_docker_swarm() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    let host = &nodes.bed.clients[0];
    let (engine, mut laptop) =
        (Dockerd::start_on(host).unwrap(), Workstation::new(&nodes.bed, host, &nodes.nodes[0]).unwrap());
    let archive = laptop.project.join("image.tar");
    image_with(IMAGE, &[]).unwrap().write_tar(std::fs::File::create(&archive).unwrap()).unwrap();
    engine.load(&archive).unwrap();
    laptop.daemon = format!("unix://{}", engine.socket().display());
    say(&laptop, &format!("docker swarm init --advertise-addr {}", host.ip4));
    for (version, web, expected) in
        [(1, "sleep 999", "has converged"), (2, "exit 3", "s_web failed: task: non-zero exit (3)")]
    {
        let client = begin(&laptop, version, web);
        laptop.write(&format!("go{version}"), "").unwrap();
        assert_has(&client.wait(CONVERGE_TIMEOUT).unwrap().stderr, &[expected]);
    }
}
