//! The certificates of sites: from an authority, through failures and restores, and from a user.

use std::time::{Duration, Instant};

use harness::Testbed;
use harness::floating::FLOATING;
use harness::https::Authority;
use harness::nodes::NodeOptions;
use harness::ufw::Ufw;

use super::super::alerts::{METRICS_PORT, SITE_ALERT, prometheus, until_firing};
use super::super::{IMAGE, plan, turn};
use super::{Web, assert_has};

const HOST: &str = "shop.example.com";
const URL: &str = "https://shop.example.com/";
const LABEL: &str = "labels: {mesh.https: 'shop.example.com:7000'}";

fn start(count: u8, life: Duration) -> Option<(Authority, Web)> {
    let bed = Testbed::new(&plan(count)).unwrap();
    let authority = Authority::start(&bed, life).unwrap();
    let mut web = Web::start_on(bed, count.into(), &authority.node_options())?;
    web.root = authority.root();
    web.run(&format!("swarm update --acme-directory {}", authority.directory)).unwrap();
    Some((authority, web))
}

#[test]
fn a_first_certificate_waits_for_the_firewall_and_the_name_and_survives_a_restore() {
    let _turn = turn();
    let Some((authority, web)) = start(1, Duration::from_hours(90 * 24)) else { return };
    let ufw = Ufw::enable(&web.nodes.bed, &web.nodes.nodes[0].host, &["22/tcp", "443/tcp"]).unwrap();
    assert_has(&web.deploy("shop", "--site 200", LABEL).unwrap_err(), &["the firewall of every host closes port 80"]);
    assert_eq!(authority.orders().unwrap(), 0);

    ufw.run("allow 80/tcp").unwrap();
    let verdict = web.deploy("shop", "--site 200", LABEL).unwrap();
    assert_has(&verdict, &["WARNING: shop.example.com has no certificate yet", "check its DNS records"]);
    assert_has(&web.run("doctor").unwrap_err(), &["shop.example.com has no certificate yet"]);
    let backup = web.root.with_file_name("backup").display().to_string();
    web.run(&format!("swarm backup {backup}.early")).unwrap();
    authority.point(HOST, web.address(0)).unwrap();
    let answers = || web.curl(web.address(0), URL, &["--fail", "-w", "%{certs}"]);
    web.nodes.until("the site has its certificate", |_| answers().map(|_| true)).unwrap();
    assert_eq!(authority.orders().unwrap(), 2);

    let (certificate, end) = (answers().unwrap(), web.site(0, HOST).unwrap()["Certificate"].take());
    let serial = certificate.lines().find(|line| line.starts_with("Serial Number")).unwrap();
    web.run(&format!("swarm backup {backup}")).unwrap();
    let restore = |options: &str| {
        web.run("swarm leave --force").unwrap();
        web.nodes.until("no task is left", |nodes| Ok(nodes.nodes[0].spaces()?.is_empty())).unwrap();
        web.run(&format!("swarm restore --advertise-addr {} {options}", web.address(0))).unwrap();
    };
    restore(&format!("--rehearsal {backup}.early"));
    let error = || Ok(web.site(0, HOST)?["Error"].to_string());
    web.nodes.until("the rehearsal says so", |_| error().map(|text: String| text.contains("is a rehearsal"))).unwrap();
    restore(&backup);
    web.nodes.until("the site is back", |_| Ok(answers()?.contains(serial))).unwrap();
    assert_eq!((authority.orders().unwrap(), &web.site(0, HOST).unwrap()["Certificate"]), (2, &end));
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_site_outlives_the_host_of_its_leader_whose_successor_renews_the_certificate() {
    let _turn = turn();
    let Some((authority, mut web)) = start(3, Duration::from_secs(75)) else { return };
    web.run(&format!("address add {FLOATING}/24")).unwrap();
    authority.point(HOST, FLOATING).unwrap();
    let verdict = web.deploy("shop", "--site 200", &format!("{LABEL}, replicas: 3")).unwrap();
    assert!(!verdict.contains("WARNING"), "{verdict}");
    web.curl(FLOATING, URL, &["--fail"]).unwrap();
    web.nodes.until_running(0, "mesh-https", 3).unwrap();

    let leader = web.nodes.leader(0).unwrap();
    let other = (leader + 1) % 3;
    web.nodes.until_standby(leader).unwrap();
    web.nodes.move_address(FLOATING, leader).unwrap();
    let end = web.site(other, HOST).unwrap()["Certificate"]["NotAfter"].take();
    web.nodes.nodes[leader].power_off(&web.nodes.bed).unwrap();
    let died = Instant::now();
    let answers = || web.curl(FLOATING, URL, &["--fail", "--max-time", "1", "--connect-timeout", "0.3"]).is_ok();
    web.nodes.until("the site answers again", |_| Ok((0..3).any(|_| answers()))).unwrap();
    println!("HTTPS answered again after {:?}", died.elapsed());

    let is_renewed = |_: &_| Ok(web.site(other, HOST)?["Certificate"]["NotAfter"] != end);
    web.nodes.until("the certificate is renewed", is_renewed).unwrap();
    let first_end: jiff::Timestamp = end.as_str().unwrap().parse().unwrap();
    let of_first = format!("Expire date:{}", first_end.strftime("%b %e %H:%M:%S"));
    let served = |_: &_| {
        web.curl(FLOATING, URL, &["-w", "%{certs}"]).map(|it| it.contains("Expire date:") && !it.contains(&of_first))
    };
    web.nodes.until("the proxy has it", served).unwrap();
}

/// A certificate that ends in so many days, and its key.
fn self_signed(name: &str, days: u64) -> [String; 2] {
    let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
    let now = Duration::from_secs(jiff::Timestamp::now().as_second().unsigned_abs());
    params.not_after = (std::time::UNIX_EPOCH + now + Duration::from_hours(days * 24)).into();
    let key = rcgen::KeyPair::generate().unwrap();
    [params.self_signed(&key).unwrap().pem(), key.serialize_pem()]
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_user_supplies_a_wildcard_as_secrets_and_is_warned_before_it_ends() {
    let _turn = turn();
    let arguments = vec![format!("--metrics-addr=0.0.0.0:{METRICS_PORT}")];
    let options = NodeOptions { arguments, own_clock: true, ..NodeOptions::default() };
    let Some(web) = Web::start_on(Testbed::new(&plan(1)).unwrap(), 1, &options) else { return };
    let [made, other] = ["*.example.com", "example.org"].map(|name| self_signed(name, 40));
    std::fs::write(&web.root, &made[0]).unwrap();
    for (name, text) in [("crt", &made[0]), ("key", &made[1]), ("other-crt", &other[0]), ("other-key", &other[1])] {
        web.run_at(0, &["secret", "create", name, "-"], &format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    }
    let create = |chain: &str, key: &str| {
        let labels =
            format!("-l mesh.https=*.example.com:7000 -l mesh.https.certificate={chain} -l mesh.https.key={key}");
        web.run(&format!("service create --no-resolve-image --name shop {labels} {IMAGE} --site 200 --name shop"))
    };
    assert_has(&create("crt", "other-key").unwrap_err(), &["the key is not that of the first certificate"]);
    assert_has(&create("other-crt", "other-key").unwrap_err(), &["is for [\"example.org\"]"]);
    assert_has(&create("crt", "none").unwrap_err(), &["\"none\", which does not exist"]);
    create("crt", "key").unwrap();
    assert_has(&web.curl(web.address(0), URL, &[]).unwrap(), &["name: shop"]);
    assert_has(&web.run("secret rm key").unwrap_err(), &["in use by the sites of service shop"]);

    // A stack's files are renewed by the next deployment.
    let files = ["chain", "key"].map(|name| web.root.with_file_name(name));
    let labels = "{mesh.https: 'example.org:7000', mesh.https.certificate: chain, mesh.https.key: key}";
    let secrets = format!("{{chain: {{file: {:?}}}, key: {{file: {:?}}}}}", files[0], files[1]);
    let service = format!("{{image: '{IMAGE}', command: --site 200, deploy: {{labels: {labels}}}}}");
    let file = format!("{{services: {{web: {service}}}, secrets: {secrets}}}");
    let deploy = |pair: &[String; 2]| {
        files.iter().zip(pair).for_each(|(file, text)| std::fs::write(file, text).unwrap());
        web.run_at(0, &["stack", "deploy", "--resolve-image=never", "-c", "-", "blog"], &file)
    };
    for pair in [other, self_signed("example.org", 40)] {
        deploy(&pair).unwrap();
        std::fs::write(&web.root, &pair[0]).unwrap();
        web.curl(web.address(0), "https://example.org/", &["--fail"]).unwrap();
    }
    assert_has(&deploy(&self_signed("example.org", 0)).unwrap_err(), &["has expired at"]);
    web.curl(web.address(0), "https://example.org/", &["--fail"]).unwrap();

    web.nodes.nodes[0].set_clock(11 * 24 * 3600).unwrap();
    let doctor = || web.run("doctor").unwrap_or_else(|text| text);
    web.nodes.until("doctor warns", |_| Ok(doctor().contains("the certificate of *.example.com expires at"))).unwrap();
    let _prometheus = prometheus(&web.nodes).unwrap();
    until_firing(&web.nodes, &[(SITE_ALERT, "*.example.com is expiring")]);
}
