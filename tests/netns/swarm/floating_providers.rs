//! The hooks of the package, against mocks that follow the providers' documents.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::nodes::NodeOptions;
use harness::process::Cmd;
use harness::{Plan, Testbed};
use serde_json::json;

use super::floating::{meshctl, publish, until_answers, until_said};
use super::{plan, swarm_on, turn};

const HOOKS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../mesh-daemon/package/hooks");
/// The mock, on the testbed's client.
const CLOUD: &str = "http://192.0.2.101:8000";

/// The texts that a request must have, and the status and body of its answer.
type Exchange = (Vec<String>, u16, String);

fn exchange(parts: &[&str], status: u16, body: &dyn ToString) -> Exchange {
    (parts.iter().map(|part| (*part).to_owned()).collect(), status, body.to_string())
}

fn cloud(bed: &Testbed) -> TcpListener {
    let listener = bed.clients[0].ns.enter(|| TcpListener::bind("0.0.0.0:8000").unwrap()).unwrap();
    socket2::SockRef::from(&listener).set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    listener
}

#[track_caller]
fn serve(cloud: &TcpListener, exchanges: &[Exchange]) {
    for (parts, status, answer) in exchanges {
        let mut stream = BufReader::new(cloud.accept().unwrap().0);
        let head: Vec<_> = (&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        let mut body =
            vec![0; head.iter().find_map(|it| it.strip_prefix("Content-Length: ")?.parse().ok()).unwrap_or(0)];
        stream.read_exact(&mut body).unwrap();
        let request = format!("{}\n{}", head.join("\n"), String::from_utf8(body).unwrap());
        assert!(parts.iter().all(|part| request.contains(part)), "{request} lacks one of {parts:?}");
        write!(stream.get_mut(), "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{answer}", answer.len()).unwrap();
    }
}

/// A hook must make exactly these requests, and then succeed or give this reason.
#[track_caller]
fn check(cloud: &TcpListener, hook: Cmd, exchanges: &[Exchange], failure: &str) {
    let run = hook.spawn().unwrap();
    serve(cloud, exchanges);
    let output = run.wait(Duration::from_secs(60)).unwrap();
    assert!(output.status.success() == failure.is_empty() && output.stderr.contains(failure), "{output}");
}

/// A copy of Hetzner's hook with a file of settings beside it, as Notepad saves one.
fn install_hetzner(folder: &Path, node: usize) -> PathBuf {
    let (hook, settings) = (folder.join(format!("hook{node}")), folder.join(format!("settings{node}")));
    std::fs::write(&settings, format!("\u{feff}TOKEN=token\r\nAPI={CLOUD}/v1\r\nMETADATA={CLOUD}/{node}\r\n")).unwrap();
    let script = std::fs::read_to_string(format!("{HOOKS}/hetzner")).unwrap();
    std::fs::write(&hook, script.replace("/etc/mesh/hetzner.env", &settings.display().to_string())).unwrap();
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();
    hook
}

/// A run of a node up to its second page of Floating IPs, and then an assignment of this one, whose action has these states.
fn hetzner(node: usize, id: u32, states: &[&str]) -> Vec<Exchange> {
    const TOKEN: &str = "Authorization: Bearer token\n";
    let page = |number: u32, next: Option<u32>, ips: &[(u32, &str)]| {
        let ips = Vec::from_iter(ips.iter().map(|(id, ip)| json!({ "id": id, "ip": ip })));
        let answer = json!({ "floating_ips": ips, "meta": { "pagination": { "page": number, "next_page": next } } });
        exchange(&["GET /v1/floating_ips?", &format!("&page={number} "), TOKEN], 200, &answer)
    };
    let mut all = vec![
        exchange(&[&format!("GET /{node}/hetzner/v1/metadata/instance-id ")], 200, &(40 + node)),
        page(1, Some(2), &[(1, "198.51.100.70"), (2, "2001:db8::/64")]),
        page(2, None, &[(3, "198.51.100.7"), (4, "2001:db8:0:5::/64")]),
    ];
    let assign = [&format!("POST /v1/floating_ips/{id}/actions/assign "), TOKEN, &format!("\"server\": {}", 40 + node)];
    for (before, state) in ["locked"].iter().chain(states).zip(states) {
        let error = (*state == "error").then(|| json!({ "code": "action_failed", "message": "Action failed" }));
        let action = json!({ "action": { "id": 13, "status": state, "error": error } });
        all.push(match (*before, *state) {
            (_, "locked") => exchange(&assign, 423, &json!({ "error": { "code": "locked", "message": "busy" } })),
            ("locked", _) => exchange(&assign, 201, &action),
            _ => exchange(&["GET /v1/actions/13 ", TOKEN], 200, &action),
        });
    }
    all
}

#[test]
fn hetzners_hook_finds_each_address_and_succeeds_only_with_its_action() {
    let bed = Testbed::new(&plan(1)).unwrap();
    let (cloud, hook) = (cloud(&bed), install_hetzner(&bed.folder("hooks").unwrap(), 0));
    let refusal =
        exchange(&[], 401, &json!({ "error": { "code": "unauthorized", "message": "unable to authenticate" } }));
    for (address, exchanges, failure) in [
        ("198.51.100.7", hetzner(0, 3, &["locked", "running", "running", "success"]), ""),
        ("2001:db8:0:5::1", hetzner(0, 4, &["success"]), ""),
        ("198.51.100.7", hetzner(0, 3, &["running", "error"]), "has failed: Action failed"),
        ("2001:db8:5::1", hetzner(0, 0, &[]), "is no Floating IP"),
        ("198.51.100.7", vec![hetzner(0, 0, &[]).remove(0), refusal], "unauthorized: unable to authenticate"),
    ] {
        check(&cloud, bed.nodes[0].ns.command(["sh", hook.to_str().unwrap(), address, "lo"]), &exchanges, failure);
    }
}

#[test]
fn the_hook_for_aws_signs_its_call_and_waits_for_the_address() {
    const CARD: &str = "network/interfaces/macs/02:00:00:00:00:01";
    let bed = Testbed::new(&plan(1)).unwrap();
    let cloud = cloud(&bed);
    let get = |path: &str, body: &str| {
        exchange(&[&format!("GET /latest/meta-data/{path} "), "metadata-token: imds"], 200, &body)
    };
    let run = |address: &str, (status, body): (u16, &str), lists: &[&str]| {
        let signed = [
            "POST / ",
            "AWS4-HMAC-SHA256 Credential=KEY/",
            "/eu-west-1/ec2/aws4_request",
            "X-Amz-Security-Token: a/b+=",
        ];
        let call =
            ["=AssignPrivateIpAddresses&", "AllowReassignment=true", &format!("Id=eni-1&PrivateIpAddress.1={address}")];
        let first = [
            exchange(&["PUT /latest/api/token ", "token-ttl-seconds"], 200, &"imds"),
            get(&format!("{CARD}/interface-id"), "eni-1"),
            get("placement/region", "eu-west-1"),
            get("iam/security-credentials/", "node"),
            get(
                "iam/security-credentials/node",
                r#"{"AccessKeyId": "KEY", "SecretAccessKey": "c/d+", "Token": "a/b+="}"#,
            ),
            exchange(&[&signed[..], &call].concat(), status, &body),
        ];
        Vec::from_iter(first.into_iter().chain(lists.iter().map(|list| get(&format!("{CARD}/local-ipv4s"), list))))
    };
    let accepted = (200, "<AssignPrivateIpAddressesResponse><return>true</return></AssignPrivateIpAddressesResponse>");
    let refused = (
        403,
        "<Response><Errors><Error><Code>UnauthorizedOperation</Code>\n<Message>No.</Message></Error></Errors></Response>",
    );
    for (address, exchanges, failure) in [
        ("192.0.2.200", run("192.0.2.200", accepted, &["192.0.2.1", "192.0.2.1\n192.0.2.200"]), ""),
        ("192.0.2.20", run("192.0.2.20", accepted, &["192.0.2.200", "192.0.2.20\n192.0.2.200"]), ""),
        ("192.0.2.200", run("192.0.2.200", refused, &[]), "UnauthorizedOperation: No."),
        ("fd00:2::200", Vec::new(), "only IPv4"),
    ] {
        let hook = bed.nodes[0].ns.command([&format!("{HOOKS}/aws"), address, "eth0"]);
        check(
            &cloud,
            hook.env("AWS_EC2_METADATA_SERVICE_ENDPOINT", CLOUD).env("AWS_ENDPOINT_URL_EC2", CLOUD),
            &exchanges,
            failure,
        );
    }
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn a_hook_is_retried_and_runs_only_on_a_holder_that_sees_its_gateway() {
    let _turn = turn();
    let bed = Testbed::new(&Plan { public: true, ..plan(2) }).unwrap();
    // The router stands for all addresses, and its echo would pass for that of a living holder.
    bed.outside.sysctl("net/ipv4/icmp_echo_ignore_all", "1").unwrap();
    let (folder, cloud) = (bed.folder("hooks").unwrap(), cloud(&bed));
    let arguments = |at| vec![format!("--address-hook={}", install_hetzner(&folder, at).display())];
    let nodes = swarm_on(bed, 1, |at| NodeOptions { arguments: arguments(at), ..NodeOptions::default() });
    publish(&nodes);
    let (client, routed) = (&nodes.bed.clients[0], IpAddr::from([198, 51, 100, 7]));
    let lead_to = |at: usize| {
        client.ns.ip(&[format!("route replace {routed} via {}", nodes.nodes[at].host.ip4)]).unwrap();
        until_answers(&nodes, routed);
    };

    meshctl(&nodes, 0, "address add 198.51.100.7");
    let (holder, other) = nodes.holder(routed).map(|holder| (holder, 1 - holder)).unwrap();
    serve(&cloud, &hetzner(holder, 3, &["running", "error"]));
    until_said(&nodes, other, "address ls", "failed with exit code 1");
    serve(&cloud, &hetzner(holder, 3, &["running", "success"]));
    until_said(&nodes, other, "address ls", "succeeded");
    lead_to(holder);

    // As the network scripts of Amazon Linux do every minute.
    let own = nodes.nodes[holder].ns();
    own.ip(&[format!("address replace {routed}/32 dev lo")]).unwrap();
    nodes
        .until("it is marked again", |_| Ok(own.run(["ip", "address", "show", "lo"])?.stdout.contains("metric")))
        .unwrap();
    assert_eq!(nodes.having(routed).unwrap(), [holder]);

    let cable =
        |state: &str| nodes.bed.outside.ip(&[format!("link set {} {state}", nodes.nodes[other].host.port)]).unwrap();
    cable("down");
    nodes.nodes[holder].unplug(&nodes.bed).unwrap();
    until_said(&nodes, other, "doctor", "no node holds 198.51.100.7");
    cloud.set_nonblocking(true).unwrap();
    assert!(cloud.accept().is_err(), "a node without a gateway has run its hook");
    cloud.set_nonblocking(false).unwrap();
    cable("up");
    serve(&cloud, &hetzner(other, 3, &["success"]));
    lead_to(other);
}
