//! The dashboard of a real swarm in Chromium: it is green only while nothing is wrong.

use harness::nodes::Nodes;
use nix::sys::signal::Signal;
use serde_json::json;

use super::browser::{Browser, Server};
use super::slots::docker;
use super::volume_moves::{assert_said, copy_by_hand, create, meshctl, node_of};
use super::{IMAGE, swarm, turn};

fn open(nodes: &Nodes) -> (Server, Browser) {
    let mut command = std::process::Command::new(harness::program("meshctl").unwrap());
    command.args(["--host", &format!("unix://{}", nodes.nodes[0].socket().display()), "dashboard", "--port", "0"]);
    let ((server, address), browser) = (Server::start(&mut command, "http://"), Browser::start());
    browser.send("url", &json!({"url": format!("http://{address}")}));
    (server, browser)
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_dashboard_shows_a_blocked_tunnel_a_crash_loop_and_a_lost_quorum() {
    let _turn = turn();
    let mut nodes = swarm(2, 2);
    docker(&nodes, &format!("service create -d --no-resolve-image --name web --mode global -p 8080:7000 {IMAGE}"));
    docker(&nodes, &format!("service create -d --no-resolve-image --name db --mount src=pgdata,dst=/data {IMAGE}"));
    let (_server, browser) = open(&nodes);
    for (part, text) in
        [("#load .good", "CPU"), ("#load .good", "iB"), ("#nodes .meters", "CPU"), ("#nodes .meters", "Memory")]
    {
        browser.until_text(part, text);
    }
    ["pgdata", "node", "0 B", "bound"].into_iter().for_each(|text| browser.until_text("#volumes", text));
    assert_eq!(browser.eval("document.querySelectorAll('#trouble .bad, #verdict .bad').length"), 0);

    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    nodes.bed.wire.run(["nft", &format!("{chain}; add rule bridge cut frames udp dport 4789 drop")]).unwrap();
    browser.until_text("#verdict", "broken");
    browser.until_text("#trouble", "4789");
    nodes.bed.wire.run(["nft", "delete table bridge cut"]).unwrap();

    docker(&nodes, &format!("service create -d --no-resolve-image --name loop --restart-delay 1s {IMAGE} --nmae"));
    browser.until_text("#trouble", "failed: crash loop");
    browser.until_text("#trouble", "in a crash loop");
    browser.until(
        "[...document.querySelectorAll('#trouble li')].filter(it => it.textContent.includes('loop')).length === 1",
    );
    let file = format!("services: {{slow: {{image: '{IMAGE}', healthcheck: {{test: 'false', start_period: 1h}}}}}}");
    let deploy =
        nodes.nodes[0].meshctl_command(&["stack", "deploy", "-d", "--resolve-image=never", "-c", "-", "s"]).unwrap();
    deploy.input(file.as_bytes()).run().unwrap();
    browser.until_text("#trouble", "deployment: verifying");

    nodes.nodes[1].kill().unwrap();
    browser.until_text("#trouble", "no leader");
    browser.press("/web");
    browser.until_text("#others", "unknown");
    assert_eq!(browser.eval("document.querySelectorAll('.card.good, .box.good, .task.good').length"), 0);
    let doctor = nodes.nodes[0].meshctl_command(&["doctor"]).unwrap().attempt().unwrap().stdout;
    assert!(doctor.contains("all 4 is unknown") && !doctor.contains("without a problem"), "{doctor}");
}

#[test]
fn the_dashboard_follows_a_move_a_job_and_a_rollback_and_names_a_hung_daemon() {
    let _turn = turn();
    let nodes = swarm(2, 1);
    copy_by_hand(&nodes, 1, "data");
    create(&nodes, "db", "--mount src=data,dst=/data");
    let deploy = |services: &str, options: &str| {
        let line = format!("stack deploy {options} --resolve-image=never -c - shop");
        let command = nodes.nodes[0].meshctl_command(&Vec::from_iter(line.split(' '))).unwrap();
        command.input(format!("services: {{{services}}}").as_bytes()).attempt().unwrap()
    };
    let job = |script: &str| {
        let policy = "{mode: replicated-job, restart_policy: {condition: none}}";
        format!("report: {{image: '{IMAGE}', entrypoint: [sh, -c, '{script}'], deploy: {policy}}}")
    };
    assert_said(&deploy(&job("echo sent"), "--detach=false"), true, "has converged");
    let (_server, browser) = open(&nodes);
    browser.until_text("#others", "1 completed");
    browser.eval("[...document.querySelectorAll('#others .card')].at(-1).click()");
    browser.until_text("#logs", "sent");

    assert_eq!(node_of(&nodes, "db"), "node2");
    assert_said(&meshctl(&nodes, "volume move data --to node1"), true, "is on node node1");
    let rows = "[...document.querySelectorAll('#volumes tr:has(td)')].map(it => it.textContent).join(' ')";
    browser
        .until(&format!(r"/^datadbnode1[1-9]\d* K?i?Bbound data\.moved-\w+node2[1-9]\d* K?i?Bold copy$/.test({rows})"));

    assert_said(&deploy(&job("exit 3"), "--rollback-on-failure"), false, "rolled back");
    ["shop_report failed", "(3)", "rolled back"]
        .into_iter()
        .for_each(|text| browser.until_text("#stacks .failure", text));

    nodes.nodes[0].signal(Signal::SIGSTOP).unwrap();
    browser.until_text("#error", "docker.sock does not answer");
    nodes.nodes[0].signal(Signal::SIGCONT).unwrap();
    browser.until("document.querySelector('#error').hidden");
}
