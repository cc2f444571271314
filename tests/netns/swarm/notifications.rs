//! The swarm posts to a receiver at the client. Each wait for a message lasts a minute at most.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use harness::Testbed;
use harness::nodes::{NodeOptions, Nodes};

use super::{IMAGE, plan, swarm, swarm_on, turn};

const TOKEN: &str = "hook-of-the-team";
const PASSWORD: &str = "sesame";

#[derive(Default)]
struct Inbox {
    messages: Mutex<Vec<String>>,
    /// Takes requests, and answers none.
    hangs: AtomicBool,
}

pub(super) struct Receiver {
    url: String,
    inbox: Arc<Inbox>,
}

impl Receiver {
    /// Its thread ends after this.
    fn start(nodes: &Nodes) -> Result<Self> {
        let client = &nodes.bed.clients[0];
        let listener = client.ns.enter(|| TcpListener::bind((client.ip4, 0)))??;
        listener.set_nonblocking(true)?;
        let (url, inbox) = (format!("http://{}/{TOKEN}", listener.local_addr()?), Arc::new(Inbox::default()));
        let (weak, mut unanswered) = (Arc::downgrade(&inbox), Vec::new());
        std::thread::spawn(move || {
            while let Some(inbox) = weak.upgrade() {
                match listener.accept() {
                    Ok((stream, _)) if inbox.hangs.load(Ordering::Relaxed) => unanswered.push(stream),
                    Ok((stream, _)) => inbox.messages.lock().unwrap().extend(receive(&stream).unwrap()),
                    Err(_) => std::thread::sleep(Duration::from_millis(50)),
                }
            }
        });
        Ok(Self { url, inbox })
    }

    fn lines(&self) -> Vec<String> {
        let messages = self.inbox.messages.lock().unwrap();
        messages.iter().flat_map(|message| message.lines().skip(1)).map(str::to_owned).collect()
    }

    /// Waits for one line with each of these texts, and fails on any other. Forgets them.
    #[track_caller]
    pub(super) fn expect(&self, nodes: &Nodes, expected: &[&str]) {
        let has_all = |_: &Nodes| {
            let lines = self.lines();
            ensure!(expected.iter().all(|text| lines.iter().any(|line| line.contains(text))), "{lines:#?}");
            Ok(true)
        };
        nodes.until(&format!("{expected:?} is posted"), has_all).unwrap();
        let lines = self.lines();
        assert!(lines.len() == expected.len() && !lines.concat().contains(PASSWORD), "{lines:#?}");
        self.inbox.messages.lock().unwrap().clear();
    }
}

/// The text of a request to the right path.
fn receive(mut stream: &TcpStream) -> Result<Option<String>> {
    let mut reader = BufReader::new(stream);
    let head = Vec::from_iter((&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).context("no length")?;
    let mut body = vec![0; length.parse()?];
    reader.read_exact(&mut body)?;
    let is_known = head[0].starts_with(&format!("POST /{TOKEN} "));
    write!(stream, "HTTP/1.1 {} \r\ncontent-length: 0\r\n\r\n", if is_known { 200 } else { 404 })?;
    let text = serde_json::from_slice::<serde_json::Value>(&body)?["text"].as_str().map(str::to_owned);
    Ok(text.filter(|_| is_known))
}

fn meshctl(nodes: &Nodes, line: &str) -> String {
    nodes.nodes[0].meshctl(&Vec::from_iter(line.split(' '))).unwrap()
}

pub(super) fn subscribed(nodes: &Nodes) -> Receiver {
    let receiver = Receiver::start(nodes).unwrap();
    meshctl(nodes, &format!("swarm update --notify {}", receiver.url));
    receiver.expect(nodes, &["This swarm posts here"]);
    receiver
}

#[test]
#[ignore = "is slow: `cargo xtask test netns --long`"]
fn the_loss_of_the_leader_of_the_quorum_and_of_all_managers_is_posted() {
    let _turn = turn();
    let mut nodes = swarm(4, 3);
    let receiver = subscribed(&nodes);
    meshctl(
        &nodes,
        &format!("service create -q --no-resolve-image --name db --constraint node.hostname==node1 {IMAGE}"),
    );
    assert_eq!(nodes.leader(0).unwrap(), 0);
    nodes.nodes[0].power_off(&nodes.bed).unwrap();
    receiver.expect(&nodes, &["BROKEN: node node1 does not answer. Without a task: db."]);

    let follower = 3 - nodes.leader(1).unwrap();
    nodes.nodes[follower].power_off(&nodes.bed).unwrap();
    receiver.expect(&nodes, &["reaches no leader"]);
    nodes.nodes[3 - follower].power_off(&nodes.bed).unwrap();
    receiver.expect(&nodes, &["BROKEN: node node4 reaches no manager"]);

    for node in &mut nodes.nodes[..3] {
        node.plug(&nodes.bed).unwrap();
        node.start().unwrap();
    }
    receiver.expect(&nodes, &["Healed: node node1 is back.", "Healed: node node4 reaches a leader again."]);
    let on_worker =
        std::process::Command::new("grep").args(["-rl", TOKEN]).arg(nodes.nodes[3].root()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&on_worker.stdout), "", "a worker has stored the URL");
}

fn deploy(nodes: &Nodes, script: &str) -> bool {
    let file = format!(
        "services: {{app: {{image: '{IMAGE}', entrypoint: [sh, -c, '{script}'], environment: [PASSWORD={PASSWORD}],
        deploy: {{restart_policy: {{delay: 0s}}, placement: {{constraints: [node.role==manager]}}}}}}}}"
    );
    let command = nodes.nodes[0].meshctl_command(&["stack", "deploy", "--resolve-image", "never", "-c", "-", "shop"]);
    command.unwrap().input(file.as_bytes()).attempt().unwrap().status.success()
}

#[test]
fn each_trouble_is_posted_once_and_its_end_too_though_the_receiver_has_hung() {
    let _turn = turn();
    let options = |at| NodeOptions { root_disk: (at == 1).then_some(64), ..NodeOptions::default() };
    let nodes = swarm_on(Testbed::new(&plan(2)).unwrap(), 1, options);
    let receiver = subscribed(&nodes);
    let wrong = nodes.nodes[0].meshctl(&["swarm", "update", "--notify", &format!("{}-mistyped", receiver.url)]);
    assert!(format!("{:#}", wrong.unwrap_err()).contains("the receiver has answered 404"));

    receiver.inbox.hangs.store(true, Ordering::Relaxed);
    let create = "service create -d --no-resolve-image --constraint node.role==manager --restart-condition none --name";
    meshctl(&nodes, &format!("{create} once {IMAGE} --unknown"));
    let job = format!("{create} nightly --mode replicated-job -l mesh.schedule=@yearly {IMAGE} --unknown");
    meshctl(&nodes, &job);
    meshctl(&nodes, "service update -d --no-resolve-image --force nightly");
    assert!(!deploy(&nodes, "echo $$PASSWORD; exit 1"));
    let ballast = nodes.nodes[1].root().join("ballast");
    harness::disk::fill(&ballast).unwrap();
    let doctor = || nodes.nodes[0].meshctl_command(&["doctor"])?.attempt().map(|output| output.stdout);
    nodes.until("doctor warns", |_| Ok(doctor()?.contains("the receiver has not answered"))).unwrap();
    receiver.inbox.hangs.store(false, Ordering::Relaxed);
    let troubles =
        ["service once has no running task", "job nightly has failed", "stack shop has failed", "node2 is full"];
    receiver.expect(&nodes, &troubles);

    let shown = [doctor().unwrap(), meshctl(&nodes, "audit"), nodes.ask(0, "/swarm").unwrap().to_string()].concat();
    let logged = [&nodes.nodes[0], &nodes.nodes[1]].map(|node| node.log().unwrap()).concat();
    assert!(!(shown + &logged + &nodes.ask(0, "/info").unwrap().to_string()).contains(TOKEN));

    std::fs::remove_file(ballast).unwrap();
    meshctl(&nodes, "service update -d --no-resolve-image --args= once");
    meshctl(&nodes, "service rm nightly");
    assert!(deploy(&nodes, "exec /whoami"));
    receiver.expect(&nodes, &["once runs again", "nightly is removed", "shop has succeeded", "node2 has room again"]);

    // In the copy, node2 is missing, and a deployment fails.
    let backup = nodes.bed.folder("backup").unwrap().join("file").display().to_string();
    for line in [
        &format!("swarm backup {backup}"),
        "swarm leave --force",
        &format!("swarm restore --advertise-addr 192.0.2.1 --rehearsal {backup}"),
    ] {
        meshctl(&nodes, line);
    }
    assert!(!deploy(&nodes, "exit 2"));
    std::thread::sleep(Duration::from_secs(6));
    // The worker of the original has lost its manager indeed.
    assert!(receiver.lines().iter().all(|line| line.contains("node2 reaches no manager")), "{:?}", receiver.lines());
}
