//! Standalone containers over time: further starts, restart policies, changing networks, and ports at one address.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use harness::Transport;
use harness::clients::{ask, connect};
use harness::nodes::Nodes;

use super::{IMAGE, swarm, turn};

const MANAGER: usize = 0;
const WORKER: usize = 1;
const STATE: &str = "{{.State.Status}}/{{.RestartCount}}";

/// Splits a command line at spaces. The rest after `-c` is one word.
fn words(line: &str) -> Vec<&str> {
    let (head, script) = line.split_once(" -c ").map_or((line, None), |(head, script)| (head, Some(["-c", script])));
    head.split(' ').map(|word| if word == "IMAGE" { IMAGE } else { word }).chain(script.into_iter().flatten()).collect()
}

#[track_caller]
fn docker(nodes: &Nodes, line: &str) -> String {
    nodes.docker(WORKER, &words(line)).unwrap()
}

#[track_caller]
fn assert_refused(nodes: &Nodes, line: &str, reason: &str) {
    let refused = nodes.nodes[WORKER].refused(&words(line)).unwrap();
    assert!(refused.contains(reason), "{line}: {refused}");
}

#[track_caller]
fn until_printed(nodes: &Nodes, node: usize, line: &str, expected: &str) {
    let has = |nodes: &Nodes| {
        let printed = nodes.docker(node, &words(line))?;
        anyhow::ensure!(printed.contains(expected), "{printed}");
        Ok(true)
    };
    nodes.until(&format!("`{line}` prints {expected}"), has).unwrap();
}

#[track_caller]
fn until_reached(nodes: &Nodes, node: usize, from: &str, to: &str) {
    until_printed(nodes, node, &format!("exec {from} /bin/sh -c echo | nc -w 1 {to} 7000"), "\"peer\":\"10.0.");
}

#[track_caller]
fn until_published(nodes: &Nodes) {
    let host = &nodes.nodes[WORKER].host;
    let answer = |nodes: &Nodes| {
        ask(&host.ns, Transport::Tcp, Ipv4Addr::LOCALHOST, 8081)?;
        ask(&host.ns, Transport::Udp, Ipv4Addr::LOCALHOST, 8081)?;
        ask(&nodes.bed.clients[0].ns, Transport::Tcp, host.ip4, 8082).map(|_| true)
    };
    nodes.until("the ports answer", answer).unwrap();
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn containers_start_again_change_networks_and_return_after_a_reboot() {
    harness::process::allow_many_files().unwrap();
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    nodes.docker(MANAGER, &words("network create -d overlay --attachable front")).unwrap();
    nodes.docker(MANAGER, &words("create --name peer --network none IMAGE")).unwrap();
    nodes.docker(MANAGER, &words("network connect front peer")).unwrap();
    nodes.docker(MANAGER, &words("start peer")).unwrap();
    layer_and_logs_are_kept(&nodes);
    ports_answer_only_at_their_address(&nodes);
    networks_change(&nodes);
    a_disconnect_outlasts_a_crash(&mut nodes);
    policies_outlast_a_reboot(&mut nodes);
}

/// The daemon ends when the managers have the change, and before it has saved it.
fn a_disconnect_outlasts_a_crash(nodes: &mut Nodes) {
    nodes.docker(MANAGER, &words("network create -d overlay --attachable back")).unwrap();
    docker(nodes, "network connect back store");
    let saved = nodes.nodes[WORKER].state_dir().join("assignments.json");
    let address = docker(nodes, "inspect -f {{.NetworkSettings.Networks.back.IPAddress}} store");
    nodes.until("it is saved", |_| Ok(std::fs::read_to_string(&saved)?.contains(&format!("{address}/")))).unwrap();
    let before = std::fs::read(&saved).unwrap();
    docker(nodes, "network disconnect back store");
    nodes.nodes[WORKER].kill().unwrap();
    std::fs::write(&saved, before).unwrap();
    nodes.nodes[WORKER].start().unwrap();
    until_printed(nodes, WORKER, "exec store /bin/sh -c cd /sys/class/net; echo eth* end", "eth1 end");
    until_reached(nodes, WORKER, "store", "peer");
}

fn layer_and_logs_are_kept(nodes: &Nodes) {
    let count = "echo -n x >>/runs; read runs </runs; echo $runs; exit ${#runs}";
    docker(nodes, &format!("run -d --name job --restart on-failure:2 --entrypoint /bin/sh IMAGE -c {count}"));
    until_printed(nodes, WORKER, &format!("inspect -f {STATE}/{{{{.State.ExitCode}}}} job"), "exited/2/3");
    let policy = "inspect -f {{.HostConfig.RestartPolicy.Name}}:{{.HostConfig.RestartPolicy.MaximumRetryCount}} job";
    assert_eq!(docker(nodes, policy), "on-failure:2");
    docker(nodes, "update --restart no job");
    let again = nodes.nodes[WORKER].command(&words("start -a job")).attempt().unwrap();
    assert_eq!((again.status.code(), again.stdout.as_str()), (Some(4), "xxxx\n"), "{}", again.stderr);
    assert_eq!(docker(nodes, "logs job"), "x\nxx\nxxx\nxxxx");
    docker(nodes, "update --restart unless-stopped job");
    docker(nodes, "restart job");
    until_printed(nodes, WORKER, "ps --filter status=restarting --format {{.Status}}", "Restarting (");
    docker(nodes, "stop job");
    assert_eq!(docker(nodes, "inspect -f {{.State.Status}} job"), "exited");
}

fn ports_answer_only_at_their_address(nodes: &Nodes) {
    let (host, client) = (&nodes.nodes[WORKER].host, &nodes.bed.clients[0]);
    let ports = format!("-p 127.0.0.1:8081:7000 -p 127.0.0.1:8081:7000/udp -p {}:8082:7000", host.ip4);
    docker(nodes, &format!("run -d --name box --restart unless-stopped {ports} IMAGE"));
    assert_eq!(docker(nodes, "port box 7000/udp"), "127.0.0.1:8081");
    until_published(nodes);
    // Each has a port of its own, as the clients of a resolver do.
    (0..1500).for_each(|_| drop(ask(&host.ns, Transport::Udp, [127, 0, 0, 1], 8081).unwrap()));
    assert!(ask(&client.ns, Transport::Tcp, host.ip4, 8081).is_err());
    assert!(ask(&client.ns, Transport::Tcp, host.ip6, 8082).is_err());
    assert_refused(nodes, "run --rm -p 127.0.0.1:8081:7000 IMAGE", "is in use");
    assert_refused(nodes, &format!("run --rm -p {}:8083:7000 IMAGE", client.ip4), "not an address of this node");
}

fn networks_change(nodes: &Nodes) {
    assert_refused(nodes, "network connect --ip 10.200.0.1 front box", "is not available in network front");
    let change = |line| nodes.nodes[WORKER].command(&words(line)).attempt().unwrap().stderr;
    for _ in 0..5 {
        std::thread::scope(|scope| {
            let connect = scope.spawn(|| change("network connect front box"));
            while !connect.is_finished() {
                change("network disconnect front box");
            }
            assert_eq!(connect.join().unwrap(), "", "a disconnect has overtaken it");
        });
        change("network disconnect front box");
    }
    docker(nodes, "network connect --alias shop front box");
    until_reached(nodes, MANAGER, "peer", "shop");
    docker(nodes, "network disconnect bridge box");
    assert_eq!(docker(nodes, "exec box /bin/sh -c cd /sys/class/net; echo eth*"), "eth1");
    until_reached(nodes, WORKER, "box", "peer");
    until_published(nodes);
    let events = "events --since 1 --until 0s --filter type=network --format {{.Action}}:{{.Actor.Attributes.name}}";
    until_printed(nodes, WORKER, events, "connect:front\ndisconnect:bridge");
    let pid = docker(nodes, "inspect -f {{.State.Pid}} box");
    docker(nodes, "restart -t 0 box");
    assert_ne!(docker(nodes, "inspect -f {{.State.Pid}} box"), pid);
    until_reached(nodes, WORKER, "box", "peer");
    docker(nodes, "rename box store");
    until_reached(nodes, MANAGER, "peer", "store");
}

fn policies_outlast_a_reboot(nodes: &mut Nodes) {
    docker(nodes, "exec store /bin/sh -c echo kept >/note");
    docker(nodes, "run -d --name ever --restart always IMAGE");
    docker(nodes, "kill ever");
    assert_eq!(docker(nodes, &format!("inspect -f {STATE} ever")), "exited/0");
    docker(nodes, "network connect front ever");
    let job = format!("inspect -f {STATE}/{{{{.State.FinishedAt}}}} job");
    let stopped = docker(nodes, &job);
    let worker = &mut nodes.nodes[WORKER];
    worker.kill_all().unwrap();
    for mounted in worker.mounts().unwrap() {
        nix::mount::umount2(&mounted, nix::mount::MntFlags::MNT_DETACH).unwrap();
    }
    worker.start().unwrap();
    until_reached(nodes, WORKER, "store", "ever");
    until_published(nodes);
    assert_eq!(docker(nodes, "exec store /bin/sh -c read note </note; echo $note"), "kept");
    assert_eq!(docker(nodes, &job), stopped);
    docker(nodes, "rm -f job store ever");
    assert_eq!(docker(nodes, "ps -aq"), "");
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn connections_to_published_ports_outlast_network_changes() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    nodes.docker(MANAGER, &words("network create -d overlay --attachable front")).unwrap();
    nodes.docker(MANAGER, &words("network create -d overlay --attachable --ipv6 --subnet fd00:6::/64 six")).unwrap();
    docker(&nodes, "run -d --name box --network front -p 8081:7000 -p 8081:7000/udp IMAGE --idle-ms 600000");
    let (host, client) = (nodes.nodes[WORKER].host.clone(), nodes.bed.clients[0].ns.clone());
    let (addresses, limit) = ([IpAddr::from(host.ip4), host.ip6.into()], Duration::from_secs(20));
    let is_open = |_: &Nodes| {
        for (transport, address) in
            [Transport::Tcp, Transport::Udp].into_iter().flat_map(|it| addresses.map(|to| (it, to)))
        {
            ask(&client, transport, address, 8081)?;
        }
        Ok(true)
    };
    nodes.until("the ports answer", is_open).unwrap();
    let streams = addresses.map(|address| client.enter(|| connect((address, 8081).into(), limit)).unwrap().unwrap());
    let check = |nodes: &Nodes, after: &str| {
        nodes.until(after, is_open).unwrap();
        for stream in &streams {
            assert!(echo(stream, limit).is_ok_and(|length| length > 0), "{after}: {stream:?}");
        }
    };
    for change in ["connect six", "disconnect six", "connect bridge", "connect six"] {
        docker(&nodes, &format!("network {change} box"));
        check(&nodes, change);
    }
    nodes.nodes[WORKER].terminate().unwrap();
    nodes.nodes[WORKER].start().unwrap();
    docker(&nodes, "network disconnect bridge box");
    check(&nodes, "a daemon restart");
    docker(&nodes, "network disconnect front box");
    nodes.until("the ports have moved", is_open).unwrap();
}

fn echo(mut stream: &TcpStream, limit: Duration) -> std::io::Result<usize> {
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(b"hello\n")?;
    BufReader::new(stream).read_line(&mut String::new())
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_policy_outlasts_failed_starts_and_a_stop_outlasts_an_unlock() {
    let _turn = turn();
    let mut nodes = swarm(1, 1);
    let run = |nodes: &Nodes, line: &str| nodes.docker(MANAGER, &words(line)).unwrap();
    run(&nodes, "run -d --name stopped --restart unless-stopped IMAGE");
    run(&nodes, "run -d --name retried --restart unless-stopped -p 8081:7000 IMAGE");
    run(&nodes, "run -d --name limited --restart on-failure:2 -p 8082:7000 IMAGE");
    run(&nodes, "swarm update --autolock");
    let key = run(&nodes, "swarm unlock-key -q");
    let identity = nodes.nodes[MANAGER].state_dir().join("node.pem");
    nodes
        .until_safe("the key is encrypted", |_| Ok(!std::fs::read_to_string(&identity)?.contains("PRIVATE KEY")))
        .unwrap();
    nodes.nodes[MANAGER].terminate().unwrap();
    nodes.nodes[MANAGER].start().unwrap();
    run(&nodes, "stop -t 0 stopped");
    for name in ["retried", "limited"] {
        let pid =
            nix::unistd::Pid::from_raw(run(&nodes, &format!("inspect -f {{{{.State.Pid}}}} {name}")).parse().unwrap());
        nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL).unwrap();
        until_printed(&nodes, MANAGER, &format!("inspect -f {STATE} {name}"), "exited/0");
    }
    let manager = &nodes.nodes[MANAGER];
    let taken = [8081, 8082].map(|port| manager.ns().enter(|| TcpListener::bind(("0.0.0.0", port))).unwrap().unwrap());
    manager.command(&["swarm", "unlock"]).input(key.as_bytes()).run().unwrap();
    until_printed(&nodes, MANAGER, "inspect -f {{.RestartCount}}/{{.State.Restarting}} limited", "2/false");
    let count = |nodes: &Nodes| run(nodes, "inspect -f {{.RestartCount}} retried").parse::<u32>();
    nodes.until("starts have failed", |nodes| Ok(count(nodes)? > 2)).unwrap();
    drop(taken);
    until_printed(&nodes, MANAGER, "inspect -f {{.State.Status}} retried", "running");
    assert_eq!(run(&nodes, &format!("inspect -f {STATE} stopped limited")), "exited/0\nexited/2");
    until_printed(&nodes, MANAGER, "inspect -f {{.State.ExitCode}}:{{.State.Error}} limited", "128:port 8082/tcp");
    run(&nodes, "start stopped");
    let refused = manager.refused(&words("create --cap-add NO IMAGE")).unwrap();
    assert!(refused.contains("unknown capability"), "{refused}");
}

#[test]
fn a_container_that_the_swarm_has_lost_keeps_its_files() {
    let _turn = turn();
    let mut nodes = swarm(2, 1);
    let folder = tempfile::tempdir().unwrap();
    let [backup, note] = ["backup", "note"].map(|name| folder.path().join(name).display().to_string());
    let assert_kept = |nodes: &Nodes, name: &str| {
        docker(nodes, &format!("cp {name}:/note {note}"));
        assert_eq!(std::fs::read_to_string(&note).unwrap(), format!("{name}\n"));
    };
    let start = |nodes: &Nodes, name: &str| {
        docker(nodes, &format!("run -d --name {name} --restart always --stop-timeout 0 IMAGE"));
        docker(nodes, &format!("exec {name} /bin/sh -c echo {name} >/note"));
    };
    start(&nodes, "old");
    nodes.nodes[MANAGER].meshctl(&["swarm", "backup", &backup]).unwrap();
    start(&nodes, "new");
    nodes.docker(MANAGER, &words("create --name local IMAGE")).unwrap();
    let refused = nodes.nodes[MANAGER].refused(&["swarm", "leave"]).unwrap();
    assert!(refused.contains("last manager") && refused.contains("outside of volumes: local"), "{refused}");
    nodes.docker(MANAGER, &words("swarm leave --force")).unwrap();
    let address = nodes.nodes[MANAGER].host.ip4.to_string();
    nodes.nodes[MANAGER].meshctl(&["swarm", "restore", &backup, "--advertise-addr", &address]).unwrap();
    until_printed(&nodes, WORKER, "inspect -f {{.State.Status}} old new", "running\nexited");
    assert_refused(&nodes, "start new", "no longer known to the swarm");
    nodes.nodes[WORKER].terminate().unwrap();
    nodes.nodes[WORKER].start().unwrap();
    assert_refused(&nodes, "start new", "no longer known to the swarm");
    assert_kept(&nodes, "new");
    docker(&nodes, "rm new");
    assert_eq!(docker(&nodes, "ps -a --format {{.Names}}"), "old");

    nodes.docker(MANAGER, &words("node rm --force node2")).unwrap();
    until_printed(&nodes, WORKER, "info -f {{.Swarm.LocalNodeState}}", "error");
    assert_kept(&nodes, "old");
    assert_refused(&nodes, "swarm leave", "removes the standalone containers");
    docker(&nodes, "rm -f old");
    docker(&nodes, "swarm leave");
}
