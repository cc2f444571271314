//! Chooses the hook of each interface by which clients or tunnels arrive. TC is attached to all of them; XDP runs in front of it
//! where that pays. Generic XDP is never used: it costs more than it saves.
//!
//! Even with `on`, an interface has TC alone if:
//!
//! - its driver refuses XDP or cannot redirect;
//! - the kernel is older than 5.18, or older than 6.3 with an MTU above 1500;
//! - it is a layer-3 device, or its card strips VLAN tags;
//! - it is a bond or has other members, and is not the only data path interface;
//! - a node is reached through anything but a data path interface with XDP;
//! - it is a public card, and the data path interface is a bond or takes no XDP frames from other cards.

mod plan;
mod record;

use std::collections::{BTreeMap, BTreeSet};

use mesh_base::report::chain;
use tracing::{info, warn};

use self::plan::{Card, Kernel};
use super::driver::{Driver, XdpFeatures};
use super::facts::{Facts, Interface};
use super::features::Feature;
use super::{Pins, attach};

pub use self::record::{Choice, Trial, choices};
use super::xdp_policy;
pub use super::xdp_policy::{XdpMode, XdpRule, named_interfaces};

/// An interface and its name.
pub(super) type Named<'a> = (&'a str, &'a Interface);

/// Owns the choices of hooks.
#[derive(Debug)]
pub(super) struct Hooks {
    rules: Vec<XdpRule>,
    /// The rules of a [`Trial`], as of this pass.
    trial: Vec<XdpRule>,
    /// Why drivers have refused the program.
    refusals: BTreeMap<u32, String>,
    /// The reasons for TC, as of this pass.
    ruled_out: BTreeMap<u32, String>,
    /// The interfaces whose drivers did not let go of the program. They are not asked again: that may take the link down.
    stuck: BTreeSet<u32>,
    recorded: Option<BTreeMap<u32, Choice>>,
}

impl Hooks {
    pub(super) fn new(rules: Vec<XdpRule>) -> Self {
        Self {
            rules,
            trial: Vec::new(),
            refusals: BTreeMap::new(),
            ruled_out: BTreeMap::new(),
            stuck: BTreeSet::new(),
            recorded: None,
        }
    }

    /// Begins a pass.
    pub(super) fn plan_uplinks(&mut self, pins: &Pins, uplinks: &[Named<'_>], facts: &Facts) {
        self.trial = record::trial_rules(pins);
        let cards: Vec<_> = uplinks.iter().map(|uplink| self.describe(*uplink, facts)).collect();
        self.ruled_out = plan::uplinks(&cards, facts, kernel());
    }

    /// Continues it once the uplinks have their programs.
    pub(super) fn plan_devices(&mut self, uplinks: &[Named<'_>], devices: &[Named<'_>], facts: &Facts) {
        if devices.is_empty() {
            return;
        }
        let described = |uplink: &Named<'_>| self.reason_for_tc(uplink.1.ifindex).is_none();
        let uplinks: Vec<_> = uplinks.iter().map(|uplink| (self.describe(*uplink, facts), described(uplink))).collect();
        for device in devices {
            let reason = plan::device(&self.describe(*device, facts), &uplinks, facts, kernel());
            self.ruled_out.extend(reason.map(|reason| (device.1.ifindex, reason)));
        }
    }

    /// Whether the program is to be attached, which the driver may still refuse.
    pub(super) fn wants_xdp(&self, ifindex: u32) -> bool {
        !self.ruled_out.contains_key(&ifindex)
    }

    /// Notes the result of an attachment.
    pub(super) fn set_refusal(&mut self, ifindex: u32, refusal: Option<String>) {
        self.refusals.remove(&ifindex);
        self.refusals.extend(refusal.map(|refusal| (ifindex, refusal)));
    }

    /// Whether an interface that had another XDP program has none now.
    pub(super) fn is_free_again(&self, interface: &Interface) -> bool {
        interface.xdp_program.is_none()
            && self.refusals.get(&interface.ifindex).is_some_and(|it| it == attach::OTHER_PROGRAM)
    }

    /// Takes the program off the interfaces that are not `wanted`.
    pub(super) fn clear(&mut self, pins: &Pins, facts: &Facts, wanted: impl Fn(u32) -> bool) {
        self.stuck.retain(|ifindex| !wanted(*ifindex) && facts.interfaces.values().any(|it| it.ifindex == *ifindex));
        for (ifindex, error) in
            attach::clear_xdp(pins, facts, |ifindex| wanted(ifindex) || self.stuck.contains(&ifindex))
        {
            warn!(ifindex, error = chain(&error), "failed to detach the XDP program");
            self.stuck.insert(ifindex);
        }
    }

    /// Ends a pass: logs and records the choices that have changed.
    pub(super) fn record(&mut self, pins: &Pins, cards: &[Named<'_>], facts: &Facts) {
        let choices: BTreeMap<_, _> =
            cards.iter().map(|card| (card.1.ifindex, self.choice(pins, *card, facts))).collect();
        self.refusals.retain(|ifindex, _| choices.contains_key(ifindex));
        if self.recorded.as_ref() == Some(&choices) {
            return;
        }
        let before = self.recorded.take().unwrap_or_default();
        if let Err(error) = record::write(pins, &choices) {
            warn!(error = chain(&error), "failed to record the hooks; `datapath status` cannot give their reasons");
        }
        for (_, choice) in choices.iter().filter(|(ifindex, choice)| before.get(ifindex) != Some(choice)) {
            let Choice { interface, mtu, reason, .. } = choice;
            match (choice.is_xdp, choice.is_forced) {
                (true, _) => info!(interface, mtu, reason, "hook: native XDP"),
                (false, true) => warn!(interface, mtu, reason, "hook: TC, although XDP was asked for"),
                (false, false) => info!(interface, mtu, reason, "hook: TC"),
            }
        }
        self.recorded = Some(choices);
    }

    fn mode(&self, name: &str) -> XdpMode {
        xdp_policy::mode_of(&self.trial, name).or_else(|| xdp_policy::mode_of(&self.rules, name)).unwrap_or_default()
    }

    fn describe<'a>(&self, (name, interface): Named<'a>, facts: &Facts) -> Card<'a> {
        let (mode, ifindex) = (self.mode(name), interface.ifindex);
        // The members of a bridge do not run its program.
        let members = facts.members.get(&ifindex).filter(|_| !facts.bridges.contains(&ifindex));
        let drivers = [name].into_iter().chain(members.into_iter().flatten().map(String::as_str)).map(Driver::of);
        let (features, refusal) = (XdpFeatures::of(ifindex), self.refusals.get(&ifindex).cloned());
        Card { name, interface: *interface, mode, drivers: drivers.collect(), features, refusal }
    }

    fn reason_for_tc(&self, ifindex: u32) -> Option<&String> {
        self.ruled_out.get(&ifindex).or_else(|| self.refusals.get(&ifindex))
    }

    fn choice(&self, pins: &Pins, (name, interface): Named<'_>, facts: &Facts) -> Choice {
        let (is_forced, for_tc) = (self.mode(name) == XdpMode::On, self.reason_for_tc(interface.ifindex));
        let for_xdp = if is_forced { "XDP is switched on" } else { "its driver gives up nothing for XDP" };
        let is_on_trial = xdp_policy::mode_of(&self.trial, name).is_some();
        let by_whom = if is_on_trial { " (`datapath compare` is running)" } else { "" };
        let reason = format!("{}{by_whom}", for_tc.map_or(for_xdp, String::as_str));
        let is_stuck = for_tc.is_some() && pins.link(attach::UNDERLAY, interface.ifindex).exists();
        Choice {
            interface: name.to_owned(),
            mtu: interface.mtu,
            is_xdp: for_tc.is_none() || is_stuck,
            is_forced,
            is_stuck,
            is_on_trial,
            reason,
            caveats: if for_tc.is_none() { plan::caveats(interface.ifindex, facts) } else { Vec::new() },
        }
    }
}

fn kernel() -> Kernel {
    Kernel { has_xdp: Feature::Xdp.is_present(), has_jumbo: Feature::XdpJumbo.is_present() }
}

#[cfg(test)]
mod tests;
