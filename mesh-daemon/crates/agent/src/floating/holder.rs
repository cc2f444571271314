//! This node's part for one floating address: it takes, renews, announces and releases it.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use mesh_datapath::floating::{self as host, Link};
use mesh_model::floating::HookState;
use mesh_model::id::NodeId;
use tokio::time::Instant;

use super::defence::Defence;
use super::election::{Candidate, Decision, decide, key_of};
use super::hook::Hook;
use super::rival::{Question, Rival};
use super::uplink::Uplink;
use super::vacancy::Vacancy;
use super::view::Others;
use super::{FloatingConfig, LOOPBACK, Place, blocking};
use crate::address_status::AddressStatus;
use crate::node_report::Offer;

/// A node that has just become able waits so long for the offers of the others.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);
/// It waits so long if one of them has sent no report at all.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// For so long after it has become able, the nodes that it takes for dead may be those that it has not heard again yet.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which a node that was isolated learns that its swarm has been restored elsewhere.
const FENCING_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that an unknown holder's own standby has to succeed it.
const SUCCESSION_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a holder that lacks a service leaves the clients with a node that has returned: the managers have yet to count its tasks.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between two renewals of the address's lifetime.
const RENEW_INTERVAL: Duration = Duration::from_secs(8);
/// What the lifetime has beyond the restart grace period: the renewal interval, and the time until peers miss the daemon.
const LIFETIME_MARGIN: Duration = Duration::from_secs(10);
/// The pauses between announcements. The last one repeats, for a router that has missed all others.
const ANNOUNCE_INTERVALS: [Duration; 5] = [
    Duration::from_millis(200),
    Duration::from_millis(800),
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(30),
];
/// A holder that is cut off sends only so many. A later one would draw the clients from a side that serves them better, or arrive when its
/// link has just recovered, before gossip has.
const MINORITY_ANNOUNCEMENTS: usize = 3;
/// Nodes that cannot even ask the holder take it for dead, and announce the address. If it serves better, it repeats its own announcement
/// for so long, and at this interval.
const CONTEST_DURATION: Duration = Duration::from_secs(10);
const CONTEST_INTERVAL: Duration = Duration::from_millis(500);
/// A node that has had no gossip for so long hears nobody. It is several probe periods, and less than the time to find a node dead.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a node ranks below other holders after it has been in a minority: the time until all have its offer.
const MINORITY_MEMORY: Duration = Duration::from_secs(10);
/// How long it runs no hook after that, and announces nothing: the time until it has their offers.
const MINORITY_DELAY: Duration = Duration::from_secs(3);
/// How long the gateway's answer, or the lack of one, counts.
const GATEWAY_INTERVAL: Duration = Duration::from_secs(1);

/// What one step depends on.
pub(super) struct Situation<'a> {
    pub(super) place: Place,
    pub(super) others: &'a Others,
    pub(super) is_reluctant: bool,
    /// Whether the node has just become active, and its ports in host mode may not answer yet.
    pub(super) is_starting: bool,
    /// See [`Offer::lacks_port`].
    pub(super) lacks_port: bool,
    /// Whether all tasks behind published ports are on nodes that it takes for dead. They may be alive, and have the clients.
    pub(super) is_stranded: bool,
    /// Whether a service that clients [need](super::services) has no task that serves on a living node.
    pub(super) lacks_service: bool,
    /// Tells the same of the nodes that it takes for dead, in case they live.
    pub(super) others_lack_service: &'a (dyn Fn() -> bool + Sync),
    /// Whether the data path has the address's frontends.
    pub(super) is_served: bool,
    /// This node's gossip generation.
    pub(super) generation: u64,
    /// The time since this node's last gossip packet.
    pub(super) silence: Duration,
}

impl Situation<'_> {
    fn is_minority(&self) -> bool {
        2 * (self.others.present.len() + 1) < self.others.count + 1
    }

    /// Whether the nodes that it misses are cut off, in case they live.
    fn serves_better(&self) -> bool {
        let is_majority = 2 * (self.others.present.len() + 1) > self.others.count + 1;
        !self.is_cut_off() && (is_majority || (self.others_lack_service)())
    }

    /// Whether an unseen holder may serve better: this node is in a minority, or in a half that lacks a service. A majority does not assume
    /// so: the kernel of a holder whose daemon and tasks were killed answers too.
    fn is_cut_off(&self) -> bool {
        self.is_minority() || self.lacks_service && 2 * (self.others.present.len() + 1) <= self.others.count + 1
    }
}

/// One address on this node.
pub(super) struct Holder {
    address: IpAddr,
    own: NodeId,
    lifetime: Duration,
    hook: Option<Hook>,
    able_since: Option<Instant>,
    renew_at: Instant,
    /// The next announcement, and how many came before it.
    announce_at: (Instant, usize),
    /// When a holder last lost a node, if it served better than that could.
    contested_at: Option<Instant>,
    /// The nodes of the last step with their generations, this one included.
    present: BTreeSet<(NodeId, u64)>,
    /// When another node last returned to a holder, unless one has gone since.
    returned_at: Option<Instant>,
    /// When it last learnt that it was taken for dead, or met a node again without a majority. The end of a rival clears it.
    rejoined_at: Option<Instant>,
    /// The other holders of the last step, and whether each was reluctant.
    rivals: BTreeSet<(NodeId, bool)>,
    /// When it last had no link, or heard nobody; None once it has met all nodes and their holder again.
    isolated_at: Option<Instant>,
    /// Whether gossip has named a holder since its start. A node that a restored swarm has left behind learns of none.
    has_met_holder: bool,
    /// When a holder stopped answering that it has never met, or whose clients it could not serve.
    vacant_since: Option<Instant>,
    /// One that gossip does not know of.
    unseen_rival: Rival,
    defence: Defence,
    vacancy: Vacancy,
    /// When it last saw less than half of the eligible nodes, or a half that lacks a service.
    cut_off_at: Option<Instant>,
    gateway: Option<(Instant, Option<bool>)>,
    uplink: Uplink,
    /// Why the kernel last refused the address.
    refusal: Option<(Instant, String)>,
}

impl Holder {
    pub(super) fn new(address: IpAddr, own: NodeId, config: &FloatingConfig) -> Self {
        let now = Instant::now();
        Self {
            address,
            own,
            lifetime: config.restart_grace + LIFETIME_MARGIN,
            hook: config.hook.clone().map(Hook::new),
            able_since: None,
            renew_at: now,
            announce_at: (now, 0),
            contested_at: None,
            present: BTreeSet::new(),
            returned_at: None,
            rejoined_at: None,
            rivals: BTreeSet::new(),
            isolated_at: None,
            has_met_holder: false,
            vacant_since: None,
            unseen_rival: Rival::new(if config.hook.is_some() { Question::Ping } else { Question::Neighbour }),
            defence: Defence::default(),
            vacancy: Vacancy::default(),
            cut_off_at: None,
            gateway: None,
            uplink: Uplink::default(),
            refusal: None,
        }
    }

    /// Acts on the election, and returns this node as a candidate; None if it cannot hold the address.
    pub(super) async fn step(&mut self, situation: Situation<'_>, status: &mut AddressStatus) -> Option<Candidate> {
        self.hook.iter_mut().for_each(|hook| hook.poll(self.address));
        self.notice_returns(&situation);
        self.cut_off_at.take_if(|at| at.elapsed() > MINORITY_MEMORY);
        if situation.is_cut_off() {
            self.cut_off_at = Some(Instant::now());
        }
        status.link = situation.place.link.clone().ok();
        if let Some(ifindex) = status.link.as_ref().map(|link| link.interface.ifindex) {
            self.uplink.poll(self.address, Some(ifindex).filter(|at| *at != LOOPBACK), situation.place.is_held);
        }
        status.hook_failure = self.hook.as_ref().and_then(Hook::problem);
        self.refusal.take_if(|(at, _)| at.elapsed() > RENEW_INTERVAL);
        let has_holder = situation.others.has_holder();
        self.has_met_holder |= has_holder;
        let Others { present, count, candidates, .. } = situation.others;
        let is_whole = present.len() == *count && candidates.iter().any(|it| it.offer.holds && !it.is_absent);
        self.isolated_at.take_if(|_| is_whole);
        if situation.place.link.is_err() {
            self.note_isolation();
        }
        let outcome = match (&situation.place.link, &self.refusal) {
            (Err(why), _) | (_, Some((_, why))) => Err(why.clone()),
            (Ok(_), None) if !situation.is_served && !situation.place.is_held => {
                Err("its data path is not ready".to_owned())
            }
            (Ok(_), None) if situation.is_stranded && !situation.place.is_held => {
                Err("it reaches no task behind a published port".to_owned())
            }
            (Ok(_), None) if situation.is_starting && has_holder && !situation.place.is_held => {
                Err("its tasks are starting".to_owned())
            }
            (Ok(link), None) => self.apply(link, &situation).await.map_err(|error| {
                tracing::warn!(address = %self.address, %error, "failed to change a floating address");
                let why = format!("the kernel refuses it on {}: {error}", link.name);
                self.refusal.insert((Instant::now(), why)).1.clone()
            }),
        };
        if outcome != Ok(true) {
            self.hook.iter_mut().for_each(Hook::reset);
            self.defence = Defence::default();
            (self.renew_at, self.announce_at) = (Instant::now(), (Instant::now(), 0));
        }
        self.able_since.take_if(|_| outcome.is_err());
        let lost_uplink = self.uplink.is_lost().then(|| "its gateway no longer answers".to_owned());
        status.obstacle = outcome.clone().err().or(lost_uplink.filter(|_| outcome != Ok(true)));
        outcome.ok().map(|holds| self.candidate(holds, &situation))
    }

    fn candidate(&self, holds: bool, situation: &Situation<'_>) -> Candidate {
        let is_reluctant =
            situation.is_reluctant || self.uplink.is_lost() || self.hook.as_ref().is_some_and(Hook::keeps_failing);
        let hook = self.hook.as_ref().filter(|_| holds).map_or(HookState::None, Hook::state);
        Candidate {
            node: self.own,
            offer: Offer {
                key: key_of(self.address),
                holds,
                is_reluctant,
                lacks_port: situation.lacks_port,
                was_cut_off: holds && self.cut_off_at.is_some(),
                hook,
            },
            is_absent: false,
        }
    }

    /// A node that returns, or gives the address up, may have announced it meanwhile.
    fn notice_returns(&mut self, situation: &Situation<'_>) {
        let mut present = situation.others.present.clone();
        present.insert((self.own, situation.generation));
        let holders = situation.others.candidates.iter().filter(|it| it.offer.holds);
        let rivals: BTreeSet<_> = holders.map(|it| (it.node, it.offer.is_reluctant || it.offer.lacks_port)).collect();
        let has_return = !present.is_subset(&self.present);
        // Judged at the loss: the managers soon stop counting the tasks of the other side.
        if present.len() < self.present.len() {
            self.contested_at = (situation.place.is_held && situation.serves_better()).then(Instant::now);
        }
        self.contested_at.take_if(|at| has_return || situation.is_cut_off() || at.elapsed() > CONTEST_DURATION);
        if !situation.place.is_held || present.len() < self.present.len() {
            self.returned_at = None;
        } else if present.len() > self.present.len() && !self.present.is_empty() {
            self.returned_at = Some(Instant::now());
            if 2 * self.present.len() <= situation.others.count + 1 {
                self.rejoined_at = self.returned_at;
            }
        }
        if self.present.iter().any(|(node, generation)| *node == self.own && *generation != situation.generation) {
            self.rejoined_at = Some(Instant::now());
        }
        // A node that can receive but not send hears of its death long before it gets any offer.
        let delay = if self.returned_at.is_some() { MINORITY_DELAY } else { MINORITY_MEMORY };
        let has_lost_rival = !self.rivals.is_subset(&rivals);
        self.rejoined_at.take_if(|at| has_lost_rival || !situation.place.is_held || at.elapsed() > delay);
        if has_return || has_lost_rival {
            self.announce_at = (Instant::now(), 0);
        }
        // A reluctant holder has handed it over, and runs no hook.
        if has_return || self.rivals.difference(&rivals).any(|(_, was_reluctant)| !was_reluctant) {
            self.hook.iter_mut().for_each(Hook::repeat);
        }
        (self.present, self.rivals) = (present, rivals);
    }

    /// Returns whether this node holds the address afterwards.
    async fn apply(&mut self, link: &Link, situation: &Situation<'_>) -> io::Result<bool> {
        let (address, ifindex, is_held) = (self.address, link.interface.ifindex, situation.place.is_held);
        let able_for = self.able_since.get_or_insert_with(Instant::now).elapsed();
        let candidates = [&situation.others.candidates[..], &[self.candidate(is_held, situation)]].concat();
        let decision = decide(address, self.own, &candidates);
        // What answers then is no unseen rival.
        if decision == Decision::Release || situation.others.has_holder() {
            self.unseen_rival.forget();
        }
        // Both would answer ARP, so some clients would stay. With a hook, the cloud leads all of them to one holder.
        let is_outdone = self.hook.is_none() && situation.is_cut_off() && self.unseen_rival.answers() == Some(true);
        if decision == Decision::Release || is_held && is_outdone {
            if is_held {
                tracing::info!(%address, "releasing a floating address: another node holds it");
                blocking(move || host::release(address, ifindex)).await?;
            }
            return Ok(false);
        }
        if self.vacancy.follow(self.cannot_serve(situation), is_held, Instant::now()) {
            tracing::info!(%address, "releasing a floating address: this node is in a minority and lacks a service");
            self.unseen_rival.forget();
            return blocking(move || host::release(address, ifindex)).await.map(|()| false);
        }
        if !is_held {
            let wait = if situation.others.has_unknown { REPORT_TIMEOUT } else { OFFER_TIMEOUT };
            if self.is_deaf(link, situation).await {
                self.note_isolation();
                return Ok(false);
            }
            if able_for < wait || self.yields_to_rival(link, situation, able_for) || self.vacancy.lasts(Instant::now())
            {
                return Ok(false);
            }
            if self.vacancy.is_recent(Instant::now()) {
                self.announce_at.1 = MINORITY_ANNOUNCEMENTS;
            }
            tracing::info!(%address, interface = link.name, "taking a floating address");
        }
        if !is_held || self.renew_at <= Instant::now() {
            let lifetime = self.lifetime;
            blocking(move || host::hold(address, ifindex, lifetime)).await?;
            self.renew_at = Instant::now() + RENEW_INTERVAL;
        }
        if decision != Decision::Hold {
            self.hook.iter_mut().for_each(Hook::cancel);
        } else if !situation.lacks_service || self.returned_at.is_none_or(|at| at.elapsed() > SESSION_TIMEOUT) {
            self.announce(link, situation).await;
            self.run_hook(link, situation).await;
        }
        Ok(true)
    }

    /// Whether any other side of a partition should have the address. A minority runs no hook.
    fn cannot_serve(&self, situation: &Situation<'_>) -> bool {
        self.hook.is_none() && situation.is_minority() && situation.lacks_service
    }

    /// That nobody has answered for the address says nothing then.
    fn note_isolation(&mut self) {
        self.isolated_at = Some(Instant::now());
        self.unseen_rival.forget();
    }

    /// A node that has just returned, has met no holder, or is or lately was cut off, leaves the clients to a holder that gossip does not
    /// know of. Asking takes 300 ms.
    fn yields_to_rival(&mut self, link: &Link, situation: &Situation<'_>, able_for: Duration) -> bool {
        let others = situation.others;
        // A node with other gossip keys accepts connections, and so passes for one whose daemon restarts.
        let misses_node = others.present.len() < others.count || others.has_unknown;
        let has_returned =
            able_for < RETURN_TIMEOUT || self.isolated_at.is_some_and(|at| at.elapsed() < FENCING_TIMEOUT);
        // After a partition it misses nobody, but has the reports from before.
        let was_cut_off = self.cut_off_at.is_some_and(|at| at.elapsed() < RETURN_TIMEOUT);
        // At its beginning it finds the others dead one by one, and the holder may be the first.
        let doubts_most = others.suspects > 0 && 2 * (others.present.len() - others.suspects + 1) <= others.count + 1;
        let is_unsure = was_cut_off || misses_node && (doubts_most || !self.has_met_holder || has_returned);
        if others.has_holder() || !is_unsure {
            return false;
        }
        if self.unseen_rival.has_vanished(self.address, link) && (!self.has_met_holder || self.cannot_serve(situation))
        {
            self.vacant_since = Some(Instant::now());
        }
        self.unseen_rival.answers() != Some(false)
            || self.vacant_since.is_some_and(|at| at.elapsed() < SUCCESSION_TIMEOUT)
    }

    async fn announce(&mut self, link: &Link, situation: &Situation<'_>) {
        let others = situation.others;
        if others.present.len() == others.count || others.has_holder() {
            self.unseen_rival.forget();
        } else if self.unseen_rival.has_vanished(self.address, link) {
            (self.announce_at, self.rejoined_at) = ((Instant::now(), 0), None);
            self.hook.iter_mut().for_each(Hook::repeat);
        }
        // Also while it rejoins, since a deaf node reports all others as dead. A cloud heeds no announcement.
        if self.hook.is_none() && situation.is_served && !situation.is_cut_off() {
            self.defence.poll(self.address, link);
        }
        if self.contested_at.is_some() {
            self.announce_at.0 = self.announce_at.0.min(Instant::now() + CONTEST_INTERVAL);
        }
        let (due, count) = self.announce_at;
        // Two holders that repeat it would send the clients back and forth, and one that is cut off would refuse them.
        let yields = count >= ANNOUNCE_INTERVALS.len() || situation.is_cut_off();
        let is_contested = yields && self.unseen_rival.answers() == Some(true);
        // A holder that rejoins has yet to learn who has the clients. Its backends are outdated, so it would reset their connections.
        // So are those of a data path that this daemon has not updated yet.
        let is_unsure = !situation.is_served
            || self.rejoined_at.is_some()
            || situation.is_cut_off() && count >= MINORITY_ANNOUNCEMENTS;
        if due > Instant::now() || is_contested || is_unsure || self.is_deaf(link, situation).await {
            return;
        }
        let (address, link) = (self.address, link.clone());
        if let Err(error) = blocking(move || host::announce(address, &link)).await {
            tracing::warn!(%address, %error, "failed to announce a floating address");
        }
        let count = count.min(ANNOUNCE_INTERVALS.len() - 1);
        self.announce_at = (Instant::now() + ANNOUNCE_INTERVALS[count], count + 1);
    }

    /// Two nodes that run their hooks would take the traffic from each other, so it takes a majority or, of two, the gateway.
    async fn run_hook(&mut self, link: &Link, situation: &Situation<'_>) {
        let others = situation.others;
        if others.count == 1 && others.present.is_empty() && self.unseen_rival.answers() == Some(false) {
            self.hook.iter_mut().for_each(Hook::repeat_if_old);
        }
        if !self.hook.as_ref().is_some_and(Hook::is_due) {
            return;
        }
        let seen = if situation.silence < SILENCE_TIMEOUT { others.present.len() } else { 0 };
        let has_majority =
            2 * (seen + 1) > others.count + 1 && self.cut_off_at.is_none_or(|at| at.elapsed() > MINORITY_DELAY);
        let may_run = has_majority || (others.count == 1 && self.gateway_answers(link).await == Some(true));
        match &mut self.hook {
            Some(hook) if may_run => hook.start(self.address, link.name.clone()),
            Some(hook) => hook.wait_for_majority(),
            None => {}
        }
    }

    /// A node that can send but not receive takes all others for dead, and must not draw the clients to itself.
    async fn is_deaf(&mut self, link: &Link, situation: &Situation<'_>) -> bool {
        if situation.others.count == 0 || situation.silence < SILENCE_TIMEOUT {
            return false;
        }
        // An answer from before the silence says nothing of its cause.
        self.gateway.take_if(|(at, _)| at.elapsed() > situation.silence);
        self.gateway_answers(link).await == Some(false)
    }

    async fn gateway_answers(&mut self, link: &Link) -> Option<bool> {
        if let Some((_, answer)) = self.gateway.filter(|(at, _)| at.elapsed() < GATEWAY_INTERVAL) {
            return answer;
        }
        let ifindex = link.interface.ifindex;
        let answer = tokio::task::spawn_blocking(move || host::gateway_answers(ifindex)).await.ok().flatten();
        self.gateway = Some((Instant::now(), answer));
        answer
    }
}
