//! What a node does about one floating address. Pure: `holder` observes the host for it, and carries its effects out.
//!
//! ```text
//!   Unable -> Listening -> Standby <-> Probing <- Vacating
//!                           ^   |        |         ^  |
//!                           |   v        v         |  v
//!                  HandingOver <-------> Holding <-----> Rejoining
//! ```
//!
//! Any state may become `Unable`, and a node that loses the election `Standby`. `simulation` checks the invariants.

mod hook_schedule;
#[cfg(test)]
mod simulation;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use mesh_model::floating::HookState;
use mesh_model::id::NodeId;
use tokio::time::Instant;

pub(super) use self::hook_schedule::HookCommand;
use self::hook_schedule::HookSchedule;
use super::election::{Candidate, Decision, decide, key_of};
use super::view::Others;
use crate::peers::node_report::Offer;

/// A node that has just become able waits so long for the offers of the others.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);
/// It waits so long if one of them has sent no report at all.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after a partition until a node has fresh offers from the other side.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after a partition until all nodes have this one's offer.
const CUT_OFF_MEMORY: Duration = Duration::from_secs(10);
/// The time after a partition until the managers count the other side's tasks.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that an unknown holder's own standby has to succeed it.
const SUCCESSION_TIMEOUT: Duration = Duration::from_secs(6);
/// A holder yields to a fitter node after so long. Nodes learn of a service, and of its removal, at slightly different times.
const SURPASS_DELAY: Duration = Duration::from_secs(1);
/// The pauses between announcements, in milliseconds. The last one repeats, for a router that has missed all others.
const ANNOUNCE_INTERVALS_MS: [u64; 5] = [200, 800, 1000, 3000, 30_000];
/// A holder that is cut off sends only so many. A later one would draw the clients from a side that serves them better.
const CUT_OFF_ANNOUNCEMENTS: usize = 3;
/// Nodes that cannot even ask the holder announce the address. If it serves better, it repeats its own announcement for so long, and at
/// this interval.
const CONTEST_DURATION: Duration = Duration::from_secs(10);
const CONTEST_INTERVAL: Duration = Duration::from_millis(500);
/// A holder that cannot serve leaves its address vacant after this delay, for this long, and again at this interval.
const VACANCY_DELAY: Duration = Duration::from_secs(1);
const VACANCY_DURATION: Duration = Duration::from_secs(3);
const VACANCY_INTERVAL: Duration = Duration::from_secs(27);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Unable(HoldObstacle),
    /// It waits for the offers of the others.
    Listening {
        since: Instant,
    },
    Standby,
    /// It has won among the nodes that it sees, and asks the network for a holder that it does not.
    Probing {
        not_before: Instant,
    },
    Holding(Tenure),
    /// It holds without announcing: another may have the clients, and its own backends may be outdated.
    Rejoining {
        offers_by: Instant,
        tasks_by: Instant,
    },
    /// It holds until its successor leads the clients to itself.
    HandingOver,
    /// Where no side has a majority, all yield to the holder. Only its silence on the link can tell them that it lacks a service.
    Vacating {
        until: Instant,
    },
}

/// Why a node cannot hold the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HoldObstacle {
    Link,
    DataPath,
    Stranded,
    Starting,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tenure {
    announce_at: Instant,
    announcements: usize,
    contest_until: Instant,
    vacate_at: Instant,
}

/// What gossip has told this daemon of other holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Knowledge {
    /// Nothing, as on a node that a restored swarm has left behind.
    None,
    /// It has been unable or deaf since.
    Outdated,
    Current,
}

/// Whether clients would be answered on this node, whatever the address.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Fitness {
    pub(super) is_reluctant: bool,
    /// See [`Offer::lacks_port`].
    pub(super) lacks_port: bool,
    /// Whether another candidate has ports in host mode, ports that its firewall opens, or tunnels that this one lacks.
    pub(super) is_surpassed: bool,
    /// Whether the node has just become active, and its ports in host mode may not answer yet.
    pub(super) is_starting: bool,
    /// Whether all tasks behind published ports are on nodes that it takes for dead. They may be alive, and have the clients.
    pub(super) is_stranded: bool,
    /// Whether a service that clients [need](super::services) has no task that serves on a living node.
    pub(super) lacks_service: bool,
    /// The same of the nodes that it takes for dead, in case they live.
    pub(super) others_lack_service: bool,
}

/// All that one step depends on.
pub(super) struct Observation<'a> {
    pub(super) others: &'a Others,
    pub(super) fitness: Fitness,
    /// Whether an interface takes the address.
    pub(super) has_link: bool,
    pub(super) is_held: bool,
    /// Whether the data path has the address's frontends.
    pub(super) is_served: bool,
    /// This node's gossip generation.
    pub(super) generation: u64,
    /// Whether gossip has just had a packet.
    pub(super) hears: bool,
    /// Whether the gateway answers; None if there is none, or nothing depends on it.
    pub(super) gateway: Option<bool>,
    /// Whether another machine answers for the address; None until [`Effects::probes`] has a result.
    pub(super) rival: Option<bool>,
    /// The result of a run that has ended since the last step.
    pub(super) hook: Option<HookState>,
}

/// What the host is to do until the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Effects {
    /// The address belongs on its interface exactly if the offer holds it.
    pub(super) offer: Result<Offer, HoldObstacle>,
    pub(super) announces: bool,
    /// Whether to keep asking who else answers for the address.
    pub(super) probes: bool,
    /// Whether to [defend](super::defence) it.
    pub(super) defends: bool,
    pub(super) hook: HookCommand,
}

/// What one step remembers for the next to compare with.
#[derive(Debug, Default)]
struct Company {
    /// The nodes with their generations, this one included.
    present: BTreeSet<(NodeId, u64)>,
    /// The other holders, and whether each wants to keep the address.
    holders: BTreeSet<(NodeId, bool)>,
    rival: Option<bool>,
}

/// One address on one node.
#[derive(Debug)]
pub(super) struct Machine {
    address: IpAddr,
    own: NodeId,
    state: State,
    knowledge: Knowledge,
    before: Company,
    cut_off_at: Option<Instant>,
    /// When it was last a standby that heard nobody. It may have been deaf, so its offer must not displace a holder.
    unheard_at: Option<Instant>,
    /// When it was last as fit as any other.
    matched_at: Instant,
    hook: Option<HookSchedule>,
}

impl Observation<'_> {
    /// Compares this node and so many others with half of the eligible nodes.
    fn share(&self, others: usize) -> std::cmp::Ordering {
        (2 * (others + 1)).cmp(&(self.others.count + 1))
    }

    fn side(&self) -> std::cmp::Ordering {
        self.share(self.others.present.len())
    }

    fn misses_node(&self) -> bool {
        self.others.present.len() < self.others.count
    }

    /// Whether an unseen holder may serve better. A majority does not assume so: the kernel of a holder whose daemon and tasks were
    /// killed answers too.
    fn is_cut_off(&self) -> bool {
        self.side().is_lt() || self.side().is_eq() && self.fitness.lacks_service
    }

    /// Whether the nodes that it misses are cut off, in case they live.
    fn serves_better(&self) -> bool {
        !self.is_cut_off() && (self.side().is_gt() || self.fitness.others_lack_service)
    }

    /// A node that can send but not receive takes all others for dead, and must not draw the clients to itself.
    fn is_deaf(&self) -> bool {
        self.others.count > 0 && !self.hears && self.gateway == Some(false)
    }

    fn obstacle(&self) -> Option<HoldObstacle> {
        let all = [
            (!self.has_link, HoldObstacle::Link),
            (!self.is_held && !self.is_served, HoldObstacle::DataPath),
            (!self.is_held && self.fitness.is_stranded, HoldObstacle::Stranded),
            (!self.is_held && self.fitness.is_starting && self.others.has_holder(), HoldObstacle::Starting),
        ];
        all.into_iter().find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }
}

impl Company {
    fn of(own: NodeId, seen: &Observation<'_>) -> Self {
        let holders = seen.others.candidates.iter().filter(|it| it.offer.holds);
        Self {
            present: seen.others.present.iter().copied().chain([(own, seen.generation)]).collect(),
            holders: holders.map(|it| (it.node, !it.offer.is_reluctant && !it.offer.lacks_port)).collect(),
            rival: seen.rival,
        }
    }

    /// Whether a node is back that may have drawn the clients to itself meanwhile.
    fn has_return(&self, before: &Self) -> bool {
        !self.present.is_subset(&before.present)
    }

    fn has_lost_rival(&self, before: &Self) -> bool {
        (before.rival, self.rival) == (Some(true), Some(false))
    }
}

impl Tenure {
    fn from(now: Instant) -> Self {
        Self { announce_at: now, announcements: 0, contest_until: now, vacate_at: now + VACANCY_DURATION }
    }

    /// Returns whether an announcement is due, and counts it.
    fn announce(&mut self, seen: &Observation<'_>, now: Instant) -> bool {
        if now < self.contest_until && !seen.is_cut_off() {
            self.announce_at = self.announce_at.min(now + CONTEST_INTERVAL);
        }
        // Two holders that repeat it would send the clients back and forth, and one that is cut off would refuse them.
        let limit = match (seen.is_cut_off(), seen.rival == Some(true)) {
            (true, true) => 0,
            (true, false) => CUT_OFF_ANNOUNCEMENTS,
            (false, true) => ANNOUNCE_INTERVALS_MS.len(),
            (false, false) => usize::MAX,
        };
        let is_due = self.announce_at <= now && self.announcements < limit && seen.is_served && !seen.is_deaf();
        if is_due {
            let sent = self.announcements.min(ANNOUNCE_INTERVALS_MS.len() - 1);
            (self.announce_at, self.announcements) =
                (now + Duration::from_millis(ANNOUNCE_INTERVALS_MS[sent]), sent + 1);
        }
        is_due
    }
}

impl Machine {
    pub(super) fn new(address: IpAddr, own: NodeId, has_hook: bool, now: Instant) -> Self {
        let (state, hook) = (State::Unable(HoldObstacle::DataPath), has_hook.then(|| HookSchedule::new(now)));
        Self {
            address,
            own,
            state,
            knowledge: Knowledge::None,
            before: Company::default(),
            cut_off_at: None,
            unheard_at: None,
            matched_at: now,
            hook,
        }
    }

    pub(super) const fn holds(&self) -> bool {
        matches!(self.state, State::Holding(_) | State::Rejoining { .. } | State::HandingOver)
    }

    /// Whether the last run of the hook has failed, and not long ago.
    pub(super) fn has_hook_failed(&self, now: Instant) -> bool {
        self.hook.as_ref().is_some_and(|hook| hook.failures(now) > 0)
    }

    pub(super) fn step(&mut self, seen: &Observation<'_>, now: Instant) -> Effects {
        let (company, held) = (Company::of(self.own, seen), self.holds());
        self.hook.iter_mut().zip(seen.hook).for_each(|(hook, result)| hook.finish(result, now));
        self.cut_off_at = seen.is_cut_off().then_some(now).or(self.cut_off_at);
        self.unheard_at =
            (!held && !seen.is_held && !seen.hears && seen.others.count > 0).then_some(now).or(self.unheard_at);
        self.matched_at = if seen.fitness.is_surpassed { self.matched_at } else { now };
        let told = if seen.others.has_holder() { Knowledge::Current } else { self.knowledge };
        self.knowledge = if seen.obstacle().is_some() || seen.is_deaf() { told.min(Knowledge::Outdated) } else { told };
        self.state = seen.obstacle().map_or_else(|| self.next(seen, &company, now), State::Unable);
        let is_elected = self.holds() && self.state != State::HandingOver;
        let effects = Effects {
            announces: if let State::Holding(tenure) = &mut self.state { tenure.announce(seen, now) } else { false },
            probes: match self.state {
                State::Probing { .. } => true,
                // An answer from before the vacancy says nothing.
                State::Vacating { .. } => !held,
                State::Holding(_) | State::Rejoining { .. } => seen.misses_node() && !seen.others.has_holder(),
                State::Unable(_) | State::Listening { .. } | State::Standby | State::HandingOver => false,
            },
            // Also while it rejoins, since a deaf node reports all others as dead. A cloud heeds no announcement.
            defends: is_elected && self.hook.is_none() && seen.is_served && !seen.is_cut_off(),
            hook: self.direct_hook(seen, &company, now),
            offer: seen.obstacle().map_or_else(|| Ok(self.offer(self.holds(), seen, now)), Err),
        };
        self.before = company;
        effects
    }

    /// The transition table of a node without an obstacle.
    fn next(&self, seen: &Observation<'_>, company: &Company, now: Instant) -> State {
        let own = Candidate { node: self.own, offer: self.offer(seen.is_held, seen, now), is_absent: false };
        let decision = decide(self.address, self.own, &[&seen.others.candidates[..], &[own]].concat());
        let state = match (self.holds(), seen.is_held) {
            // The previous daemon has left it there.
            (false, true) => State::Rejoining { offers_by: now + OFFER_TIMEOUT, tasks_by: now },
            (true, false) => State::Standby,
            (false, false) | (true, true) => self.state,
        };
        let patience = if seen.others.has_unknown { REPORT_TIMEOUT } else { OFFER_TIMEOUT };
        let (taken, probing) = (State::Holding(Tenure::from(now)), State::Probing { not_before: now });
        match state {
            State::Unable(_) => State::Listening { since: now },
            State::Listening { since } if now - since < patience => state,
            _ if decision == Decision::Release || !seen.is_held && seen.is_deaf() => State::Standby,
            _ if decision == Decision::HandOver => State::HandingOver,
            State::Listening { .. } | State::Standby | State::Probing { .. } if !self.doubts(seen, now) => taken,
            State::Listening { .. } | State::Standby => probing,
            State::Probing { .. }
                if company.has_lost_rival(&self.before)
                    && (self.knowledge == Knowledge::None || self.cannot_serve(seen)) =>
            {
                State::Probing { not_before: now + SUCCESSION_TIMEOUT }
            }
            State::Probing { not_before } if seen.rival == Some(false) && now >= not_before => taken,
            State::Probing { .. } => state,
            State::Vacating { until } if now < until => state,
            State::Vacating { .. } if seen.rival != Some(false) || !self.cannot_serve(seen) => probing,
            // Nobody has taken it, so the clients are still here.
            State::Vacating { .. } => State::Holding(Tenure {
                announcements: CUT_OFF_ANNOUNCEMENTS,
                vacate_at: now + VACANCY_INTERVAL,
                ..Tenure::from(now)
            }),
            // Both would answer ARP, so some clients would stay. With a hook, the cloud leads all of them to one holder.
            _ if self.hook.is_none() && seen.is_cut_off() && seen.rival == Some(true) && !seen.others.has_holder() => {
                probing
            }
            State::HandingOver => self.keep(Tenure::from(now), (now, now), seen, company, now),
            State::Rejoining { offers_by, tasks_by } => {
                self.keep(Tenure::from(now), (offers_by, tasks_by), seen, company, now)
            }
            State::Holding(tenure) => self.keep(tenure, (now, now), seen, company, now),
        }
    }

    /// The state of an elected holder, by who has come and gone.
    fn keep(
        &self,
        mut tenure: Tenure,
        (mut offers_by, mut tasks_by): (Instant, Instant),
        seen: &Observation<'_>,
        company: &Company,
        now: Instant,
    ) -> State {
        let before = &self.before;
        let is_rid_of_rival = company.has_lost_rival(before) || !before.holders.is_subset(&company.holders);
        if company.has_return(before) || is_rid_of_rival {
            tenure = Tenure::from(now);
        }
        // It was taken for dead. One that can receive but not send hears of that long before it gets any offer.
        if before.present.iter().any(|(node, generation)| *node == self.own && *generation != seen.generation) {
            offers_by = now + if seen.misses_node() { CUT_OFF_MEMORY } else { REJOIN_TIMEOUT };
        }
        if company.present.len() < before.present.len() {
            tasks_by = now;
            // Judged at the loss: the managers soon stop counting the tasks of the other side.
            (offers_by, tenure.contest_until) =
                if seen.serves_better() { (now, now + CONTEST_DURATION) } else { (offers_by, now) };
        } else if (1..company.present.len()).contains(&before.present.len()) {
            tasks_by = now + SESSION_TIMEOUT;
            offers_by = if seen.share(before.present.len() - 1).is_gt() { offers_by } else { now + REJOIN_TIMEOUT };
        }
        offers_by = if is_rid_of_rival { now } else { offers_by };
        if now < offers_by || seen.fitness.lacks_service && now < tasks_by {
            State::Rejoining { offers_by, tasks_by }
        } else if !self.cannot_serve(seen) {
            State::Holding(Tenure { vacate_at: now + VACANCY_DELAY, ..tenure })
        } else if now < tenure.vacate_at {
            State::Holding(tenure)
        } else {
            State::Vacating { until: now + VACANCY_DURATION }
        }
    }

    /// Whether there may be a holder that gossip does not know of. Asking takes 300 ms.
    fn doubts(&self, seen: &Observation<'_>, now: Instant) -> bool {
        let others = seen.others;
        // At the beginning of a partition it finds the others dead one by one, and the holder may be the first.
        let suspects_most = others.suspects > 0 && seen.share(others.present.len() - others.suspects).is_le();
        // A node with other gossip keys accepts connections, and so passes for one whose daemon restarts.
        let is_unsure =
            (seen.misses_node() || others.has_unknown) && (suspects_most || self.knowledge < Knowledge::Current);
        !others.has_holder() && (is_unsure || self.was_cut_off(REJOIN_TIMEOUT, now))
    }

    /// Whether any other side of a partition should have the address. A minority runs no hook.
    fn cannot_serve(&self, seen: &Observation<'_>) -> bool {
        self.hook.is_none() && seen.side().is_lt() && seen.fitness.lacks_service
    }

    fn was_cut_off(&self, within: Duration, now: Instant) -> bool {
        self.cut_off_at.is_some_and(|at| now - at < within)
    }

    fn offer(&self, holds: bool, seen: &Observation<'_>, now: Instant) -> Offer {
        Offer {
            key: key_of(self.address),
            holds,
            is_reluctant: seen.fitness.is_reluctant || self.hook.as_ref().is_some_and(|hook| hook.keeps_failing(now)),
            lacks_port: seen.fitness.lacks_port
                || seen.fitness.is_surpassed && (!holds || now - self.matched_at >= SURPASS_DELAY),
            was_cut_off: holds && self.cut_off_at.max(self.unheard_at).is_some_and(|at| now - at < CUT_OFF_MEMORY),
            hook: self.hook.as_ref().filter(|_| holds).map_or(HookState::None, HookSchedule::state),
        }
    }

    /// Two nodes that run their hooks would take the traffic from each other, so it takes a majority or, of two, the gateway.
    fn direct_hook(&mut self, seen: &Observation<'_>, company: &Company, now: Instant) -> HookCommand {
        let heard = if seen.hears { seen.others.present.len() } else { 0 };
        let has_majority = seen.share(heard).is_gt() && !self.was_cut_off(REJOIN_TIMEOUT, now);
        let (is_pair, before) = (seen.others.count == 1, &self.before);
        let Some(hook) = &mut self.hook else { return HookCommand::Stop };
        // A holder that does not want the address has handed it over, and has run no hook.
        let has_lost_holder = before.holders.difference(&company.holders).any(|(_, wanted_it)| *wanted_it);
        if company.has_return(before) || company.has_lost_rival(before) || has_lost_holder {
            hook.repeat();
        } else if is_pair && seen.misses_node() && seen.rival == Some(false) {
            hook.repeat_if_old(now);
        }
        match self.state {
            State::Rejoining { tasks_by, .. } if seen.fitness.lacks_service && now < tasks_by => HookCommand::Continue,
            State::Holding(_) | State::Rejoining { .. } if has_majority || is_pair && seen.gateway == Some(true) => {
                hook.run(now)
            }
            State::Holding(_) | State::Rejoining { .. } => hook.wait_for_majority(now),
            State::HandingOver => hook.cancel(),
            State::Unable(_)
            | State::Listening { .. }
            | State::Standby
            | State::Probing { .. }
            | State::Vacating { .. } => hook.reset(),
        }
    }
}
