//! Applies the effects of a SWIM step: encrypts packets, sets timers and rebuilds the published views.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use foca::{Codec as _, Header, Message, OwnedNotification, PostcardCodec, Timer};
use mesh_base::report::chain;
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;

use super::{
    Detector, Event, Frame, Identity, MAX_DIRECT_FANOUT, Member, MemberEntry, MemberState, Members, NodeKey, PortState,
    TimerQueue, Transmit, lock,
};

/// Expected number of members that notify a suspect per probe period.
const SUSPECT_NOTIFIERS: u32 = 8;

/// Whether merged updates are gossiped further.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rebroadcast {
    Gossip,
    Silently,
}

impl Detector {
    /// Drains foca's pending notifications, and then the packets and timers, to which those may add.
    pub(super) fn apply_effects(&mut self, now: Duration) {
        while let Some(notification) = self.effects.to_notify() {
            self.stale = true;
            // In large clusters most notifications are plain joins, which need no scan for restarts.
            self.restarts_stale |=
                matches!(notification, OwnedNotification::MemberDown(_)) || !self.restarts.is_empty();
            self.handle_notification(notification);
        }
        while let Some((to, data)) = self.effects.to_send() {
            if let Ok(Header::<Identity> { message: Message::Ping(number), .. }) =
                PostcardCodec.decode_header(data.clone())
            {
                self.round_trips.probed(to.node, number, now);
            }
            self.send(to.address, &Frame::Protocol(data.to_vec()));
        }
        while let Some((after, timer)) = self.effects.to_schedule() {
            self.schedule(after, timer, now);
        }
        self.mark_restarting(now);
    }

    fn handle_notification(&mut self, notification: OwnedNotification<Identity>) {
        match notification {
            // Small clusters notify every member directly instead of waiting for gossip.
            OwnedNotification::MemberDown(id)
                if self.declaring_down && self.protocol.num_members() <= MAX_DIRECT_FANOUT =>
            {
                self.send_to_all(&Frame::MemberUpdate(MemberEntry { id, incarnation: 0, state: MemberState::Down }));
            }
            OwnedNotification::Rejoin(_) => {
                self.counters.rejoined += 1;
                // Wakes those who watch the members, so that they see the new generation.
                self.members = Arc::new(Members::clone(&self.members));
                // foca resumes its probes only with the next update. If the accuser dies first, none comes, and it stays alive for ever.
                let resumed = self.protocol.apply_many(std::iter::empty(), false, &mut self.effects);
                self.count(resumed);
            }
            // A node that has just started needs the members and their metadata before it acts.
            OwnedNotification::Active => {
                let first = self.protocol.iter_members().next().map(|member| member.id().address);
                self.out.extend(first.map(|with| Transmit::Exchange { with }));
            }
            OwnedNotification::MemberUp(_)
            | OwnedNotification::MemberDown(_)
            | OwnedNotification::Rename(..)
            | OwnedNotification::Idle
            | OwnedNotification::Defunct => {}
        }
    }

    fn schedule(&mut self, after: Duration, timer: Timer<Identity>, now: Duration) {
        let after = match &timer {
            Timer::SendIndirectProbe { .. } => {
                self.timing.probe_timeout_at(self.round_trips.of_last_probe()).max(self.health.scale_timeout(after))
            }
            Timer::ProbeRandomMember(_) => {
                self.timing.probe_period_at(self.round_trips.of_last_probe()).max(self.health.scale_timeout(after))
            }
            Timer::ChangeSuspectToDown { member_id, incarnation, .. } => {
                self.probe_failed(*member_id, *incarnation, now);
                let suspicion = self.health.scale_timeout(self.timing.suspicion_among(self.protocol.num_members()));
                suspicion + 2 * self.round_trips.of(member_id.node)
            }
            Timer::PeriodicAnnounce(_)
            | Timer::PeriodicAnnounceDown(_)
            | Timer::PeriodicGossip(_)
            | Timer::RemoveDown(_) => after,
        };
        self.timers.add(now.saturating_add(after), Event::Protocol(timer));
    }

    /// Handles a failed probe. If no packet arrived at all, this node is probably the partitioned one; with only two
    /// nodes the cases cannot be distinguished.
    fn probe_failed(&mut self, id: Identity, incarnation: u16, now: Duration) {
        self.counters.probes_failed += 1;
        let is_isolated = now.saturating_sub(self.received_at) > 3 * self.timing.probe_period;
        if is_isolated && self.protocol.num_members() > 1 {
            self.health.probe_failed();
        }
        self.send(id.address, &Frame::Accuse(MemberEntry { id, incarnation, state: MemberState::Suspect }));
    }

    pub(super) fn send(&mut self, to: SocketAddr, frame: &Frame) {
        if let Some(packet) = frame.to_bytes().and_then(|text| self.cipher.seal(&text)) {
            self.counters.sent += 1;
            self.out.push(Transmit::Datagram { to, packet });
        }
    }

    pub(super) fn send_to_all(&mut self, frame: &Frame) {
        let all: Vec<_> = self.protocol.iter_members().map(|member| member.id().address).collect();
        for to in all {
            self.send(to, frame);
        }
    }

    pub(super) fn merge_members(&mut self, entries: Vec<MemberEntry>, spread: Rebroadcast) {
        // foca scans all members for each entry, so pass it only the changed ones.
        let known: HashMap<NodeKey, MemberEntry> =
            self.protocol.iter_membership_state().map(|member| (member.id().node, member.into())).collect();
        let mut room = super::MAX_MEMBERS.saturating_sub(known.len());
        let is_news = |entry: &MemberEntry| match known.get(&entry.id.node) {
            Some(before) => before != entry,
            None => {
                let fits = room > 0;
                room -= usize::from(fits);
                fits
            }
        };
        let entries: Vec<_> = entries.into_iter().filter(is_news).collect();
        let updates = entries.into_iter().map(foca::Member::from);
        let done = self.protocol.apply_many(updates, spread == Rebroadcast::Gossip, &mut self.effects);
        self.count(done);
    }

    pub(super) fn count(&mut self, done: Result<(), foca::Error>) {
        if let Err(error) = done {
            tracing::debug!(error = chain(&error), "membership: protocol step failed");
            self.counters.protocol_errors += 1;
        }
    }

    /// Rebuilds the published views if they may be stale.
    pub(super) fn refresh(&mut self) {
        let broadcast_state = lock(&self.broadcast_state);
        let change_count = broadcast_state.broadcasts.changes();
        if !self.stale && change_count == self.published_changes {
            return;
        }
        let member = |member: &foca::Member<Identity>| {
            let id = member.id();
            let view = Member {
                address: id.address,
                generation: id.generation,
                liveness: self.liveness(member),
                is_indirect: self.indirect.is_indirect(id.node),
                has_ended: self.port_state(id) == Some(PortState::Closed),
                metadata: broadcast_state.broadcasts.metadata(id.node),
            };
            (id.node, view)
        };
        let members: Members = self.others().map(member).collect();
        if members != *self.members {
            self.members = Arc::new(members);
        }
        self.stale = false;
        self.published_changes = change_count;
    }

    /// Asks a random suspect to refute. SWIM leaves this to gossip, but the suspicion would never end if gossip missed
    /// the suspect and the accuser withdrew or died. The cluster-wide rate is independent of the cluster size.
    pub(super) fn notify_suspect(&mut self) {
        let members = u32::try_from(self.protocol.num_members()).unwrap_or(u32::MAX);
        if self.suspects == 0 || !self.rng.random_ratio(SUSPECT_NOTIFIERS.min(members), members.max(1)) {
            return;
        }
        let suspects = self.protocol.iter_members().filter(|member| member.state() == foca::State::Suspect);
        if let Some(entry) = suspects.map(MemberEntry::from).choose(&mut self.rng) {
            self.send(entry.id.address, &Frame::Accuse(entry));
        }
    }

    /// Detects changes of the set of suspects by a checksum, since foca has no notification for them.
    pub(super) fn update_suspects(&mut self) {
        let mark = |member: &foca::Member<Identity>| match member.state() {
            foca::State::Suspect => (member.id().node.0 as u64) | 1,
            foca::State::Alive | foca::State::Down => 0,
        };
        let suspects = self.protocol.iter_membership_state().map(mark).fold(0, u64::wrapping_add);
        self.stale |= suspects != self.suspects;
        self.restarts_stale |= suspects != self.suspects;
        self.suspects = suspects;
    }

    pub(super) fn stop(&mut self) {
        self.timers = TimerQueue::default();
    }
}
