//! Containers that users run by hand, in networks of the cluster or in none.

use std::net::IpAddr;

use harness::Transport;
use harness::clients::{Seen, ask};
use harness::nodes::Nodes;

use super::{IMAGE, agree, swarm, turn};

/// What a shell in a container prints: of a program there, or of the service that it asks.
#[track_caller]
fn in_container(nodes: &Nodes, node: usize, name: &str, line: &str) -> String {
    nodes.docker(node, &["exec", name, "/bin/sh", "-c", line]).unwrap()
}

/// A manager runs one, and a worker.
#[test]
fn a_container_run_by_hand_is_in_an_attachable_network() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    for (name, more) in [("front", &["--attachable"][..]), ("closed", &[])] {
        nodes.docker(0, &[&["network", "create", "-d", "overlay"], more, &[name]].concat()).unwrap();
    }
    let service = ["service", "create", "-q", "--name", "web", "--network", "front", "--replicas", "2"];
    nodes.docker(0, &[&service[..], &[IMAGE]].concat()).unwrap();

    for node in [0, 1] {
        let name = format!("box{node}");
        let run = ["run", "-d", "--name", &name, "--network", "front", "--network-alias", "alias"];
        nodes.docker(node, &[&run[..], &["-e", "FORMAT={{.Name}}", IMAGE]].concat()).unwrap();
        let answer = in_container(&nodes, node, &name, "echo | nc -w 5 web 7000");
        assert!(answer.contains("\"peer\":\"10.0."), "{answer}");
        assert_eq!(in_container(&nodes, node, &name, "echo $FORMAT"), "{{.Name}}");
        assert_eq!(nodes.docker(node, &["ps", "--filter", "is-task=false", "--format", "{{.Names}}"]).unwrap(), name);
        let addresses = "{{range $name, $of := .NetworkSettings.Networks}}{{$name}} {{$of.IPAddress}}{{end}}";
        let address = nodes.docker(node, &["inspect", "--format", addresses, &name]).unwrap();
        assert!(address.starts_with("front 10.0."), "{address}");
        let again = nodes.docker(node, &["run", "-d", "--name", &name, IMAGE]).unwrap_err();
        assert!(format!("{again:#}").contains("is already in use by container"), "{again:#}");
    }
    // From the other node, by its name.
    nodes
        .until("the other node knows the name", |nodes| {
            let answer = nodes.docker(0, &["exec", "box0", "/bin/sh", "-c", "echo | nc -w 5 box1 7000"])?;
            Ok(answer.contains("\"peer\":\"10.0."))
        })
        .unwrap();
    agree(&nodes, 0);

    let refused = nodes.docker(1, &["run", "-d", "--network", "closed", IMAGE]).unwrap_err();
    assert!(format!("{refused:#}").contains("network closed not manually attachable"), "{refused:#}");
    let refused = nodes.docker(1, &["run", "-d", "--network", "nowhere", IMAGE]).unwrap_err();
    assert!(format!("{refused:#}").contains("network nowhere not found"), "{refused:#}");
    nodes.docker(0, &["service", "rm", "web"]).unwrap();
    let refused = nodes.docker(0, &["network", "rm", "front"]).unwrap_err();
    assert!(format!("{refused:#}").contains("is in use by container box"), "{refused:#}");

    let refused = nodes.nodes[1].refused(&["swarm", "leave"]).unwrap();
    assert!(refused.contains("removes the standalone containers") && refused.contains("box1"), "{refused}");
    for node in [0, 1] {
        nodes.docker(node, &["rm", "-f", &format!("box{node}")]).unwrap();
        assert!(!nodes.docker(node, &["ps", "-a", "--format", "{{.Names}}"]).unwrap().contains("box"));
    }
    nodes.docker(0, &["network", "rm", "front"]).unwrap();
}

/// Ports of its node lead to it; a daemon that starts anew has it still.
#[test]
fn a_container_run_by_hand_in_no_network_has_ports_and_outlives_the_daemon() {
    let _turn = turn();
    let mut nodes = swarm(1, 1);
    nodes.docker(0, &["run", "-d", "--rm", "--name", "box", "-p", "8081:7000", IMAGE]).unwrap();
    let (entry, client) = (nodes.nodes[0].host.ip4, nodes.bed.clients[0].clone());
    let asked = |_: &Nodes| {
        let Seen { peer, .. } = ask(&client.ns, Transport::Tcp, entry, 8081)?;
        Ok(peer.ip() == IpAddr::from(client.ip4))
    };
    nodes.until("the port is open", asked).unwrap();
    assert_eq!(nodes.docker(0, &["port", "box"]).unwrap(), "7000/tcp -> 0.0.0.0:8081");
    nodes.nodes[0].kill().unwrap();
    nodes.nodes[0].start().unwrap();
    nodes.until("the port is open", asked).unwrap();
    // With `--rm` nothing of it stays.
    nodes.docker(0, &["stop", "box"]).unwrap();
    nodes.until("it is gone", |nodes| Ok(nodes.docker(0, &["ps", "-aq"])?.is_empty())).unwrap();
    nodes.until("its namespace is gone too", |nodes| Ok(nodes.nodes[0].spaces()?.is_empty())).unwrap();
}

/// The kernel still sends what a program has written when it ends.
#[test]
fn slow_clients_get_all_that_a_container_wrote_before_its_end() {
    const SIZE: usize = 2_000_000;
    let _turn = turn();
    let nodes = swarm(2, 1);
    // It reads the request to its empty line: the kernel resets a connection of which something was not read.
    let serve = format!(
        "exec nc -l -p 7001 -e /bin/sh -c 'while read line; do [ ${{#line}} -gt 1 ] || break; done; head -c {SIZE} /dev/zero'"
    );
    let run = ["run", "-d", "--name", "box", "-p", "8081:7001", "--entrypoint", "/bin/sh", IMAGE, "-c", &serve];
    nodes.docker(0, &run).unwrap();
    let entry = format!("http://{}:8081/", nodes.nodes[0].host.ip4);
    let slow =
        ["curl", "-s", "--http0.9", "--retry", "9", "--retry-connrefused", "--limit-rate", "500K", "-o", "/dev/null"];
    let client = &nodes.bed.clients[0].ns;
    let got = client.command(slow.into_iter().chain(["-w", "%{size_download}", &entry])).attempt().unwrap();
    assert_eq!(got.stdout, SIZE.to_string(), "{}", got.stderr);
}

/// `docker run` with its client attached, as people look around in a network; at a worker.
#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn who_runs_a_container_types_into_it_and_gets_its_exit_code() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    nodes.docker(0, &["network", "create", "-d", "overlay", "--attachable", "front"]).unwrap();
    nodes.docker(0, &["service", "create", "-q", "--name", "web", "--network", "front", IMAGE]).unwrap();
    let run = ["run", "--rm", "--network", "front", "--entrypoint", "/bin/sh"];
    let node = &nodes.nodes[1];

    let ended =
        node.command(&[&run[..], &[IMAGE, "-c", "echo | nc -w 5 web 7000; exit 7"]].concat()).attempt().unwrap();
    assert_eq!(ended.status.code(), Some(7), "{}", ended.stderr);
    assert!(ended.stdout.contains("\"peer\":\"10.0."), "{}", ended.stdout);

    let input = "a line\n".repeat(50_000);
    let copy = [&run[..], &["-i", IMAGE, "-c", "while read line; do echo $line; done; echo end >&2"]].concat();
    let copied = node.command(&copy).input(input.as_bytes()).attempt().unwrap();
    assert_eq!((copied.stdout == input, copied.stderr.as_str()), (true, "end\n"), "{} bytes", copied.stdout.len());

    let shell = format!("docker {} -it {IMAGE}", run.join(" "));
    let typed = node.typed(&shell).input(b"echo $((6 * 7)); exit 5\n").attempt().unwrap();
    assert_eq!(typed.status.code(), Some(5), "{}", typed.stdout);
    assert!(typed.stdout.contains("42"), "{}", typed.stdout);

    // What cannot start says why, and `--rm` leaves nothing of it either.
    let none = node.command(&["run", "--rm", "--entrypoint", "/no/such", IMAGE]).attempt().unwrap();
    assert_eq!(none.status.code(), Some(127), "{}", none.stderr);
    nodes
        .until("nothing of them is left", |nodes| {
            let own = ["ps", "-a", "--filter", "is-task=false", "--format", "{{.Command}} {{.Status}}"];
            let left = nodes.docker(1, &own)?;
            anyhow::ensure!(left.is_empty(), "{left}");
            Ok(true)
        })
        .unwrap();
}
