//! Finds the nodes that gossip hears and whose tunnel carries nothing, by [probes](mesh_datapath::sightings).
//!
//! A round asks a few nodes in turn, so its cost does not grow with the swarm. A node that misses most of its echoes asks more, and says so
//! by gossip, upon which all others ask it.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_base::atomic_file;
use mesh_base::report::chain;
use mesh_datapath::desired::PairEncryption;
use mesh_datapath::sightings::{EspProber, Prober};
use mesh_datapath::{Desired, Pins};
use mesh_model::assignment::Assignments;
use mesh_model::id::NodeId;
use tokio::sync::watch;

use super::encryption::{self, Stages};
use super::node_report::TunnelState;
use crate::datapath::status::DatapathStatus;
use crate::desired::INGRESS_VNI;
use crate::desired::status::DesiredStatus;

/// The file that has the verdict while a tunnel is broken, so that the next daemon sends no clients into it.
pub(crate) const FILE: &str = "tunnels.json";
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The nodes that a round asks without a suspicion.
const ROUND_SIZE: usize = 8;
/// The nodes that a round asks while this node misses most of its echoes.
const MAX_ROUND_SIZE: usize = 256;
/// Rounds without an echo after which a tunnel is broken. One that has never worked gets twice as many: its other end may still be
/// learning of this node.
const MAX_MISSES: u8 = 4;
/// The probes of a round for a node that has missed one, against packet loss.
const REPETITIONS: usize = 3;

/// The living nodes that could echo, with what they say of themselves.
pub(crate) type Targets = BTreeMap<NodeId, TunnelState>;

/// What the probes have found.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Tunnels {
    pub(crate) own: TunnelState,
    pub(crate) broken: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Record {
    misses: u8,
    has_worked: bool,
    /// The last round that has asked it.
    round: u64,
}

/// Decides whom to ask, and judges. Pure.
#[derive(Debug, Default)]
struct Rounds {
    records: BTreeMap<NodeId, Record>,
    round: u64,
    misses_most: bool,
}

impl Rounds {
    /// Takes the results of the last round. A node that is starting keeps its verdict.
    fn judge(&mut self, targets: &Targets, results: &[(NodeId, bool)]) -> Tunnels {
        self.records =
            targets.keys().map(|node| (*node, self.records.get(node).copied().unwrap_or_default())).collect();
        let (mut trusted, mut missed) = (0, 0);
        for (node, has_echo) in results.iter().filter(|(node, _)| targets.get(node) > Some(&TunnelState::Starting)) {
            let record = self.records.entry(*node).or_default();
            (trusted, missed) =
                (trusted + usize::from(record.misses == 0), missed + usize::from(record.misses == 0 && !has_echo));
            record.misses = if *has_echo { 0 } else { record.misses.saturating_add(1) };
            record.has_worked |= has_echo;
        }
        self.misses_most = if trusted == 0 { self.misses_most } else { 2 * missed > trusted };
        let is_broken = |record: &Record| record.misses >= if record.has_worked { MAX_MISSES } else { 2 * MAX_MISSES };
        let broken =
            BTreeSet::from_iter(self.records.iter().filter(|(_, record)| is_broken(record)).map(|(node, _)| *node));
        let suspects = self.records.values().filter(|record| record.misses > 0).count();
        let is_isolated = !broken.is_empty() && 2 * suspects > targets.len();
        Tunnels { own: if is_isolated { TunnelState::Isolated } else { TunnelState::Sound }, broken }
    }

    /// The nodes of the next round, with the number of probes for each.
    fn next(&mut self, targets: &Targets) -> Vec<(NodeId, usize)> {
        self.round += 1;
        let ready = self.records.iter_mut().filter(|(node, _)| targets.get(node) > Some(&TunnelState::Starting));
        let (suspects, mut others): (Vec<_>, Vec<_>) =
            ready.partition(|(node, record)| record.misses > 0 || targets.get(node) == Some(&TunnelState::Isolated));
        others.sort_by_key(|(_, record)| record.round);
        others.truncate(if self.misses_most { MAX_ROUND_SIZE } else { ROUND_SIZE });
        let ask = |(node, record): (&NodeId, &mut Record)| {
            record.round = self.round;
            (*node, if (1..MAX_MISSES).contains(&record.misses) { REPETITIONS } else { 1 })
        };
        suspects.into_iter().chain(others).map(ask).collect()
    }
}

pub(crate) fn load(file: &Path) -> Tunnels {
    atomic_file::read_json(file).ok().flatten().unwrap_or_default()
}

fn save(file: &Path, tunnels: &Tunnels) -> std::io::Result<()> {
    if tunnels.broken.is_empty() {
        atomic_file::remove(file)
    } else {
        atomic_file::write_volatile(file, &serde_json::to_vec(tunnels)?, 0o600)
    }
}

/// The component that sends the probes.
pub(crate) struct Probes {
    pub(crate) own: NodeId,
    pub(crate) pins: Pins,
    /// Where `found` is kept, and where `steps` are.
    pub(crate) file: PathBuf,
    pub(crate) steps_file: PathBuf,
    pub(crate) assignments: watch::Receiver<Assignments>,
    pub(crate) datapath: watch::Receiver<DatapathStatus>,
    pub(crate) desired_status: watch::Receiver<DesiredStatus>,
    pub(crate) desired: watch::Receiver<Option<Arc<Desired>>>,
    pub(crate) targets: watch::Receiver<Targets>,
    pub(crate) found: watch::Sender<Tunnels>,
    /// The steps towards [`encryption`] that echoes have led to.
    pub(crate) steps: watch::Sender<Stages>,
}

impl Probes {
    /// Probes for ever.
    pub(crate) async fn run(self) {
        let (mut rounds, mut esp) = (Rounds::default(), EspProber::default());
        let broken = self.found.borrow().broken.clone();
        rounds.records.extend(broken.into_iter().map(|node| (node, Record { misses: u8::MAX, ..Record::default() })));
        // The nodes that the last round has asked about their tunnels, and all to which it has sent anything.
        let (mut asked, mut probed) = (Vec::new(), BTreeMap::<NodeId, IpAddr>::new());
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let (before, sent, targets) = (take(&mut asked), take(&mut probed), self.targets.borrow().clone());
            let endpoint = |Desired { node, .. }: &Desired| SocketAddr::new(node.vtep, node.vxlan_port);
            let own = self.desired.borrow().as_deref().map(endpoint);
            let Some(own) = own.filter(|_| self.datapath.borrow().is_working()) else { continue };
            let Some(mut prober) = Prober::open(&self.pins, own.ip()) else { continue };
            let echoes = BTreeMap::from_iter(sent.into_iter().map(|(node, vtep)| (node, prober.take_echo(vtep))));
            let has_echo = |node| echoes.get(&node).is_some_and(|bits| *bits != 0);
            let results = Vec::from_iter(before.into_iter().map(|node| (node, has_echo(node))));
            self.publish(rounds.judge(&targets, &results)).await;
            let stages = self.desired_status.borrow().stages.clone();
            self.take_steps(&stages, &echoes).await;
            let mut send = |node, is_encrypted| {
                let vteps = self.assignments.borrow().members.get(&node)?.vteps.clone();
                let to = SocketAddr::new(vteps.into_iter().find(|vtep| vtep.is_ipv4() == own.is_ipv4())?, own.port());
                probed.insert(node, to.ip());
                if is_encrypted { esp.send(own.ip(), to, INGRESS_VNI) } else { prober.send(to, INGRESS_VNI) }.ok()
            };
            for (node, probes) in rounds.next(&targets) {
                let is_encrypted = stages.get(&node) >= Some(&PairEncryption::Sending);
                asked.extend((0..probes).all(|_| send(node, is_encrypted).is_some()).then_some(node));
            }
            let is_switching = |stage| matches!(stage, PairEncryption::Probing | PairEncryption::Sending);
            let switching = Vec::from_iter(stages.iter().filter(|(_, stage)| is_switching(**stage)));
            // In turn, so that those which never answer keep no other waiting.
            let first = (rounds.round as usize * MAX_ROUND_SIZE).checked_rem(switching.len()).unwrap_or(0);
            for (node, _) in switching.iter().cycle().skip(first).take(switching.len().min(MAX_ROUND_SIZE)) {
                send(**node, true);
            }
        }
    }

    async fn publish(&self, tunnels: Tunnels) {
        if *self.found.borrow() != tunnels {
            self.found.send_replace(tunnels.clone());
            let file = self.file.clone();
            let _only_a_hint = tokio::task::spawn_blocking(move || save(&file, &tunnels)).await;
        }
    }

    /// Stores the steps that the echoes allow, and then takes them. It forgets those with members that are no longer to encrypt.
    async fn take_steps(&self, stages: &Stages, echoes: &BTreeMap<NodeId, u32>) {
        let mut steps = self.steps.borrow().clone();
        {
            let assignments = &self.assignments.borrow();
            // `stages` may be older than the assignments.
            let wanted = encryption::stages(assignments, self.own, &Stages::new());
            let is_known = |node: &NodeId| assignments.members.contains_key(node);
            steps.retain(|node, _| wanted.contains_key(node) || !is_known(node) || !is_known(&self.own));
        }
        for (node, stage) in stages {
            let next = encryption::advance(*stage, echoes.get(node).copied().unwrap_or(0));
            steps.extend((next != *stage).then_some((*node, next)));
        }
        if steps == *self.steps.borrow() {
            return;
        }
        let (file, stored) = (self.steps_file.clone(), steps.clone());
        match tokio::task::spawn_blocking(move || encryption::save(&file, &stored)).await {
            Ok(Ok(())) => drop(self.steps.send_replace(steps)),
            Ok(Err(error)) => tracing::warn!(error = chain(&error), "failed to store a step towards encryption"),
            Err(_stopping) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays so many rounds, and returns the verdict with the number of probes in the last.
    fn play(rounds: &mut Rounds, targets: &Targets, count: usize, echoes: impl Fn(u128) -> bool) -> (Tunnels, usize) {
        rounds.judge(targets, &[]);
        let round = |_| {
            let asked = rounds.next(targets);
            let results = Vec::from_iter(asked.iter().map(|(node, _)| (*node, echoes(node.to_u128()))));
            (rounds.judge(targets, &results), asked.iter().map(|(_, probes)| probes).sum())
        };
        Vec::from_iter((0..count).map(round)).pop().unwrap()
    }

    #[test]
    fn a_node_without_tunnels_is_found_within_seconds_at_any_size_and_a_sound_one_costs_eight_probes() {
        for size in [3, 30, 1000] {
            let mut targets =
                Targets::from_iter((0..size).map(|number| (NodeId::from_u128(number), TunnelState::Sound)));
            let (rounds, sound) =
                (&mut Rounds::default(), Tunnels { own: TunnelState::Sound, broken: BTreeSet::new() });
            assert_eq!(play(rounds, &targets, 130, |_| true), (sound.clone(), targets.len().min(8)));
            assert_eq!(play(rounds, &targets, 3, |_| false).0, sound);
            assert_eq!(play(rounds, &targets, 1, |_| false).0.own, TunnelState::Isolated);
            assert_eq!(play(rounds, &targets, 4, |_| false).0.broken.len(), targets.len());
            assert_eq!(play(rounds, &targets, 1, |_| true).0, sound);

            let one = Tunnels { broken: [NodeId::from_u128(2)].into(), ..sound };
            targets.insert(NodeId::from_u128(2), TunnelState::Isolated);
            assert_eq!(play(rounds, &targets, 4, |node| node != 2).0, one);
            targets.extend([1, 2].map(|node| (NodeId::from_u128(node), TunnelState::Starting)));
            assert_eq!(play(rounds, &targets, 130, |node| node != 1).0, one, "a restart changes no verdict");
        }
    }
}
