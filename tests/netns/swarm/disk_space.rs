//! The disk of a node's containers: tasks survive its filling up, and users see and bound what takes it.

use harness::Testbed;
use harness::nodes::{Node, NodeOptions, Nodes};
use serde_json::Value;

use super::{IMAGE, plan, swarm_on, turn};

/// Creates a service of one task that runs a line of the shell.
#[track_caller]
fn service(nodes: &Nodes, name: &str, options: &[&str], line: &str) {
    let fixed = ["service", "create", "-dq", "--no-resolve-image", "--name", name, "--entrypoint", "/bin/sh"];
    let once = ["--restart-condition", "none", "--stop-signal", "KILL"];
    nodes.docker(0, &[&fixed[..], &once, options, &[IMAGE, "-c", line]].concat()).unwrap();
}

/// Runs a line of the shell in a container to its end.
#[track_caller]
fn run(node: &Node, options: &[&str], line: &str) {
    node.docker(&[&["run", "--entrypoint", "/bin/sh"], options, &[IMAGE, "-c", line]].concat()).unwrap();
}

#[track_caller]
fn until_task_says(nodes: &Nodes, service: &str, text: &str) {
    let ps = ["service", "ps", "--no-trunc", "--format", "{{.CurrentState}} {{.Error}}", service];
    let says = |nodes: &Nodes| {
        let said = nodes.docker(0, &ps)?;
        anyhow::ensure!(said.contains(text), "{said}");
        Ok(true)
    };
    nodes.until(&format!("{service} says {text}"), says).unwrap();
}

/// Waits until `web` has more probes in its log for which `counts` holds than it has retries, and checks that it is healthy.
#[track_caller]
fn assert_healthy_after(nodes: &Nodes, counts: impl Fn(&Value) -> bool) {
    let probed = |nodes: &Nodes| {
        let state = nodes.ask(0, "/containers/web.1/json")?["State"].take();
        anyhow::ensure!(state["Running"] == true && state["Health"]["Status"] == "healthy", "{state}");
        Ok(state["Health"]["Log"].as_array().into_iter().flatten().filter(|probe| counts(probe)).count() > 3)
    };
    nodes.until("web is probed and healthy", probed).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_full_disk_stops_no_healthy_task() {
    let _turn = turn();
    let options = |at| NodeOptions { root_disk: (at == 1).then_some(64), ..NodeOptions::default() };
    let mut nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    let there = ["--constraint", "node.role==worker"];
    let check = ["--health-cmd", "echo >> /dev/shm/probes", "--health-interval", "200ms", "--health-retries", "2"];
    service(&nodes, "web", &[&there[..], &check].concat(), "sleep 1000");
    service(&nodes, "job", &there, "until [ -e /dev/shm/end ]; do sleep 0.1; done; exit 3");
    ["web", "job"].into_iter().for_each(|name| drop(nodes.until_running(0, name, 1).unwrap()));
    let exec = |nodes: &Nodes, slot, line| nodes.docker(0, &["exec", slot, "sh", "-c", line]);
    let keeps_passing = |nodes: &Nodes| {
        let probes = || Ok::<u32, anyhow::Error>(exec(nodes, "web.1", "wc -l < /dev/shm/probes")?.parse()?);
        let before = probes().unwrap();
        nodes.until("probes run", |_| Ok(probes()? > before + 3)).unwrap();
    };

    let ballast = ["ballast", "more"].map(|name| nodes.nodes[1].root().join(name));
    harness::disk::fill(&ballast[0]).unwrap();
    keeps_passing(&nodes);
    exec(&nodes, "web.1", "seq 2000 > /proc/1/fd/1").unwrap();
    nodes.nodes[1].kill().unwrap();
    nodes.nodes[1].start().unwrap();
    nodes.until("the node is back", |nodes| Ok(exec(nodes, "web.1", "true").is_ok())).unwrap();
    keeps_passing(&nodes);
    harness::disk::fill(&ballast[1]).unwrap();
    // The exec may end with its container.
    let _ended = exec(&nodes, "job.1", "touch /dev/shm/end");
    until_task_says(&nodes, "job", "non-zero exit (3)");
    let refused = nodes.nodes[1].refused(&["run", "-d", IMAGE]).unwrap();
    assert!(refused.contains("No space left on device"), "{refused}");

    // No line is spoilt by one that did not fit.
    ballast.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    exec(&nodes, "web.1", "echo again > /proc/1/fd/1").unwrap();
    nodes.until("the log goes on", |nodes| Ok(nodes.docker(0, &["logs", "web.1"])?.ends_with("again"))).unwrap();

    // The state of the OCI runtime moves to a full file system, as if `--run` were on the disk.
    let state = nodes.nodes[1].socket().with_file_name("oci");
    let mount = |arguments: &[&str]| {
        assert!(std::process::Command::new(arguments[0]).args(&arguments[1..]).arg(&state).status().unwrap().success());
    };
    mount(&["mount", "-t", "tmpfs", "-o", "nr_inodes=1,mode=700", "full"]);
    assert_healthy_after(&nodes, |probe| {
        probe["Output"].as_str().is_some_and(|it| it.contains("No space left on device"))
    });
    mount(&["umount", "--lazy"]);
    assert_healthy_after(&nodes, |probe| probe["ExitCode"] == 0);
    until_task_says(&nodes, "web", "Running");
}

#[test]
fn an_update_stops_no_task_with_data_on_a_disk_that_has_just_filled() {
    let _turn = turn();
    let options = |at| NodeOptions { root_disk: (at == 1).then_some(64), ..NodeOptions::default() };
    let nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    service(&nodes, "db", &["--constraint", "node.role==worker", "--mount", "src=data,dst=/data"], "sleep 1000");
    let running = nodes.until_running(0, "db", 1).unwrap();
    // There is room to prepare a task.
    let ballast = nodes.nodes[1].root().join("ballast");
    harness::disk::fill(&ballast).unwrap();
    let file = std::fs::File::options().write(true).open(ballast).unwrap();
    file.set_len(file.metadata().unwrap().len() - (400 << 10)).unwrap();
    nodes.docker(0, &["service", "update", "-dq", "--env-add", "A=1", "db"]).unwrap();
    until_task_says(&nodes, "db", "No space left on device");
    assert_eq!(nodes.running(0, "db").unwrap(), running);
}

#[test]
fn a_paused_update_whose_task_comes_to_run_has_worked() {
    let _turn = turn();
    let nodes = swarm_on(Testbed::new(&plan(1)).unwrap(), 1, |_| NodeOptions::default());
    let options = [
        "--mount",
        "src=data,dst=/data",
        "--update-monitor",
        "3s",
        "--restart-delay",
        "1s",
        "--restart-condition",
        "any",
    ];
    let fails_once = "[ -z $A ] || [ -e /data/failed ] || { touch /data/failed; exit 1; }; sleep 1000";
    service(&nodes, "db", &options, fails_once);
    nodes.until_running(0, "db", 1).unwrap();
    nodes.docker(0, &["service", "update", "-dq", "--env-add", "A=1", "db"]).unwrap();
    let inspect = |format| nodes.docker(0, &["service", "inspect", "db", "-f", format]);
    nodes.until("it pauses", |_| Ok(inspect("{{.UpdateStatus.State}}")? == "paused")).unwrap();
    let has_lasted = |nodes: &Nodes| {
        let said = nodes.docker(0, &["service", "ps", "db", "--format", "{{.CurrentState}}"])?;
        let seconds = said.strip_prefix("Running ").and_then(|rest| rest.split(' ').next()?.parse::<u32>().ok());
        Ok(seconds.is_some_and(|seconds| seconds > 3))
    };
    nodes.until("the next task outlasts the monitoring period", has_lasted).unwrap();
    nodes.docker(0, &["service", "update", "-dq", "--no-resolve-image", "--image", "missing:1", "db"]).unwrap();
    assert_eq!(inspect("{{.PreviousSpec.TaskTemplate.ContainerSpec.Env}}").unwrap(), "[A=1]");
}

/// The rows of `meshctl volume ls` with single spaces, and its warnings.
#[track_caller]
fn volumes(node: &Node, options: &[&str]) -> (Vec<String>, String) {
    let output = node.meshctl_command(&[&["volume", "ls"], options].concat()).unwrap().run().unwrap();
    let rows = output.stdout.lines().skip(1).map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "));
    (rows.collect(), output.stderr)
}

#[test]
fn the_volumes_of_all_nodes_are_listed_with_size_and_last_user() {
    let _turn = turn();
    let mut nodes = super::swarm(2, 1);
    let write = |bytes: u32, file: &str| format!("head -c {bytes} /dev/zero > {file}");
    run(&nodes.nodes[0], &["--name", "early", "-v", "data:/data"], &write(1000, "/data/a"));
    run(&nodes.nodes[0], &["--name", "late", "--rm", "-v", "data:/data"], "true");
    nodes.docker(0, &["create", "--name", "never", "-v", "data:/data", IMAGE]).unwrap();
    nodes.docker(0, &["volume", "create", "unused"]).unwrap();
    nodes.docker(1, &["volume", "create", "data"]).unwrap();
    let line = format!("{}; {}; seq 1000; sleep 1000", write(2_000_000, "/data/a"), write(500_000, "/written"));
    service(&nodes, "db", &["--constraint", "node.role==worker", "--mount", "src=data,dst=/data"], &line);
    nodes.until("db has written", |nodes| Ok(nodes.docker(0, &["logs", "db.1"])?.ends_with("1000"))).unwrap();
    let task = nodes.docker(1, &["ps", "--format", "{{.Names}}"]).unwrap();

    // 500 kB in the layer, and 1,000 lines of about 73 bytes in the log.
    let size = nodes.docker(1, &["ps", "--size", "--format", "{{.Size}}"]).unwrap();
    assert!(size.starts_with("57") && size.contains("kB (virtual "), "{size}");
    let bytes = nodes.docker(1, &["inspect", "--size", "--format", "{{json .SizeRw}}", &task]).unwrap();
    assert!((570_000..580_000).contains(&bytes.parse().unwrap()), "{bytes}");
    let used = nodes.docker(1, &["system", "df", "--format", "{{.Type}} {{.Active}} {{.Size}}"]).unwrap();
    assert!(used.contains("Containers 1 57") && used.contains("Local Volumes 1 2MB"), "{used}");
    let each = nodes.docker(1, &["system", "df", "-v"]).unwrap();
    assert!(each.lines().any(|row| row.split_whitespace().eq(["data", "1", "2MB"])), "{each}");

    let (rows, warnings) = volumes(&nodes.nodes[0], &[]);
    assert!(rows[0].starts_with("data node1 local 1kB late ") && rows[0].ends_with(" ago"), "{rows:?}");
    assert_eq!(rows[1..], [format!("data node2 local 2MB {task} in use"), "unused node1 local 0B".to_owned()]);
    assert_eq!(warnings, "");
    assert_eq!(volumes(&nodes.nodes[0], &["-f", "dangling=true"]).0, rows[2..]);
    assert_eq!(volumes(&nodes.nodes[1], &["--node", "self"]).0, rows[1..2]);
    let remove = ["volume", "rm", "--node", "node2", "data"];
    assert!(format!("{:#}", nodes.nodes[0].meshctl(&remove).unwrap_err()).contains("volume is in use"));

    nodes.docker(0, &["service", "rm", "db"]).unwrap();
    nodes.until("its container is gone", |nodes| Ok(nodes.docker(1, &["ps", "-aq"])?.is_empty())).unwrap();
    nodes.nodes[1].kill().unwrap();
    let (rows, warnings) = volumes(&nodes.nodes[0], &[]);
    assert!(rows.len() == 2 && warnings.contains("the volumes of node node2 are unknown"), "{rows:?} {warnings}");
    nodes.nodes[1].start().unwrap();
    let inspect = || nodes.nodes[0].meshctl(&["volume", "inspect", "--node", "node2", "data"]);
    nodes.until("node2 is back", |_| inspect().map(|_| true)).unwrap();
    let user = serde_json::from_str::<Value>(&inspect().unwrap()).unwrap()[0]["LastUser"].take();
    assert!(user["Name"] == task && user["Running"] == false && user["Until"].is_string(), "{user}");
    run(&nodes.nodes[1], &["--name", "look", "--rm", "-v", "data:/data"], "true");
    let volume = serde_json::from_str::<Value>(&inspect().unwrap()).unwrap()[0].take();
    assert!(volume["LastUser"]["Name"] == "look" && volume["LastTasks"] == serde_json::json!([user]), "{volume}");
    let (rows, _) = volumes(&nodes.nodes[1], &["--node", "self"]);
    assert!(rows[0].contains(" look ") && rows[0].contains(" ago db.1 ("), "{rows:?}");
    nodes.nodes[0].meshctl(&remove).unwrap();
    assert!(format!("{:#}", nodes.nodes[0].meshctl(&remove).unwrap_err()).contains("no such volume"));
    nodes.nodes[0].meshctl(&["volume", "rm", "--node", "node1", "unused"]).unwrap();
    let left = [0, 1].map(|at| nodes.docker(at, &["volume", "ls", "-q"]).unwrap());
    assert_eq!(left, ["data", ""]);
}

#[test]
fn the_logs_of_a_node_are_cut_to_its_limit_and_keep_their_last_lines() {
    const LIMIT: u64 = 300_000;
    let _turn = turn();
    let options = |_| NodeOptions { arguments: vec![format!("--log-limit={LIMIT}")], ..NodeOptions::default() };
    let nodes = swarm_on(Testbed::new(&plan(1)).unwrap(), 1, options);
    let node = &nodes.nodes[0];
    run(node, &["--name", "ended", "--log-opt", "max-size=100k"], "seq 3000");
    run(node, &["--name", "quiet", "-d"], "seq 100; sleep 1000");
    run(node, &["--name", "loud", "-d", "--log-opt", "max-size=1g"], "seq 20000; sleep 1000");
    let numbers = |options: &[&str]| -> Vec<u32> {
        node.docker(&[&["logs"], options].concat()).unwrap().lines().map(|line| line.parse().unwrap()).collect()
    };
    let metric = |name: &str| {
        let page =
            node.ns().run(["curl", "-s", "--unix-socket", &node.socket().display().to_string(), "http://mesh/metrics"]);
        page.unwrap()
            .stdout
            .lines()
            .find_map(|line| line.strip_prefix(name)?.rsplit(' ').next()?.parse::<u64>().ok())
            .unwrap()
    };
    nodes.until_safe("all is written", |_| Ok(numbers(&["--tail", "1", "loud"]) == [20_000])).unwrap();
    let taken = || nodes.ask(0, "/containers/loud/json?size=1").unwrap()["SizeRw"].as_u64().unwrap();
    let is_cut = || taken().max(metric("mesh_container_log_bytes")) < LIMIT + 30_000;
    // 1.7 MB were written.
    let is_counted = || (1_350_000..1_550_000).contains(&metric("mesh_container_log_trimmed_bytes_total"));
    nodes.until("the logs are cut", |_| Ok(is_cut() && is_counted())).unwrap();
    for (name, last, kept) in [("ended", 3000, 50..200), ("quiet", 100, 100..101), ("loud", 20_000, 3000..4500)] {
        let lines = numbers(&[name]);
        assert!(kept.contains(&lines.len()), "{name} has {} lines", lines.len());
        assert!(lines.iter().copied().eq(lines[0]..=last), "{name} has a gap");
        assert_eq!(numbers(&["--tail", "99999", name]), lines);
    }
}
