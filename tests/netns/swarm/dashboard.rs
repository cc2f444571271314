//! The dashboard of a real swarm in Chromium: it is green only while nothing is wrong.

use serde_json::json;

use super::browser::{Browser, Server};
use super::slots::docker;
use super::{IMAGE, swarm, turn};

#[test]
fn the_dashboard_shows_a_blocked_tunnel_a_crash_loop_and_a_lost_quorum() {
    let _turn = turn();
    let mut nodes = swarm(2, 2);
    docker(&nodes, &format!("service create -d --no-resolve-image --name web --mode global -p 8080:7000 {IMAGE}"));
    docker(&nodes, &format!("service create -d --no-resolve-image --name db --mount src=pgdata,dst=/data {IMAGE}"));
    let mut command = std::process::Command::new(harness::program("meshctl").unwrap());
    command.args(["--host", &format!("unix://{}", nodes.nodes[0].socket().display()), "dashboard", "--port", "0"]);
    let ((_server, address), browser) = (Server::start(&mut command, "http://"), Browser::start());
    browser.send("url", &json!({"url": format!("http://{address}")}));
    for (part, text) in
        [("#load .good", "CPU"), ("#load .good", "MiB"), ("#nodes .meters", "CPU"), ("#nodes .meters", "Memory")]
    {
        browser.until_text(part, text);
    }
    ["pgdata", "node", "0 MiB", "bound"].into_iter().for_each(|text| browser.until_text("#volumes", text));
    assert_eq!(browser.eval("document.querySelectorAll('#trouble .bad, #verdict .bad').length"), 0);

    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    nodes.bed.wire.run(["nft", &format!("{chain}; add rule bridge cut frames udp dport 4789 drop")]).unwrap();
    browser.until_text("#verdict", "broken");
    browser.until_text("#trouble", "4789");
    nodes.bed.wire.run(["nft", "delete table bridge cut"]).unwrap();

    docker(&nodes, &format!("service create -d --no-resolve-image --name loop --restart-delay 1s {IMAGE} --nmae"));
    browser.until_text("#trouble", "failed: crash loop");
    browser.until_text("#trouble", "in a crash loop");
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
