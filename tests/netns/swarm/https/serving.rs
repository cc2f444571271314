//! What a site gets from its label, and that it has nothing to do with the others.

use std::time::{Duration, Instant};

use harness::clients::ask;
use harness::{Transport, replicas};

use super::super::{IMAGE, TARGET, turn};
use super::{Web, assert_has};

const SHOP: &str = "--site 200 --name shop";

#[test]
fn a_label_is_all_that_a_site_takes_and_the_proxy_goes_with_the_last() {
    let _turn = turn();
    let Some(web) = Web::start(2) else { return };
    assert_eq!(web.run("service ls -q").unwrap(), "");
    web.run(&format!("service create -d --no-resolve-image --name other -p 443:7000 {IMAGE}")).unwrap();
    let labels = "replicas: 2, labels: {mesh.https: 'shop.test:7000, *.shop.test:7000', mesh.allow-from: ''}";
    assert_has(&web.deploy("shop", SHOP, labels).unwrap_err(), &["port '443' is already in use by service 'other'"]);
    assert!(!web.run("service ls").unwrap().contains("shop_web"));
    web.run("service rm other").unwrap();
    web.deploy("shop", SHOP, labels).unwrap();
    web.trust_own_root();

    let forged =
        ["-H", "X-Forwarded-For: 203.0.113.9", "-H", "X-Real-IP: 203.0.113.9", "-H", "X_Forwarded_For: 203.0.113.9"];
    let client = web.nodes.bed.clients[0].ip4;
    for address in [web.address(0), web.address(1)] {
        let seen = web
            .curl(address, "https://shop.test/a?b", &[&forged[..], &["-w", "HTTP/%{http_version}"]].concat())
            .unwrap();
        assert_has(
            &seen,
            &["name: shop", "GET /a?b ", &format!("x-forwarded-for: {client}\n"), "host: shop.test", "HTTP/2"],
        );
        assert!(!seen.contains("203.0.113.9"), "{seen}");
        let redirect = web.curl(address, "http://shop.test/a?b", &["-w", "%{http_code} %{redirect_url}"]).unwrap();
        assert_eq!(redirect, "308 https://shop.test/a?b");
    }
    assert_has(&web.curl(web.address(1), "https://any.shop.test/", &[]).unwrap(), &["name: shop"]);
    streams_and_uploads_pass(&web);
    a_prefix_leads_to_another_stack_which_does_not_reach_the_first(&web);
    wrong_changes_are_refused(&web);

    assert_has(&web.run("site ls").unwrap(), &["shop.test/api", "valid", "shop_web:7000", "shop_web.2"]);
    assert_has(&web.run("doctor").unwrap_or_else(|text| text), &["no certificate of a site ends before"]);
    web.run("stack rm shop api").unwrap();
    let is_gone = |kind: &str| !web.run(&format!("{kind} ls")).unwrap().contains("mesh-https");
    web.nodes.until("the proxy and its network are gone", |_| Ok(is_gone("service") && is_gone("network"))).unwrap();
    assert!(web.curl(web.address(1), "http://shop.test/", &[]).is_err());
}

/// Go listens with Multipath TCP where it can. Debian's kernels enable that, and this machine's may not.
#[test]
#[ignore = "is for other kernels: `cargo xtask test kernels --long`"]
fn a_site_is_served_whatever_the_kernel_offers_to_listeners() {
    let _turn = turn();
    let Some(web) = Web::start(1) else { return };
    web.deploy("shop", SHOP, "labels: {mesh.https: 'shop.test:7000'}").unwrap();
    web.trust_own_root();
    assert_has(&web.curl(web.address(0), "https://shop.test/", &[]).unwrap(), &["name: shop"]);
}

fn streams_and_uploads_pass(web: &Web) {
    let first =
        web.curl(web.address(0), "https://shop.test/stream", &["-w", "%{time_starttransfer} %{time_total}"]).unwrap();
    let times =
        Vec::from_iter(first.strip_prefix("first\nlast\n").unwrap().split(' ').map(|it| it.parse::<f64>().unwrap()));
    assert!(times[1] - times[0] > 1.0, "the proxy has held the stream back: {first}");
    let file = web.root.with_file_name("upload");
    std::fs::File::create(&file).unwrap().set_len(100 << 20).unwrap();
    let upload = web.curl(web.address(1), "https://shop.test/upload", &["-T", &file.display().to_string()]).unwrap();
    assert_has(&upload, &["body: 104857600"]);
}

fn a_prefix_leads_to_another_stack_which_does_not_reach_the_first(web: &Web) {
    let labels = "labels: {mesh.https: 'shop.test/api:7001', mesh.https.snippet: 'header X-Site api'}";
    web.deploy("api", "--site 200 --name api --port 7001", labels).unwrap();
    for (path, name) in [("api", "api"), ("api/v1", "api"), ("apiary", "shop")] {
        let seen = web.curl(web.address(0), &format!("https://shop.test/{path}"), &["-i"]).unwrap();
        assert_has(&seen, &[&format!("name: {name}"), &format!("GET /{path} ")]);
        assert_eq!(seen.contains("x-site: api"), name == "api", "{seen}");
    }
    let tasks = web.nodes.ask(0, "/tasks").unwrap();
    let shop = web.nodes.ask(0, "/services/shop_web").unwrap();
    let of_shop = tasks.as_array().unwrap().iter().filter(|task| task["ServiceID"] == shop["ID"]);
    let addresses =
        of_shop.flat_map(|task| task["NetworksAttachments"].as_array().unwrap()).map(|it| &it["Addresses"][0]);
    let addresses = addresses.chain(shop["Endpoint"]["VirtualIPs"].as_array().unwrap().iter().map(|vip| &vip["Addr"]));
    let addresses = Vec::from_iter(
        addresses.map(|cidr| cidr.as_str().unwrap().split('/').next().unwrap().parse::<std::net::IpAddr>().unwrap()),
    );
    assert_eq!(addresses.len(), 6, "each task and the service are in two networks");
    let api = replicas::of(&web.nodes, 0, "api_web").unwrap().remove(0).ns;
    for address in addresses {
        assert!(ask(&api, Transport::Tcp, address, TARGET).is_err(), "{address} is reached");
    }
    assert_eq!(web.nodes.nodes[0].resolve(&api.path(), "api_web").unwrap().len(), 1);
    for name in ["shop_web", "tasks.shop_web", "mesh-https"] {
        assert_eq!(
            web.nodes.nodes[0].resolve(&api.path(), name).unwrap_or_default(),
            [] as [std::net::IpAddr; 0],
            "{name}"
        );
    }
}

fn wrong_changes_are_refused(web: &Web) {
    let before = web.run("service ls").unwrap();
    for (deploy, cause) in [
        ("labels: {mesh.https: 'Shop.test:80'}", "site shop.test is already in use by service 'shop_web'"),
        ("labels: {mesh.https: 'blog_.test:80'}", "between its dots"),
        ("labels: {mesh.https: '*.example.com:80'}", "list the names one by one"),
        (
            "labels: {mesh.https: 'b.test:80', mesh.https.snippet: 'reverse_proxy db:5432'}",
            "\"reverse_proxy\" is not among",
        ),
        ("labels: {mesh.https: 'b.test:80', mesh.https.snippet: 'encode gzap'}", "gzap"),
        ("labels: {mesh.https: 'b.test:80', mesh.https.snippet: \"@a path_regexp (\\nabort @a\"}", "missing closing )"),
    ] {
        assert_has(&web.deploy("blog", SHOP, deploy).unwrap_err(), &[cause]);
    }
    for (line, cause) in [
        (format!("service create -d --no-resolve-image -p 80:7000 {IMAGE}"), "in use by the proxy"),
        (format!("service create -d --no-resolve-image --network mesh-https {IMAGE}"), "cannot be joined"),
        ("service rm mesh-https".to_owned(), "goes by itself"),
        ("network rm mesh-https".to_owned(), "goes by itself"),
    ] {
        assert_has(&web.run(&line).unwrap_err(), &[cause]);
    }
    assert_eq!(web.run("service ls").unwrap(), before);
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn sites_that_come_and_go_cut_no_request_and_no_websocket_of_another() {
    let _turn = turn();
    let Some(mut web) = Web::start(2) else { return };
    // No proxy runs yet that could be asked about this snippet.
    let broken = "labels: {mesh.https: 'blog.test:7000', mesh.https.snippet: 'basic_auth rot13'}";
    assert_has(&web.deploy("blog", SHOP, broken).unwrap_err(), &["Caddy refuses its label mesh.https.snippet"]);
    web.trust_own_root();
    assert_has(&web.curl(web.address(0), "https://blog.test/", &["-w", "%{http_code}"]).unwrap(), &["503"]);
    web.deploy(
        "shop",
        SHOP,
        "labels: {mesh.https: 'shop.test:7000'}, placement: {constraints: [node.hostname==node2]}",
    )
    .unwrap();
    let proxies = web.nodes.until_running(0, "mesh-https", 2).unwrap();

    let clients = web.clients("shop.test", &["websocket"]);
    web.deploy("blog", SHOP, "replicas: 2, labels: {mesh.https: 'blog.test:7000'}").unwrap();
    web.deploy("blog", SHOP, "labels: {mesh.https: 'news.test:7000', mesh.https.snippet: 'encode gzip'}").unwrap();
    assert_has(&web.curl(web.address(1), "https://news.test/", &[]).unwrap(), &["name: shop"]);
    web.run("stack rm blog").unwrap();
    web.nodes.nodes[1].terminate().unwrap();
    web.nodes.nodes[1].start().unwrap();
    web.deploy("last", SHOP, "labels: {mesh.https: 'last.test:7000'}").unwrap();
    assert!(clients.end().unwrap()["shop"] > 100);
    assert_eq!(web.nodes.running(0, "mesh-https").unwrap(), proxies);

    // Without a manager, a daemon that starts finds the keys in its proxy, and a proxy that starts gets them from its daemon.
    web.nodes.nodes[0].power_off(&web.nodes.bed).unwrap();
    web.nodes.nodes[1].kill().unwrap();
    web.nodes.nodes[1].start().unwrap();
    let saved = std::fs::read_to_string(web.nodes.nodes[1].state_dir().join("assignments.json")).unwrap();
    assert!(saved.contains("BEGIN CERTIFICATE") && !saved.contains("LS0tLS1CRUdJTiB"), "a key is on disk");
    let answers = || web.curl(web.address(1), "https://shop.test/", &[]).map(|seen| seen.contains("name: shop"));
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(4) {
        assert!(answers().unwrap());
    }
    web.nodes.nodes[1].kill_tasks().unwrap();
    web.nodes.until("the site is back", |_| answers()).unwrap();
}
