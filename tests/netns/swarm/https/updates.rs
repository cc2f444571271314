//! The requests of a site while its replicas change, fail or sleep.

use std::time::Duration;

use harness::replicas;
use harness::ufw::Ufw;

use super::super::browser::{Browser, Server};
use super::super::{IMAGE, turn};
use super::{Web, assert_has};

const LABEL: &str = "labels: {mesh.https: 'shop.test:7000'}";

#[test]
fn no_request_is_lost_in_an_update_of_a_program_that_exits_at_once() {
    let _turn = turn();
    let Some(web) = Web::start(2) else { return };
    let deploy = |name: &str, options: &str| {
        let deploy = format!("{LABEL}, {options}");
        web.deploy("shop", &format!("--site 200 --work-ms 5 --name {name}"), &deploy).unwrap();
    };
    deploy("first", "replicas: 2");
    web.nodes.until_running(0, "mesh-https", 2).unwrap();
    let clients = web.clients("shop.test", &[]);
    deploy("second", "replicas: 2, update_config: {monitor: 1s}");
    deploy("third", "replicas: 1, update_config: {monitor: 1s, order: start-first}");
    // For a moment there is no replica at all.
    deploy("fourth", "replicas: 1, update_config: {monitor: 1s}");
    web.run("service update --force --update-monitor 1s mesh-https").unwrap();
    assert_eq!(Vec::from_iter(clients.end().unwrap().into_keys()), ["first", "fourth", "second", "third"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn an_update_fails_if_every_firewall_has_closed_the_site_since() {
    let _turn = turn();
    let Some(web) = Web::start(1) else { return };
    web.deploy("shop", "--site 200 --name first", LABEL).unwrap();
    let _closed = Ufw::enable(&web.nodes.bed, &web.nodes.nodes[0].host, &["22/tcp"]).unwrap();
    let verdict = web.deploy("shop", "--site 200 --name second", LABEL).unwrap_err();
    assert_has(&verdict, &["the firewall of every host closes port 443"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_request_that_waits_for_a_task_outlasts_the_changes_of_all_sites() {
    let _turn = turn();
    let Some(web) = Web::start(1) else { return };
    web.deploy("shop", "--site 200 --name shop", LABEL).unwrap();
    web.trust_own_root();
    let post_during = |changes: &[&str]| {
        std::thread::scope(|scope| {
            let request = scope.spawn(|| web.curl(web.address(0), "https://shop.test/", &["-d", "wait", "-m", "40"]));
            for change in changes {
                // Longer than a load, and than the delay of a site that goes.
                std::thread::sleep(Duration::from_secs(4));
                web.run(change).unwrap();
            }
            assert_has(&request.join().unwrap().unwrap(), &["name: shop", "body: 4"]);
        });
    };
    web.run("service scale shop_web=0").unwrap();
    web.nodes.until_running(0, "shop_web", 0).unwrap();
    let other = format!("service create -d --no-resolve-image -l mesh.https=blog.test:7000 {IMAGE} --site 200");
    post_during(&[&other, "service scale shop_web=1"]);
    // The proxy dials a task that refuses, until it has a configuration without that.
    replicas::of(&web.nodes, 0, "shop_web").unwrap().remove(0).ail("closed").unwrap();
    post_during(&["service update -d --force shop_web"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_site_moves_to_another_service_of_its_stack_without_a_lost_request() {
    let _turn = turn();
    let Some(web) = Web::start(1) else { return };
    let deploy = |live: &str| {
        let services = ["blue", "green"].map(|name| {
            let label = if name == live { LABEL } else { "" };
            format!("{name}: {{image: '{IMAGE}', command: --site 200 --name {name}, deploy: {{{label}}}}}")
        });
        let file = format!("services: {{{}}}", services.join(", "));
        web.run_at(0, &["stack", "deploy", "--resolve-image=never", "-c", "-", "shop"], &file).unwrap();
    };
    deploy("blue");
    let clients = web.clients("shop.test", &[]);
    deploy("green");
    assert_eq!(Vec::from_iter(clients.end().unwrap().into_keys()), ["blue", "green"]);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_release_that_answers_errors_is_rolled_back_and_each_replica_is_counted() {
    let _turn = turn();
    let Some(web) = Web::start(1) else { return };
    let options =
        format!("{LABEL}, replicas: 2, update_config: {{order: start-first, failure_action: rollback, monitor: 20s}}");
    web.deploy("shop", "--site 200 --name good", &options.replace("20s", "1s")).unwrap();
    web.trust_own_root();
    let clients = web.clients("shop.test", &[]);
    let failed = web.deploy("shop", "--site 500 --name bad", &options).unwrap_err();
    assert_has(&failed, &["rolled back because its new replicas have answered", "with 5xx, and the old ones 0 of"]);
    assert_has(&clients.end().unwrap_err().to_string(), &["500"]);
    let is_back = |_: &_| Ok(web.nodes.ask(0, "/services/shop_web")?["UpdateStatus"]["State"] == "rollback_completed");
    web.nodes.until("it is rolled back", is_back).unwrap();
    assert_has(&web.curl(web.address(0), "https://shop.test/", &[]).unwrap(), &["name: good"]);

    let site = web.site(0, "shop.test").unwrap();
    let replicas = site["Replicas"].as_array().unwrap();
    let has = |errors: bool| {
        replicas.iter().any(|it| it["Requests"] != 0 && (it["ServerErrors"] == it["Requests"]) == errors)
    };
    assert!(has(true) && has(false), "{site:#}");
    let socket = web.nodes.nodes[0].socket().display().to_string();
    let metrics =
        web.nodes.nodes[0].ns().run(["curl", "-fsS", "--unix-socket", &socket, "http://localhost/metrics"]).unwrap();
    let names = ["requests_total", "server_errors_total", "latency_microseconds_total"];
    for name in names {
        assert_has(&metrics.stdout, &[&format!("mesh_site_{name}{{service=\"shop_web\",task=\"shop_web.1.")]);
    }
    assert_has(&metrics.stdout, &["mesh_site_certificate{host=\"shop.test\",state=\"valid\"} 1"]);

    let mut command = std::process::Command::new(harness::program("meshctl").unwrap());
    command.args(["--host", &format!("unix://{socket}"), "dashboard", "--port", "0"]);
    let ((_server, address), browser) = (Server::start(&mut command, "http://"), Browser::start());
    browser.send("url", &serde_json::json!({"url": format!("http://{address}")}));
    ["shop.test", "valid", "shop_web.2", " ms"].into_iter().for_each(|text| browser.until_text("#sites", text));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_sick_replica_gets_no_request_and_a_sleeping_service_wakes() {
    let _turn = turn();
    let Some(web) = Web::start(2) else { return };
    web.deploy("shop", "--site 200", &format!("{LABEL}, replicas: 3")).unwrap();
    web.trust_own_root();
    web.nodes.until_running(0, "mesh-https", 2).unwrap();
    let sick = replicas::of(&web.nodes, 0, "shop_web").unwrap().remove(0);
    let answers = |node| web.curl(web.address(node), "https://shop.test/", &["--fail", "--max-time", "2"]).is_ok();
    (0..12).for_each(|round| assert!(answers(round % 2)));
    sick.ail("stuck").unwrap();
    // One of three requests would meet it.
    web.nodes.until("all requests are answered", |_| Ok((0..40).all(|round| answers(round % 2)))).unwrap();
    sick.ail("sound").unwrap();

    let sleeps = "mesh.autoscale.replicas: 0-1, mesh.autoscale.idle-seconds: 5";
    web.deploy("nap", "--site 200 --name nap", &format!("labels: {{mesh.https: 'nap.test:7000', {sleeps}}}")).unwrap();
    web.nodes.until_running(0, "nap_web", 0).unwrap();
    assert_has(&web.curl(web.address(1), "https://nap.test/", &["-d", "wake"]).unwrap(), &["name: nap", "body: 4"]);
}
