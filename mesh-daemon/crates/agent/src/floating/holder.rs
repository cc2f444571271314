//! Drives the [machine](super::machine) of one floating address: observes the host, and carries the effects out. It decides nothing.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use mesh_datapath::floating::{self as host, Link};
use mesh_model::id::NodeId;
use tokio::time::Instant;

use super::defence::Defence;
use super::hook::Hook;
use super::machine::{Effects, Fitness, HoldObstacle, Machine, Observation};
use super::rival::{Question, Rival};
use super::status::AddressStatus;
use super::uplink::Uplink;
use super::view::Others;
use super::{FloatingConfig, LOOPBACK, Place, blocking};
use crate::peers::node_report::Offer;

/// The time between two renewals of the address's lifetime.
const RENEW_INTERVAL: Duration = Duration::from_secs(8);
/// What the lifetime has beyond the restart grace period: the renewal interval, and the time until peers miss the daemon.
const LIFETIME_MARGIN: Duration = Duration::from_secs(10);
/// A node that has had no gossip for so long hears nobody. It is several probe periods, and less than the time to find a node dead.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(400);
/// How long the gateway's answer, or the lack of one, counts.
const GATEWAY_INTERVAL: Duration = Duration::from_secs(1);

/// The part of an [`Observation`] that the rest of the agent knows.
pub(super) struct Situation<'a> {
    pub(super) place: Place,
    pub(super) others: &'a Others,
    pub(super) fitness: Fitness,
    pub(super) is_served: bool,
    pub(super) generation: u64,
    /// The time since this node's last gossip packet.
    pub(super) silence: Duration,
}

/// One address on this node.
pub(super) struct Holder {
    address: IpAddr,
    machine: Machine,
    lifetime: Duration,
    renew_at: Instant,
    hook: Option<Hook>,
    rival: Rival,
    defence: Defence,
    uplink: Uplink,
    gateway: Option<(Instant, Option<bool>)>,
    /// Why the kernel last refused the address.
    refusal: Option<(Instant, String)>,
    /// The last result of [`weakness`].
    weakness: Option<&'static str>,
}

/// Why a holder ranks below a node that is fit.
fn weakness(offer: Offer, fitness: Fitness) -> Option<&'static str> {
    let all = [
        (fitness.is_reluctant, "it is not active, has lost the managers, or has a fault in its data path"),
        (offer.is_reluctant, "its hook keeps failing"),
        (fitness.lacks_port, "it reaches no task behind a published port"),
        (offer.lacks_port, "another node has open ports or tunnels that it lacks"),
    ];
    all.into_iter().find_map(|(applies, reason)| (offer.holds && applies).then_some(reason))
}

impl Holder {
    pub(super) fn new(address: IpAddr, own: NodeId, config: &FloatingConfig) -> Self {
        let now = Instant::now();
        Self {
            address,
            machine: Machine::new(address, own, config.hook.is_some(), now),
            lifetime: config.restart_grace + LIFETIME_MARGIN,
            renew_at: now,
            hook: config.hook.clone().map(Hook::new),
            rival: Rival::new(if config.hook.is_some() { Question::Ping } else { Question::Neighbour }),
            defence: Defence::default(),
            uplink: Uplink::default(),
            gateway: None,
            refusal: None,
            weakness: None,
        }
    }

    /// Returns this node's offer; None if it cannot hold the address.
    pub(super) async fn step(&mut self, situation: Situation<'_>, status: &mut AddressStatus) -> Option<Offer> {
        self.refusal.take_if(|(at, _)| at.elapsed() > RENEW_INTERVAL);
        status.link = situation.place.link.clone().ok();
        let link = self.refusal.clone().map_or_else(|| situation.place.link.clone(), |(_, why)| Err(why));
        let (seen, now) = (self.observe(&situation, link.as_ref().ok()).await, Instant::now());
        let effects = self.machine.step(&seen, now);
        let holds = effects.offer.is_ok_and(|offer| offer.holds);
        let weakness = effects.offer.ok().and_then(|offer| weakness(offer, seen.fitness));
        if let Some(reason) = weakness.filter(|_| weakness != self.weakness) {
            tracing::info!(address = %self.address, "this node offers a floating address to the others: {reason}");
        }
        self.weakness = weakness;
        status.hook_failure = self.hook.as_ref().and_then(|hook| {
            if self.machine.has_hook_failed(now) { Some(hook.failure.clone()) } else { hook.defect() }
        });
        status.obstacle = match effects.offer {
            Ok(_) => (self.uplink.is_lost() && !holds).then(|| "its gateway no longer answers".to_owned()),
            Err(HoldObstacle::Link) => link.clone().err(),
            Err(HoldObstacle::DataPath) => Some("its data path is not ready".to_owned()),
            Err(HoldObstacle::Stranded) => Some("it reaches no task behind a published port".to_owned()),
            Err(HoldObstacle::Starting) => Some("its tasks are starting".to_owned()),
        };
        if let Ok(link) = &link
            && let Err(error) = self.configure(link, &situation.place, holds, now).await
        {
            tracing::warn!(address = %self.address, %error, "failed to change a floating address");
            self.refusal = Some((now, format!("the kernel refuses it on {}: {error}", link.name)));
            return None;
        }
        self.act(effects, link.ok()).await;
        effects.offer.ok()
    }

    async fn observe<'a>(&mut self, situation: &Situation<'a>, link: Option<&Link>) -> Observation<'a> {
        let Situation { ref place, others, mut fitness, is_served, generation, silence } = *situation;
        let (is_held, hears) = (place.is_held || place.is_foreign && self.machine.holds(), silence < SILENCE_TIMEOUT);
        let mut gateway = None;
        if let Some(ifindex) = link.map(|link| link.interface.ifindex) {
            self.uplink.poll(self.address, Some(ifindex).filter(|at| *at != LOOPBACK), is_held);
            // A question is a broadcast, and takes 300 ms without an answer.
            if others.count > 0 && (!hears || others.present.is_empty()) {
                gateway = self.gateway_answers(ifindex, if hears { GATEWAY_INTERVAL } else { silence }).await;
            }
        }
        fitness.is_reluctant |= self.uplink.is_lost();
        let (rival, hook) = (self.rival.answers(), self.hook.as_mut().and_then(|hook| hook.poll(self.address)));
        Observation {
            others,
            fitness,
            has_link: link.is_some(),
            is_held,
            is_served,
            generation,
            hears,
            gateway,
            rival,
            hook,
        }
    }

    /// An answer from before the `silence` says nothing of its cause.
    async fn gateway_answers(&mut self, ifindex: u32, silence: Duration) -> Option<bool> {
        if let Some((_, answer)) = self.gateway.filter(|(at, _)| at.elapsed() < GATEWAY_INTERVAL.min(silence)) {
            return answer;
        }
        let answer = tokio::task::spawn_blocking(move || host::gateway_answers(ifindex)).await.ok().flatten();
        self.gateway = Some((Instant::now(), answer));
        answer
    }

    /// Puts the address on its interface, renews it or takes it off.
    async fn configure(&mut self, link: &Link, place: &Place, holds: bool, now: Instant) -> io::Result<()> {
        let (address, ifindex, lifetime) = (self.address, link.interface.ifindex, self.lifetime);
        if !holds && place.is_held {
            tracing::info!(%address, "releasing a floating address: another node holds it, or may serve better");
            return blocking(move || host::release(address, ifindex)).await;
        }
        if holds && !place.is_held && !place.is_foreign {
            tracing::info!(%address, interface = link.name, "taking a floating address");
        }
        if holds && (!place.is_held || self.renew_at <= now) {
            blocking(move || host::hold(address, ifindex, lifetime)).await?;
            self.renew_at = now + RENEW_INTERVAL;
        }
        Ok(())
    }

    async fn act(&mut self, effects: Effects, link: Option<Link>) {
        let address = self.address;
        match link.as_ref().filter(|_| effects.probes) {
            Some(link) => self.rival.ask(address, link),
            None => self.rival.forget(),
        }
        match link.as_ref().filter(|_| effects.defends) {
            Some(link) => self.defence.poll(address, link),
            None => self.defence = Defence::default(),
        }
        self.hook
            .iter_mut()
            .for_each(|hook| hook.follow(effects.hook, address, link.as_ref().map_or("", |it| &it.name)));
        if let Some(link) = link.filter(|_| effects.announces)
            && let Err(error) = blocking(move || host::announce(address, &link)).await
        {
            tracing::warn!(%address, %error, "failed to announce a floating address");
        }
    }
}
