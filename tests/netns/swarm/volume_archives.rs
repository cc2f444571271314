//! `meshctl volume export` and `volume import`, for volumes on another node than the manager.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use harness::Testbed;
use harness::nodes::{NodeOptions, Nodes};
use harness::process::{Cmd, Output};
use nix::sys::signal::Signal;

use super::{IMAGE, identities, plan, swarm_on, turn};

/// Counts in two volumes, always first in `one`. The file between them makes a copy without a pause show.
const COUNTER: &str =
    "trap 'echo stopped >/one/end; exit' TERM; rm -f /one/end; head -c 8000000 /dev/urandom >/one/middle
    while :; do n=$((n + 1)); echo $n 1<>/one/count; echo $n 1<>/one/middle; echo $n 1<>/two/count; done";

fn start() -> Nodes {
    let options = |at| NodeOptions { root_disk: (at == 1).then_some(160), ..NodeOptions::default() };
    let nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    let line = "service create -q --no-resolve-image --name db --constraint node.role==worker --entrypoint sh --limit-cpu 0.2 \
                --mount src=one,dst=/one --mount src=two,dst=/two --restart-delay 0s";
    nodes.nodes[0].meshctl(&Vec::from_iter(line.split(' ').chain([IMAGE, "-c", COUNTER]))).unwrap();
    nodes.until("it counts", |nodes| Ok(volumes(nodes).join("two/_data/count").exists())).unwrap();
    nodes
}

fn volumes(nodes: &Nodes) -> PathBuf {
    nodes.nodes[1].root().join("containers/volumes")
}

pub(super) fn shell(nodes: &Nodes, script: &str) -> Cmd {
    let programs = harness::program("meshctl").unwrap().with_file_name("");
    let command = nodes.nodes[0].ns().command(["bash", "-eo", "pipefail", "-c", script]).dir(nodes.nodes[0].root());
    let command = command.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
    command.env("DOCKER_HOST", format!("unix://{}", nodes.nodes[0].socket().display()))
}

#[track_caller]
pub(super) fn run(nodes: &Nodes, script: &str) -> Output {
    shell(nodes, script).run().unwrap()
}

#[track_caller]
fn assert_refused(nodes: &Nodes, script: &str, why: &str) {
    let output = shell(nodes, script).attempt().unwrap();
    assert!(!output.status.success() && output.stderr.contains(why), "{script}: {}", output.stderr);
}

fn until_tidy(nodes: &Nodes) {
    let is_empty = |nodes: &Nodes| Ok(std::fs::read_dir(volumes(nodes).join(".scratch"))?.next().is_none());
    nodes.until_safe("no temporary copy is left", is_empty).unwrap();
}

fn until_counting(nodes: &Nodes) {
    let count = || std::fs::read(volumes(nodes).join("two/_data/count"));
    let before = count().unwrap();
    nodes.until_safe("the service counts", |_| Ok(count()? != before)).unwrap();
}

#[test]
fn an_export_is_one_instant_and_an_import_is_whole_or_nothing() {
    let _turn = turn();
    let nodes = start();
    let tasks = identities(&nodes, 0, "db").0;
    for _ in 0..5 {
        let counts = run(&nodes, "meshctl volume export two one | tar -xO one/count two/count").stdout;
        let counts = Vec::from_iter(counts.lines().map(|line| line.parse::<u64>().unwrap()));
        assert!([0, 1].contains(&(counts[0].wrapping_sub(counts[1]))), "{counts:?}");
    }
    assert!(run(&nodes, "meshctl volume export -o one.tar one").stderr.contains("also write to two"));
    assert_eq!(identities(&nodes, 0, "db").0, tasks);
    assert_refused(&nodes, "meshctl volume export absent", "no node has a volume absent");
    assert_refused(&nodes, "meshctl volume import --replace one <one.tar", "uses volume one");

    // With --stop, the instant has what the task has written at its end, also on a disk without room for a copy.
    let stopped = || run(&nodes, "meshctl volume export --stop one two | tar -xO one/end").stdout;
    assert_eq!(stopped(), "stopped\n");
    until_counting(&nodes);
    until_tidy(&nodes);
    let (large, ballast) = (volumes(&nodes).join("one/_data/large"), nodes.nodes[1].root().join("ballast"));
    std::fs::write(&large, vec![1; 50 << 20]).unwrap();
    harness::disk::fill(&ballast).unwrap();
    let file = std::fs::File::options().write(true).open(&ballast).unwrap();
    file.set_len(file.metadata().unwrap().len() - (10 << 20)).unwrap();
    assert_refused(&nodes, "meshctl volume export -o none.tar one", "no room for a copy");
    assert_refused(&nodes, "meshctl volume import --node node2 new <one.tar", "too little room");
    let metrics = "curl -s --unix-socket ${DOCKER_HOST#unix://} http://mesh/metrics";
    let is_full = |nodes: &Nodes| anyhow::Ok(shell(nodes, metrics).run()?.stdout.contains("=\"disk_full\""));
    nodes.until("the disk is full", is_full).unwrap();
    assert_refused(&nodes, "meshctl volume export --stop -o none.tar one", "scale it to 0");
    file.set_len(file.metadata().unwrap().len() - (40 << 20)).unwrap();
    nodes.until("the disk has some room", |nodes| Ok(!is_full(nodes)?)).unwrap();
    assert_refused(&nodes, "meshctl volume export -o none.tar one", "no room for a copy");
    assert_eq!(stopped(), "stopped\n");
    drop(file);
    [ballast, large].iter().for_each(|path| std::fs::remove_file(path).unwrap());
    until_counting(&nodes);

    run(&nodes, "meshctl service scale db=0; meshctl volume export -o last.tar one; ! test -e none.tar");
    assert_refused(&nodes, "meshctl volume import one <one.tar", "add --replace");
    for volume in ["--replace one", "--node node2 new"] {
        assert_refused(&nodes, &format!("head -c -1024 one.tar | meshctl volume import {volume}"), "it ends early");
    }
    run(&nodes, "meshctl volume export one | cmp - last.tar; test \"$(meshctl volume ls -q | xargs)\" = 'one two'");
    let imported = run(&nodes, "gzip -1 <one.tar | meshctl volume import --replace one").stdout;
    let former = imported.rsplit_once(' ').unwrap().1.trim_end_matches(['`', '\n']);
    run(&nodes, &format!("meshctl volume export one | cmp - one.tar; meshctl volume export {former} | cmp - last.tar"));

    let elsewhere = run(&nodes, "meshctl volume export one two | meshctl volume import --node node1 one").stderr;
    assert!(elsewhere.contains("meshctl volume choose db --node node1"), "{elsewhere}");
    run(&nodes, "meshctl volume export --node node1 one | cmp - one.tar; meshctl service scale db=1");
    until_counting(&nodes);
    until_tidy(&nodes);
    let audit = run(&nodes, "meshctl audit").stdout;
    assert!(audit.contains("volume.export") && audit.contains("volume.import"), "{audit}");
}

/// The state file of the task's freezer, and its content while the task is frozen.
pub(super) fn freezer(nodes: &Nodes) -> Result<(PathBuf, &'static str)> {
    let container = nodes.docker(1, &["ps", "-q", "--no-trunc"])?;
    let v1 = Path::new("/sys/fs/cgroup/freezer/mesh").join(container.trim()).join("freezer.state");
    let v2 = Path::new("/sys/fs/cgroup/mesh").join(container.trim()).join("cgroup.freeze");
    Ok(if v1.exists() { (v1, "FROZEN\n") } else { (v2, "1\n") })
}

/// Exports until it finds the task frozen, and then stops the daemon. Returns the export's process.
fn stop_daemon_in_pause(nodes: &Nodes) -> harness::Proc {
    let (file, frozen) = freezer(nodes).unwrap();
    let is_frozen = || std::fs::read_to_string(&file).unwrap() == frozen;
    for _ in 0..20 {
        let mut export = shell(nodes, "meshctl volume export -o broken.tar one two").spawn().unwrap();
        while export.is_running().unwrap() && !is_frozen() {
            std::thread::sleep(Duration::from_micros(200));
        }
        signal(nodes.nodes[1].pid().unwrap(), Signal::SIGSTOP);
        std::thread::sleep(Duration::from_millis(50));
        if is_frozen() {
            return export;
        }
        signal(nodes.nodes[1].pid().unwrap(), Signal::SIGCONT);
        export.wait(Duration::from_secs(30)).unwrap();
        run(nodes, "rm -f broken.tar");
    }
    panic!("the task was never seen frozen");
}

fn signal(pid: u32, signal: Signal) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid.cast_signed()), signal).unwrap();
}

/// The daemon's child that keeps the pause.
fn keeper(nodes: &Nodes) -> u32 {
    let daemon = nodes.nodes[1].pid().unwrap().to_string();
    nodes.nodes[1].ns().run(["pgrep", "-P", &daemon, "-f", " pause /"]).unwrap().stdout.trim().parse().unwrap()
}

#[test]
fn no_task_stays_frozen_whoever_hangs_or_dies() {
    let _turn = turn();
    let mut nodes = start();
    let tasks = identities(&nodes, 0, "db").0;
    let failure = |export: harness::Proc| {
        let output = export.wait(Duration::from_secs(60)).unwrap();
        assert!(!output.status.success(), "an export without its pause has succeeded");
        output.stderr
    };

    let export = stop_daemon_in_pause(&nodes);
    until_counting(&nodes);
    signal(nodes.nodes[1].pid().unwrap(), Signal::SIGCONT);
    assert!(failure(export).contains("add --stop"));

    let export = stop_daemon_in_pause(&nodes);
    signal(keeper(&nodes), Signal::SIGKILL);
    signal(nodes.nodes[1].pid().unwrap(), Signal::SIGCONT);
    until_counting(&nodes);
    failure(export);

    for kills_keeper in [false, true] {
        let export = stop_daemon_in_pause(&nodes);
        if kills_keeper {
            signal(keeper(&nodes), Signal::SIGKILL);
        }
        signal(nodes.nodes[1].pid().unwrap(), Signal::SIGKILL);
        if !kills_keeper {
            until_counting(&nodes);
        }
        failure(export);
        nodes.nodes[1].kill().unwrap();
        nodes.nodes[1].start().unwrap();
        until_counting(&nodes);
        until_tidy(&nodes);
        nodes.until("the node answers", |nodes| Ok(shell(nodes, "meshctl exec db sh -c true").run().is_ok())).unwrap();
    }
    run(&nodes, "! test -e broken.tar");
    assert_eq!(identities(&nodes, 0, "db").0, tasks);
}

#[test]
fn a_pause_fails_no_health_check_and_no_exec() {
    let _turn = turn();
    let nodes = start();
    run(&nodes, "meshctl service update -q --health-cmd true --health-interval 100ms --health-retries 1 db");
    let tasks = identities(&nodes, 0, "db").0;
    run(
        &nodes,
        "for _ in $(seq 12); do meshctl volume export one two >/dev/null; done & exports=$!
        while kill -0 $exports 2>/dev/null; do meshctl exec db sh -c true; done; wait $exports",
    );
    assert_eq!(identities(&nodes, 0, "db").0, tasks);
}
