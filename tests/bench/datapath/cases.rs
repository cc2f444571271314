//! The rows of the per-packet benchmark.

use harness::Packet;
use harness::packet::{tcp, udp, vxlan};
use mesh_common::counter::Counter;

use super::driver::{FRAME, Hook, Script};
use super::fixtures::{A, B, OTHER_VTEP, PORT_A, PORT_B, PORT_REMOTE, REMOTE, Size, TARGET, VIP_B, VNI, VTEP};

const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;
const XDP_REDIRECT: u32 = 4;
const TC_REDIRECT: u32 = 7;

const ROUTER: [u8; 6] = mesh_common::addr::Mac::ROUTER.bytes;
const CLIENT: &str = "203.0.113.9:40000";
const MANY: u32 = 100_000;
/// As many flows as there are packets.
pub(super) const ENDLESS: u32 = u32::MAX;

pub(super) const ONE_SERVICE: Size = Size { services: 1, backends: 100, rules: 0 };

/// How packets are run: see `driver`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Driven,
    /// Driven, while services scale ten times a second.
    Churn,
    /// Driven, above the limit of recorded new flows.
    Flood,
    /// Driven on two CPUs at once.
    Parallel,
    /// One system call per packet.
    Single,
    /// Driven with one system call per packet, and each flow has one packet in the whole row.
    Seldom,
}

/// One row.
#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) program: &'static str,
    pub(super) hook: Hook,
    pub(super) size: Size,
    pub(super) mode: Mode,
    /// The packets at `underlay` that open the flows.
    pub(super) opening: Option<Script>,
    pub(super) script: Script,
    /// The return code and counter that every packet must get.
    pub(super) action: u32,
    pub(super) counter: Option<Counter>,
}

impl Case {
    fn new(
        name: &'static str,
        program: &'static str,
        script: Script,
        action: u32,
        counter: impl Into<Option<Counter>>,
    ) -> Self {
        Self {
            name,
            program,
            hook: if program == "underlay" { Hook::Xdp } else { Hook::Tc },
            size: ONE_SERVICE,
            mode: Mode::Driven,
            opening: None,
            script,
            action,
            counter: counter.into(),
        }
    }

    fn with(self, mode: Mode) -> Self {
        Self { mode, ..self }
    }

    fn among_rules(self, name: &'static str) -> Self {
        Self { name, size: Size { rules: 1000, ..self.size }, ..self }
    }

    fn across(mut self, services: u32, backends: u32) -> Self {
        for script in self.opening.iter_mut().chain([&mut self.script]) {
            script.services = services.min(128);
        }
        Self { size: Size { services, backends, ..self.size }, ..self }
    }

    /// What the reference balancer gets instead: as many TCP flows to as many services.
    pub(super) fn for_reference(&self, hook: Hook) -> Self {
        Self {
            hook,
            ..published(self.name, PORT_REMOTE, self.script.flows).across(self.script.services, 0).with(self.mode)
        }
    }

    /// Whether it is TCP to a published port, in a size that Katran is given too. Two CPUs are left out: they would share its table.
    pub(super) fn is_katrans_job(&self) -> bool {
        let is_same_size = self.size.services <= 128 && self.size.backends == ONE_SERVICE.backends;
        self.hook == Hook::Xdp && self.opening.is_some() && is_same_size && self.mode != Mode::Parallel
    }
}

pub(super) fn all() -> Vec<Case> {
    [known_flows(), new_flows(), from_nodes(), from_tasks()].concat()
}

/// The offsets are those of the address and the port that vary, from the first IP header.
fn script(packet: Packet, flows: u32, addr_at: usize, port_at: usize) -> Script {
    let mut frame: Vec<u8> = packet.into();
    frame.resize(FRAME, 0);
    Script { frame, flows, first: 0, services: 1, port_at: 14 + port_at, addr_at: 14 + addr_at }
}

fn from_client(packet: Packet, flows: u32) -> Script {
    script(packet, flows, 12, 20)
}

/// TCP to a published port.
fn published(name: &'static str, port: u16, flows: u32) -> Case {
    let (action, counter) =
        if port == PORT_REMOTE { (XDP_TX, Counter::Forwarded) } else { (XDP_REDIRECT, Counter::Local) };
    let packet = tcp(CLIENT, format!("{VTEP}:{port}").as_str());
    let opening = from_client(packet.clone().syn(), flows);
    let script = if flows == ENDLESS { opening.clone() } else { from_client(packet.ack(1), flows) };
    Case { opening: Some(opening), ..Case::new(name, "underlay", script, action, counter) }
}

fn known_flows() -> Vec<Case> {
    let six = script(udp("[2001:db8:9::9]:40000", format!("[2001:db8::1]:{PORT_B}").as_str()), 1, 8, 40);
    let datagrams = from_client(udp(CLIENT, format!("{VTEP}:{PORT_REMOTE}").as_str()), MANY);
    let datagrams = |name| Case::new(name, "underlay", datagrams.clone(), XDP_TX, Counter::Forwarded);
    vec![
        published("known flow, remote task", PORT_REMOTE, 1),
        published("known flow, remote task, 10 changes/s", PORT_REMOTE, 1).with(Mode::Churn),
        published("known flow, local task", PORT_B, 1),
        Case::new("known flow, local task, UDP over IPv6", "underlay", six, XDP_REDIRECT, Counter::Local),
        published("100,000 flows, remote task", PORT_REMOTE, MANY),
        published("100,000 flows, remote task, 10 changes/s", PORT_REMOTE, MANY).with(Mode::Churn),
        published("100,000 flows, local task", PORT_B, MANY),
        published("100,000 flows, 128 services", PORT_REMOTE, MANY).across(128, 100),
        published("100,000 flows, 128 services, 10 changes/s", PORT_REMOTE, MANY).across(128, 100).with(Mode::Churn),
        published("100,000 flows, 128 of 10,000 services", PORT_REMOTE, MANY).across(10_000, 2),
        published("100,000 flows, 60,000 backends", PORT_REMOTE, MANY).across(1, 60_000),
        datagrams("100,000 UDP flows"),
        datagrams("100,000 UDP flows, 10 changes/s of their service").with(Mode::Churn),
        published("200,000 flows, remote task", PORT_REMOTE, 2 * MANY),
        published("1,000,000 flows, remote task", PORT_REMOTE, 10 * MANY),
        published("flows seen seldom, remote task", PORT_REMOTE, MANY).with(Mode::Seldom),
        published("flows seen seldom, local task", PORT_B, MANY).with(Mode::Seldom),
        Case::new(
            "flow of the host: passed",
            "underlay",
            from_client(tcp(CLIENT, "198.51.100.1:443"), 1),
            XDP_PASS,
            None,
        ),
    ]
}

fn new_flows() -> Vec<Case> {
    vec![
        published("new flow, remote task", PORT_REMOTE, ENDLESS),
        published("new flow, remote task, 10 changes/s", PORT_REMOTE, ENDLESS).with(Mode::Churn),
        published("new flow, remote task, two CPUs", PORT_REMOTE, ENDLESS).with(Mode::Parallel),
        published("new flow, local task", PORT_B, ENDLESS),
        published("new flow above the flood limit, remote task", PORT_REMOTE, ENDLESS).with(Mode::Flood),
        published("new flow above the flood limit, local task", PORT_B, ENDLESS).with(Mode::Flood),
    ]
}

fn from_nodes() -> Vec<Case> {
    let tunnelled = |packet: Packet| script(vxlan(VNI, OTHER_VTEP, VTEP, packet.macs(REMOTE.mac, B.mac)), 1, 62, 70);
    let (from, to) = ("10.1.0.0:40000", format!("{}:{TARGET}", B.ip4));
    vec![
        Case::new("tunnel to task, UDP", "underlay", tunnelled(udp(from, &*to)), XDP_REDIRECT, Counter::DecapXdp),
        Case::new(
            "tunnel to task, TCP (TC)",
            "underlay_bulk",
            tunnelled(tcp(from, &*to).ack(1)),
            TC_REDIRECT,
            Counter::DecapTc,
        )
        .with(Mode::Single),
    ]
}

fn from_tasks() -> Vec<Case> {
    let case = |name, script, counter| Case::new(name, "container", script, TC_REDIRECT, counter);
    // The source address is checked, so the varying address falls on the payload.
    let to = |addr: &str, mac| {
        script(udp(&*format!("{}:40000", A.ip4), &*format!("{addr}:{TARGET}")).macs(A.mac, mac), 1, 60, 20)
    };
    let reply = |name, flows| {
        let packet = tcp(format!("{}:{TARGET}", A.ip4).as_str(), CLIENT).ack(1).macs(A.mac, ROUTER);
        Case {
            opening: published(name, PORT_A, flows).opening,
            ..case(name, script(packet, flows, 16, 22), Counter::Reply)
        }
    };
    let syn = tcp(&*format!("{}:40000", A.ip4), &*format!("{}:{TARGET}", B.ip4)).syn().macs(A.mac, B.mac);
    let known = case("task to local task (TC)", to(B.ip4, B.mac), Counter::Local);
    let new = case("task to local task, SYN (TC)", script(syn, 1, 60, 20), Counter::Local);
    vec![
        known.clone(),
        known.among_rules("task to local task, 1,000 rules (TC)"),
        new.clone(),
        new.among_rules("task to local task, SYN, 1,000 rules (TC)"),
        case("task to remote task (TC)", to(REMOTE.ip4, REMOTE.mac), Counter::Encap).with(Mode::Single),
        case("task to VIP, local task (TC)", to(VIP_B, ROUTER), Counter::Vip),
        reply("reply to a client (TC)", 1),
        reply("reply to a client, 100,000 flows (TC)", MANY),
    ]
}
