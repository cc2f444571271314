//! Everyday mistakes in services, each explained by one command.

use harness::Transport;
use harness::clients::ask;

use super::access::{meshctl, task, until_line};
use super::slots::docker;
use super::{IMAGE, TARGET, swarm, turn};

const STACK: &str = r#"
x-once: &once {restart_policy: {condition: none}}
services:
  db: {image: "whoami:1", networks: [back]}
  tag: {image: "127.0.0.1:1/shop:22"}
  port: {image: "whoami:1", ports: ["8201:80"]}
  loopback: {image: "whoami:1", entrypoint: [sh, -c, "exec -a httpd sh -f -p 127.0.0.1:8000"], ports: ["8202:8000"]}
  health: {image: "whoami:1", healthcheck: {test: [CMD, wget], interval: 200ms, retries: 1}, deploy: *once}
  memory:
    image: whoami:1
    entrypoint: [sh, -c, "x=1; while :; do x=$$x$$x; done"]
    deploy: {resources: {limits: {memory: 16M}}, <<: *once}
  loop: {image: "whoami:1", entrypoint: [sh, -c, "exit 3"], deploy: {restart_policy: {delay: 1s}}}
  nowhere: {image: "whoami:1", deploy: {placement: {constraints: [node.labels.disk==ssd]}}}
  daemon: {image: "whoami:1", entrypoint: [sh, -c, "exit 0"], ports: ["8203:80"], deploy: {restart_policy: {condition: on-failure}}}
  worker: {image: "whoami:1", entrypoint: [sh, -c, "(x=1; while :; do x=$$x$$x; done); exec /whoami"], deploy: {resources: {limits: {memory: 32M}}}}
  dump: {image: "whoami:1", entrypoint: [sh, -c, "(x=1; while :; do x=$$x$$x; done); true"], deploy: {resources: {limits: {memory: 16M}}, restart_policy: {delay: 1h}}}
  agent: {image: "whoami:1", deploy: {mode: global, placement: {constraints: [node.labels.disk==ssd]}}}
  four: {image: "whoami:1", entrypoint: [sh, -c, "exec -a httpd sh -f -p 0.0.0.0:80"], networks: [back]}
networks: {back: {enable_ipv6: true}}
"#;

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn doctor_and_explain_name_the_cause() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    let deploy = nodes.nodes[0].meshctl_command(&["stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "s"]);
    deploy.unwrap().input(STACK.as_bytes()).run().unwrap();
    for parts in [
        &["s_tag: 0/1", "shop:22"][..],
        &["nothing listens on 80/tcp in s_port.1", "it listens on 7000/tcp"],
        &["s_loopback.1", "only at 127.0.0.1", "0.0.0.0"],
        &["s_health: 0/1", "unhealthy", "wget"],
        &["s_memory: 0/1", "out of memory", "16 MiB"],
        &["s_dump has exited with 0", "out of memory", "16 MiB"],
        &["s_loop:", "crash loop", "(3)"],
        &["s_nowhere: 0/1", "no suitable node"],
        &["s_daemon.1", "exited with 0", "foreground"],
        &["s_worker.1", "1 of its processes", "lack of memory"],
        &["s_agent has no task", "constraints"],
    ] {
        assert!(!until_line(&nodes, "doctor --quiet", parts));
    }
    for (line, parts) in [
        ("explain s_port s_db:7000", &["BROKEN", "s_db is in s_back, and s_port is in s_default"][..]),
        ("explain s_port redis", &["BROKEN", "no service has the name or alias \"redis\""]),
        ("explain s_loopback port:80", &["BROKEN", "listener", "it listens on 7000/tcp"]),
        ("explain s_port memory:80", &["BROKEN", "backend", "out of memory"]),
        ("explain outside s_loopback:8202", &["BROKEN", "only at 127.0.0.1"]),
    ] {
        assert!(!until_line(&nodes, line, parts));
    }
    until_line(&nodes, "explain s_db four:80", &["s_four.1", "only at 0.0.0.0, and clients also get fd"]);
    let other = format!(
        "service create -d -q --name t_db --network name=s_back,alias=db --no-resolve-image {IMAGE} --port 7001"
    );
    docker(&nodes, &other);
    assert!(until_line(&nodes, "explain s_four db:7000", &["it listens on 7000/tcp"]));
    until_line(&nodes, "explain t_db db:7000", &["db resolves to each of s_db, t_db"]);
    docker(&nodes, "service rm t_db");
    assert!(meshctl(&nodes, "stack rm s").1);
    docker(&nodes, "node update --availability pause node2");
    assert!(meshctl(&nodes, &format!("service create -d --no-resolve-image --name two --replicas 2 {IMAGE}")).1);
    assert!(meshctl(&nodes, &format!("service create -d --no-resolve-image --name host --network host {IMAGE}")).1);
    nodes.until_running(0, "two", 2).unwrap();
    docker(&nodes, "node update --availability active node2");
    until_line(&nodes, "doctor", &["two has all its replicas on node1"]);
    docker(&nodes, "service rm two host");

    docker(&nodes, &format!("service create -d -q --name web --mode global --no-resolve-image {IMAGE}"));
    nodes.until_running(0, "web", 2).unwrap();
    assert!(until_line(&nodes, "doctor", &["service", "1 without a problem"]));
    let other = super::image_with(IMAGE, &["other"]).unwrap();
    let mut archive = Vec::new();
    other.write_tar(&mut archive).unwrap();
    nodes.nodes[1].command(&["load"]).input(&archive).run().unwrap();
    docker(&nodes, "service update -d --force --update-monitor 1s web");
    until_line(&nodes, "doctor", &["web runs different images", "web on node1", "web on node2"]);
    docker(&nodes, "service update -d --update-monitor 30s --args --nmae web");
    assert!(!until_line(&nodes, "doctor", &["web: its update is paused", "non-zero exit", "service rollback web"]));

    let edge = "--name edge --constraint node.hostname==node2 --update-order start-first -p mode=host,target=7000,published=8204";
    docker(&nodes, &format!("service create -d -q --no-resolve-image {edge} {IMAGE}"));
    nodes.until_running(0, "edge", 1).unwrap();
    docker(&nodes, "service update -d --force edge");
    until_line(&nodes, "doctor", &["edge: its update hangs", "no suitable node", "stop-first"]);
}

#[test]
fn doctor_names_a_wrong_port_and_a_program_that_hangs() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    docker(&nodes, "network create -d overlay net");
    let (client, _server) = (task(&nodes, "web", 0, ""), task(&nodes, "db", 0, "-p 5432:7000 "));
    let vip = nodes.docker(0, &["service", "inspect", "db", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}"]).unwrap();
    let vip: std::net::IpAddr = vip.split('/').next().unwrap().parse().unwrap();
    nodes.until("db answers", |_| Ok(ask(&client, Transport::Tcp, vip, TARGET).is_ok())).unwrap();
    assert!(ask(&client, Transport::Tcp, vip, 5432).is_err());
    for line in ["doctor", "explain web db:7000"] {
        until_line(&nodes, line, &["web was refused", "nothing listens on 5432/tcp in db.1", "7000/tcp"]);
    }

    let container = docker(&nodes, "ps -q -f name=^db");
    docker(&nodes, &format!("kill -s STOP {container}"));
    assert!(ask(&client, Transport::Tcp, vip, TARGET).is_err());
    for line in ["doctor", "explain web db:7000"] {
        until_line(&nodes, line, &["db.1 on node1 hangs", "wait to be accepted at 7000/tcp"]);
    }
    docker(&nodes, &format!("kill -s CONT {container}"));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_proxy_is_told_which_of_its_addresses_is_wrong() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    docker(&nodes, "network create -d overlay net");
    docker(&nodes, "network create -d overlay back");
    let (proxy, web) = (task(&nodes, "proxy", 0, ""), task(&nodes, "web", 0, "--network back "));
    let resolve = |from: &harness::Netns, name| {
        nodes.until("the name resolves", |_| Ok(!nodes.nodes[0].resolve(&from.path(), name)?.is_empty())).unwrap();
        nodes.nodes[0].resolve(&from.path(), name).unwrap()[0]
    };
    let (kept, foreign) = (resolve(&proxy, "web"), resolve(&web, "tasks.web.back"));
    assert!(ask(&proxy, Transport::Tcp, foreign, TARGET).is_err());
    for line in ["doctor", "explain proxy web"] {
        until_line(&nodes, line, &[&format!("proxy called {foreign} at 7000/tcp"), "web has that address in back"]);
    }

    docker(&nodes, "service rm web");
    nodes.until("web is gone", |_| Ok(ask(&proxy, Transport::Tcp, kept, TARGET).is_err())).unwrap();
    task(&nodes, "web", 0, "");
    assert!(ask(&proxy, Transport::Tcp, kept, TARGET).is_err());
    for line in ["doctor", "explain proxy web:7000"] {
        until_line(&nodes, line, &[&format!("proxy called {kept} at 7000/tcp"), "for web, and nobody has it now"]);
    }

    let vip = resolve(&proxy, "web");
    docker(&nodes, "service scale -d web=0");
    // A task that stops refuses calls too, before its service has no backend.
    let is_dropped = |nodes: &harness::nodes::Nodes| {
        ask(&proxy, Transport::Tcp, vip, TARGET).is_err() && meshctl(nodes, "flows").0.contains("NoBackend")
    };
    nodes.until("web has no backend", |nodes| Ok(is_dropped(nodes))).unwrap();
    until_line(&nodes, "doctor", &["web is scaled to 0", "by proxy"]);

    docker(&nodes, &format!("service create -d -q --name db --network back {IMAGE}"));
    assert!(nodes.nodes[0].resolve(&proxy.path(), "db").unwrap_or_default().is_empty());
    until_line(&nodes, "doctor", &["proxy could not resolve db", "shares no network with db"]);
    assert!(nodes.nodes[0].resolve(&proxy.path(), "dbx").unwrap_or_default().is_empty());
    until_line(&nodes, "doctor", &["proxy could not resolve dbx", "has that name"]);
    let once = "--restart-condition none --network back --entrypoint nc";
    docker(&nodes, &format!("service create -d -q --name brief {once} {IMAGE} cahce 80"));
    nodes.until("it has ended", |nodes| Ok(docker(nodes, "service ps brief").contains("non-zero exit"))).unwrap();
    until_line(&nodes, "doctor", &["brief could not resolve cahce"]);
    let deaf = task(&nodes, "deaf", 0, "--dns 127.0.0.9 ");
    assert!(nodes.nodes[0].resolve(&deaf.path(), "example.com").unwrap_or_default().is_empty());
    until_line(&nodes, "doctor", &["deaf could not resolve example.com", "no DNS server outside has answered"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn calls_out_of_an_internal_network_and_to_a_shared_alias_are_named() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    docker(&nodes, "network create -d overlay --internal net");
    let (shut, outside) = (task(&nodes, "shut", 0, ""), std::net::IpAddr::from([198, 51, 100, 1]));
    assert!(!meshctl(&nodes, "doctor").0.contains("internal"));
    (0..10).for_each(|_| assert!(ask(&shut, Transport::Tcp, outside, TARGET).is_err()));
    for line in ["doctor", "explain shut 198.51.100.1:7000"] {
        until_line(&nodes, line, &["shut", "all its networks are internal"]);
    }

    for name in ["one", "two"] {
        docker(&nodes, &format!("service create -q --name {name} --network name=net,alias=api {IMAGE}"));
    }
    let one = nodes.nodes[0].resolve(&shut.path(), "one").unwrap()[0];
    assert!(ask(&shut, Transport::Tcp, one, 81).is_err());
    until_line(&nodes, "doctor", &["api is a name of two too"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_task_in_the_hosts_network_has_only_its_own_sockets_and_a_backup_may_end() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    docker(&nodes, &format!("service create -d --name exporter --network host {IMAGE}"));
    until_line(&nodes, "explain outside exporter:2377", &["nothing listens on 2377/tcp in exporter.1"]);
    assert!(until_line(&nodes, "explain outside node1:7000", &["where exporter is in the host's network"]));

    let create = format!("service create -q --name backup --restart-delay 1h --entrypoint sh {IMAGE} -c true");
    for line in [create.as_str(), "service update -q --env-add A=1 backup", "doctor"] {
        let (said, has_passed) = meshctl(&nodes, line);
        assert!(has_passed, "{line}: {said}");
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_new_rule_leaves_an_unfinished_update_as_it_is_and_outlasts_its_rollback() {
    let _turn = turn();
    let nodes = swarm(1, 1);
    docker(&nodes, "network create -d overlay net");
    docker(&nodes, &format!("service create -q --name web --network net --replicas 2 --update-monitor 1s {IMAGE}"));
    docker(&nodes, "service update -d --entrypoint absent web");
    until_line(&nodes, "doctor", &["web: its update is paused"]);
    let inspect = |field: &str| docker(&nodes, &format!("service inspect -f {{{{.{field}}}}} web"));
    let paused = inspect("UpdateStatus.Message");
    docker(&nodes, "service update -d --label-add mesh.allow-from=proxy web");
    assert_eq!(inspect("UpdateStatus.Message"), paused);
    docker(&nodes, "service rollback -q web");
    until_line(&nodes, "service inspect web", &["rollback_completed"]);
    assert_eq!(inspect("Spec.Labels").trim(), "map[mesh.allow-from:proxy]");

    let sick = "--health-cmd false --health-interval 1s --health-retries 5 --update-monitor 20s";
    docker(&nodes, &format!("service update -d --update-failure-action rollback {sick} web"));
    docker(&nodes, "service update -d --label-add mesh.allow-from=other web");
    until_line(&nodes, "service inspect web", &["rollback_completed"]);
    assert_eq!(inspect("Spec.Labels").trim(), "map[mesh.allow-from:other]");
    assert!(
        !docker(&nodes, "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Healthcheck}} web").contains("false")
    );
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_denied_job_is_named_although_its_node_runs_nothing_else() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    docker(&nodes, "network create -d overlay net");
    task(&nodes, "db", 0, "--label mesh.allow-from=web ");
    let vip = nodes.docker(0, &["service", "inspect", "db", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}"]).unwrap();
    let job = "service create -d --name migrate --mode replicated-job --restart-condition none --network net";
    let call = format!("exec -a nc sh -w 2 {} {TARGET}", vip.split('/').next().unwrap());
    let place = ["--constraint", "node.hostname==node2", "--entrypoint", "sh", IMAGE, "-c", &call];
    nodes.docker(0, &Vec::from_iter(job.split(' ').chain(place))).unwrap();
    until_line(&nodes, "doctor", &["migrate: 0/1"]);
    until_line(&nodes, "doctor", &["db has refused migrate"]);
    until_line(&nodes, "explain migrate db", &["dropped in the last minute", "NotAllowed"]);
    // The denial has to leave the last minute, and a wait lasts only one.
    std::thread::sleep(std::time::Duration::from_secs(20));
    until_line(&nodes, "doctor", &["db has refused migrate", "during a run that has failed"]);
}

#[test]
fn a_node_answers_more_questions_than_it_has_streams() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    nodes.until("the data paths run", |nodes| Ok(!meshctl(nodes, "flows").0.contains("WARNING"))).unwrap();
    for _ in 0..300 {
        nodes.ask(0, "/mesh/flows").unwrap();
    }
    assert!(!nodes.nodes[1].current_log().unwrap().contains("refusing a stream"));
    assert!(!meshctl(&nodes, "flows").0.contains("node2"));
}

#[test]
fn gossip_that_is_blocked_for_udp_alone_is_not_taken_for_stopped_daemons() {
    let _turn = super::turn();
    let nodes = super::swarm(2, 1);
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    nodes.bed.wire.run(["nft", &format!("{chain}; add rule bridge cut frames udp dport 7946 drop")]).unwrap();
    let is_named =
        |it: &serde_json::Value| it["check"] == "7946/udp" && it.to_string().contains("although its daemon runs");
    nodes
        .until("doctor names the port", |nodes| {
            Ok(nodes.ask(0, "/doctor")?.as_array().into_iter().flatten().any(is_named))
        })
        .unwrap();
}
