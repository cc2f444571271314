//! Nodes whose containers a Docker Engine runs, beside one that runs its own.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::nodes::{NodeOptions, Nodes};
use harness::process::{Output, Proc};
use harness::{Host, Plan, Testbed};
use nix::sys::signal::Signal;

use super::access::until_line;
use super::service::check_lifecycle;
use super::slots::{SLOW_TO_STOP, assert_log, docker};
use super::{IMAGE, TARGET, agree, assert_served, image, is_served, swarm_on, turn};

const PORT: u16 = 8080;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Debian's engine on a machine of a bed; it ends with this value, and its containers before.
pub(super) struct Engine {
    host: Host,
    pub(super) socket: PathBuf,
    process: Option<Proc>,
}

impl Engine {
    pub(super) fn start(host: &Host, folder: &Path) -> Self {
        let path = |name: &str| folder.join(name).display().to_string();
        let socket = folder.join("docker.sock");
        let listen = format!("unix://{}", socket.display());
        let (data, exec, pid) = (path("data"), path("exec"), path("pid"));
        let mut argv =
            vec!["dockerd", "--data-root", &data, "--exec-root", &exec, "--pidfile", &pid, "--host", &listen];
        argv.extend(["--cgroup-parent", "/mesh-t-engine"]);
        // It has no network of its own: what containers have is the node's.
        argv.extend(["--bridge=none", "--iptables=false", "--ip6tables=false", "--ip-masq=false"]);
        let mut process = host.ns.command(argv).spawn().expect("docker.io is installed");
        process.wait_line("API listen on", WAIT_TIMEOUT).unwrap();
        let engine = Self { host: host.clone(), socket, process: Some(process) };
        let archive = folder.join("image.tar");
        image().unwrap().write_tar(std::fs::File::create(&archive).unwrap()).unwrap();
        engine.docker(&["load", "-q", "-i", &archive.display().to_string()]);
        engine
    }

    fn attempt(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let host = format!("unix://{}", self.socket.display());
        self.host.ns.run([&["docker", "--host", &host], arguments].concat())
    }

    fn docker(&self, arguments: &[&str]) -> String {
        self.attempt(arguments).unwrap().stdout.trim_end().to_owned()
    }

    fn names(&self) -> Vec<String> {
        self.docker(&["ps", "--format", "{{.Names}}"]).lines().map(str::to_owned).collect()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // After a failed test the bed may be gone, and the engine with it.
        let all = self.attempt(&["ps", "-aq"]).map(|output| output.stdout).unwrap_or_default();
        if !all.trim().is_empty() {
            let ids: Vec<_> = all.lines().collect();
            let _ = self.attempt(&[&["rm", "-f"], &ids[..]].concat());
        }
        if let Some(process) = self.process.take() {
            let _ = process.signal(Signal::SIGTERM).and_then(|()| process.wait(WAIT_TIMEOUT).map(drop));
        }
        for hierarchy in std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
            let _ = std::fs::remove_dir(hierarchy.path().join("mesh-t-engine"));
        }
        let _ = std::fs::remove_dir("/sys/fs/cgroup/mesh-t-engine");
    }
}

#[track_caller]
fn until_served(nodes: &Nodes, tasks: &BTreeSet<String>) {
    nodes.until("all are reached", |nodes| Ok(is_served(nodes, &[0, 1, 2], PORT, tasks))).unwrap();
    assert_served(nodes, PORT, tasks);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_node_changes_its_runtime_only_without_running_tasks() {
    let _turn = turn();
    let mut nodes = super::swarm(1, 1);
    let engine = Engine::start(&nodes.bed.nodes[0], &nodes.bed.folder("engine").unwrap());
    nodes.docker(0, &["service", "create", "-d", "-q", "--name", "db", IMAGE]).unwrap();
    nodes.until_running(0, "db", 1).unwrap();
    nodes.nodes[0].terminate().unwrap();
    let refusal = nodes.nodes[0].start_with_engine(Some(engine.socket.clone())).unwrap_err();
    assert!(format!("{refusal:#}").contains("(oci) still runs containers"), "{refusal:#}");

    nodes.nodes[0].start_with_engine(None).unwrap();
    nodes.until("it is removed", |nodes| nodes.docker(0, &["service", "rm", "db"]).map(|_| true)).unwrap();
    nodes.until("it has ended", |nodes| Ok(nodes.docker(0, &["ps", "-aq"])?.is_empty())).unwrap();
    nodes.nodes[0].terminate().unwrap();
    nodes.nodes[0].start_with_engine(Some(engine.socket.clone())).unwrap();
    nodes.until("the manager is back", |nodes| nodes.docker(0, &["service", "ls"]).map(|_| true)).unwrap();
    super::slots::check_takeover(&mut nodes);
    super::missing_data::check_lost_files(&nodes);
    let job =
        "service create -d -q --name job --mode replicated-job --restart-condition none --network net --entrypoint sh";
    let script = "grep -qw a /etc/hosts && sleep $((SLOT - 1))";
    let options = "--replicas 2 -e SLOT={{.Task.Slot}} --hostname a.test --health-cmd true";
    let job = job.split(' ').chain(options.split(' ')).chain([IMAGE, "-c", script]);
    nodes.docker(0, &["network", "create", "-d", "overlay", "net"]).unwrap();
    nodes.docker(0, &job.collect::<Vec<_>>()).unwrap();
    nodes
        .until("the job is complete", |nodes| {
            Ok(nodes.docker(0, &["service", "ps", "job"])?.matches("Complete").count() == 4)
        })
        .unwrap();
    programs_start_with_their_network(&nodes);
    the_engine_gets_pushed_images(&nodes);
    a_task_that_the_engine_restarts_is_replaced(&nodes, &engine);

    drop(engine);
    let says = |line: &str, text: &str| {
        nodes.until(text, |nodes| Ok(nodes.docker(0, &line.split(' ').collect::<Vec<_>>())?.contains(text))).unwrap();
    };
    says("service create -d -q --no-resolve-image --name late late", "");
    says("service ps --no-trunc late", "Docker Engine not answering on 1 node");
    nodes.nodes[0].terminate().unwrap();
    let refusal = nodes.nodes[0].start_with_engine(None).unwrap_err();
    assert!(format!("{refusal:#}").contains("does not answer"), "{refusal:#}");
}

#[test]
fn a_task_waits_for_a_container_of_docker_that_writes_to_its_volume() {
    let _turn = turn();
    let bed = Testbed::new(&super::plan(1)).unwrap();
    let engine = Engine::start(&bed.nodes[0], &bed.folder("engine").unwrap());
    let nodes = swarm_on(bed, 1, |_| NodeOptions { engine: Some(engine.socket.clone()), ..NodeOptions::default() });
    let old = |line: &str| engine.docker(&line.split(' ').collect::<Vec<_>>());
    let writer = |command: &str, volume: &str, run: &dyn Fn(&[&str]) -> String| {
        let line = format!("{command} --mount src={volume},dst=/out --entrypoint sh {IMAGE} -c");
        run(&line.split(' ').chain([SLOW_TO_STOP]).collect::<Vec<_>>());
    };
    let data = |volume: &str| PathBuf::from(old(&format!("volume inspect -f {{{{.Mountpoint}}}} {volume}")));
    old("swarm init --listen-addr 127.0.0.1:2378 --advertise-addr 127.0.0.1:2378 --data-path-port 4790");
    let service = "service create -d -q --no-resolve-image";
    let cases = [
        ("db", service, "wait", "container old-db.1.", "service scale -d old-db=0"),
        ("plain", service, "move", "container old-plain.1.", "service rm old-plain"),
        ("byhand", "run -d", "wait", "container old-byhand of", "stop old-byhand"),
    ];
    for (name, command, policy, named, _) in cases {
        old(&format!("volume create {name}"));
        writer(&format!("{command} --name old-{name}"), name, &|words| engine.docker(words));
        assert_log(&nodes, &data(name), "start");
        let command = format!("{service} --name {name} --label mesh.volumes={policy}");
        writer(&command, name, &|words| nodes.docker(0, words).unwrap());
        let waits = |nodes: &Nodes| {
            assert_log(nodes, &data(name), "start");
            Ok(docker(nodes, &format!("service ps --no-trunc {name}")).contains(named))
        };
        nodes.until("it names the writer", waits).unwrap();
    }
    until_line(&nodes, "doctor", &["db.1", "old-db.1.", "of Docker's swarm writes to db"]);

    // A reader holds nothing up, nor does an agent that mounts all volumes.
    let all = data("db").ancestors().nth(2).unwrap().display().to_string();
    old(&format!("run -d -v db:/data:ro -v {all}:/volumes {IMAGE}"));
    docker(&nodes, &format!("{service} --name shares --label mesh.volumes=ignore --mount src=plain,dst=/data {IMAGE}"));
    nodes.until_running(0, "shares", 1).unwrap();
    for (.., stop) in cases {
        old(stop);
    }
    for (name, ..) in cases {
        assert_log(&nodes, &data(name), "start end start");
    }
    old("swarm leave --force");
    drop(engine);
}

/// The second has the layer of the first, which the engine is not given again.
fn the_engine_gets_pushed_images(nodes: &Nodes) {
    let archive = nodes.bed.folder("pushed").unwrap().join("image.tar");
    let files = vec![("whoami".to_owned(), std::fs::read(harness::image::static_whoami().unwrap()).unwrap(), 0o755)];
    for name in ["first", "second"] {
        let (reference, entrypoint) = (format!("shop:{name}"), ["/whoami", "--name", name].map(str::to_owned).to_vec());
        let plan = harness::image::ImagePlan { reference, files: files.clone(), entrypoint, ..Default::default() };
        harness::image::Image::pack(&plan).unwrap().write_tar(std::fs::File::create(&archive).unwrap()).unwrap();
        nodes.nodes[0].meshctl(&["image", "push", "--input", &archive.display().to_string()]).unwrap();
        nodes.docker(0, &["service", "create", "-d", "--name", name, &plan.reference]).unwrap();
        nodes.until_running(0, name, 1).unwrap();
        nodes.docker(0, &["service", "rm", name]).unwrap();
    }
}

fn a_task_that_the_engine_restarts_is_replaced(nodes: &Nodes, engine: &Engine) {
    nodes.docker(0, &["service", "create", "-d", "-q", "--name", "web", "--restart-delay", "0s", IMAGE]).unwrap();
    nodes.until_running(0, "web", 1).unwrap();
    let running = || engine.docker(&["ps", "-q", "-f", "name=^web"]);
    let first = running();
    // The daemon sees only the next run.
    nodes.nodes[0].signal(Signal::SIGSTOP).unwrap();
    let restarted = engine.attempt(&["restart", "-t", "0", &first]);
    nodes.nodes[0].signal(Signal::SIGCONT).unwrap();
    restarted.unwrap();
    nodes
        .until_safe("another runs alone", |_| {
            Ok(Some(running()).is_some_and(|now| now.len() == first.len() && now != first))
        })
        .unwrap();
}

/// Each job looks at its network with its first instructions.
fn programs_start_with_their_network(nodes: &Nodes) {
    let docker = |line: &str| nodes.docker(0, &line.split(' ').collect::<Vec<_>>()).unwrap();
    let first = "while read link _; do [ $link = eth0: ] && ok=1; done </proc/net/dev; [ $ok ] && nslookup -type=a job. && grep -w $(hostname) /etc/hosts";
    let create = "service create -d -q --mode replicated-job --restart-condition none --network net";
    for (name, options, check, end) in [
        ("plain", "--read-only --user 7 --entrypoint sh", "[ $$ = 1 ]", "Complete"),
        ("reaped", "--init --entrypoint /bin/sh", "[ $PPID = 1 ]", "Complete"),
        ("typo", "--entrypoint shh", "true", "executable file not found in $PATH"),
    ] {
        let (line, script) = (format!("{create} --name {name} {options} {IMAGE} -c"), format!("{first} && {check}"));
        nodes.docker(0, &line.split(' ').chain([script.as_str()]).collect::<Vec<_>>()).unwrap();
        let state = format!("service ps --no-trunc --format {{{{.CurrentState}}}}{{{{.Error}}}} {name}");
        nodes
            .until("it has ended", |_| Ok(["Complete", "Failed"].iter().any(|it| docker(&state).starts_with(it))))
            .unwrap();
        assert!(docker(&state).contains(end), "{}\n{}", docker(&state), docker(&format!("service logs {name}")));
    }
    let details = docker(&format!("inspect {}", docker("ps -aq -f name=plain")));
    assert!(!details.contains("docker-init") && !details.contains("\"Init\": true"), "{details}");
    let options = "--tmpfs /t:exec,uid=7 --entrypoint sh";
    docker("network create -d overlay --attachable open");
    let line = format!("run --rm --network open {options} {IMAGE} -c");
    let mounted = nodes.docker(0, &line.split(' ').chain(["grep -w /t /proc/mounts"]).collect::<Vec<_>>()).unwrap();
    assert!(mounted.contains("uid=7") && !mounted.contains("noexec"), "{mounted}");
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn a_stack_lives_on_docker_engines_which_take_part_as_any_node() {
    let _turn = turn();
    let bed =
        Testbed::new(&Plan { nodes: 3, clients: 1, ..Plan::default() }).unwrap_or_else(|error| panic!("{error:#}"));
    let engines: Vec<_> = bed.nodes[1..]
        .iter()
        .map(|host| Engine::start(host, &bed.folder(&format!("engine-{}", host.name)).unwrap()))
        .collect();
    let sockets: Vec<_> = engines.iter().map(|engine| engine.socket.clone()).collect();
    let runs = |n: usize| NodeOptions { engine: n.checked_sub(1).map(|at| sockets[at].clone()), ..Default::default() };
    let mut nodes = swarm_on(bed, 1, runs);
    // The node that runs its own containers is drained in it: then all are the engines'.
    check_lifecycle(&nodes);

    let engine = &engines[0];
    nodes.docker(0, &["network", "create", "-d", "overlay", "net"]).unwrap();
    let publish = format!("{PORT}:{TARGET}");
    let fixed =
        ["service", "create", "-d", "-q", "--name", "web", "--mode", "global", "--network", "net", "-p", &publish];
    nodes
        .docker(0, &[&fixed[..], &["--restart-delay", "500ms", "--hostname", "{{.Node.Hostname}}", IMAGE]].concat())
        .unwrap();
    nodes.until_running(0, "web", 3).unwrap();
    let all = ["node1", "node2", "node3"].map(str::to_owned).into();
    until_served(&nodes, &all);

    // The engine's own client sees the task; its node's API is the engine's where it is its business.
    let names = engine.names();
    assert!(names.len() == 1 && names[0].starts_with("web."), "{names:?}");
    assert_eq!(nodes.docker(1, &["ps", "--format", "{{.Names}}"]).unwrap(), names[0]);
    assert_eq!(nodes.docker(1, &["logs", &names[0]]).unwrap(), engine.docker(&["logs", &names[0]]));
    assert_eq!(nodes.docker(1, &["ps", "--format", "{{.Networks}}"]).unwrap(), "net");
    let address = nodes.docker(1, &["inspect", "-f", "{{.NetworkSettings.Networks.net.IPAddress}}", &names[0]]);
    assert!(address.unwrap().starts_with("10.0."));
    // Without a network of the cluster it has addresses of both families in the node's own.
    let alone = ["service", "create", "-d", "-q", "--name", "alone", "--mode", "global", "--restart-condition", "none"];
    nodes.docker(0, &[&alone[..], &[IMAGE]].concat()).unwrap();
    nodes.until_running(0, "alone", 3).unwrap();
    nodes.docker(0, &["service", "rm", "alone"]).unwrap();
    nodes.until("they are gone", |_| Ok(engine.names().len() == 1)).unwrap();
    // Names of the network, by this node, in the container.
    let tasks =
        engine.docker(&["exec", &names[0], "/bin/sh", "-c", "while read line; do echo $line; done < /etc/resolv.conf"]);
    assert!(tasks.contains("nameserver 127.0.0.11"), "{tasks}");

    a_standalone_container_reaches_the_service(&nodes);
    a_standalone_container_starts_again(&nodes);
    let names = engine.names();

    // Another daemon takes over what runs.
    nodes.nodes[1].kill().unwrap();
    nodes.nodes[1].start().unwrap();
    nodes.until_running(0, "web", 3).unwrap();
    assert_eq!(engine.names(), names, "the container was not taken over");
    until_served(&nodes, &all);
    agree(&nodes, 0);

    // Ended by hand, as Swarm has it: the exit code says whether the task failed, and another takes its place.
    for (verb, state) in [(&["stop"][..], "Complete"), (&["kill"], "Failed")] {
        let before = engine.names();
        engine.docker(&[verb, &[before[0].as_str()]].concat());
        nodes
            .until("the end is told", |nodes| {
                let states = nodes.docker(0, &["service", "ps", "web", "--format", "{{.CurrentState}} {{.Error}}"])?;
                let is_it = |line: &str| line.starts_with(state) && (state != "Failed" || line.contains("exit (137)"));
                Ok(states.lines().any(is_it))
            })
            .unwrap();
        nodes
            .until("another container runs", |nodes| {
                let now = engine.names();
                Ok(now.len() == 1 && now != before && nodes.running(0, "web")?.len() == 3)
            })
            .unwrap();
        until_served(&nodes, &all);
        agree(&nodes, 0);
    }

    nodes.docker(0, &["service", "rm", "web"]).unwrap();
    nodes.until("the container goes", |_| Ok(engine.docker(&["ps", "-aq"]).is_empty())).unwrap();
    drop((engines, nodes));
}

fn a_standalone_container_starts_again(nodes: &Nodes) {
    nodes.docker(1, &["run", "-d", "--name", "box", "--restart", "always", "--network", "front", IMAGE]).unwrap();
    for line in [
        "stop -t 0 box",
        "rename box again",
        "network disconnect front again",
        "start again",
        "network connect front again",
    ] {
        nodes.docker(1, &line.split(' ').collect::<Vec<_>>()).unwrap();
    }
    let ask = ["exec", "again", "/bin/sh", "-c", "echo | nc -w 1 web 7000"];
    nodes.until("it reaches the service", |nodes| Ok(nodes.docker(1, &ask)?.contains("\"peer\":\"10.0."))).unwrap();
    nodes.docker(1, &["rm", "-f", "again"]).unwrap();
}

/// In a network that the engine does not know.
fn a_standalone_container_reaches_the_service(nodes: &Nodes) {
    nodes.docker(0, &["network", "create", "-d", "overlay", "--attachable", "front"]).unwrap();
    nodes.docker(0, &["service", "update", "-q", "--network-add", "front", "web"]).unwrap();
    nodes.until_running(0, "web", 3).unwrap();
    let ask = "echo | nc -w 5 web 7000";
    let run = ["run", "--rm", "--network", "front", "--entrypoint", "/bin/sh", IMAGE, "-c", ask];
    let answer = nodes.docker(1, &run).unwrap();
    assert!(answer.contains("\"peer\":\"10.0."), "{answer}");
}

#[test]
fn a_volume_moves_from_an_engine_to_the_embedded_runtime_and_back() {
    let _turn = turn();
    let bed = Testbed::new(&super::plan(2)).unwrap();
    let engine = Engine::start(&bed.nodes[1], &bed.folder("engine").unwrap());
    let nodes = swarm_on(bed, 1, |at| NodeOptions {
        engine: (at == 1).then(|| engine.socket.clone()),
        ..NodeOptions::default()
    });
    super::volume_moves::check_there_and_back(&nodes);
    super::default_volumes::check_protection(&nodes);
}
