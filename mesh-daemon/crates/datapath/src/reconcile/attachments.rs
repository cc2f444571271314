//! Attaches the programs to the interfaces that need them, and takes them off all others.

use std::collections::BTreeSet;

use mesh_base::report::chain;
use tracing::warn;

use super::{Datapath, DatapathError};
use crate::attach::{self, Target};
use crate::desired::Desired;
use crate::facts::{Facts, Interface};
use crate::gate::{HostFirewall, task_device};
use crate::xdp::Named;
use crate::{clsact, lro};

impl Datapath {
    pub(super) async fn attach(&mut self, desired: &Desired, facts: &Facts) -> Result<(), DatapathError> {
        let mut wanted = BTreeSet::new();
        // Tunnels that end at an address of the loopback interface come in by the devices.
        let uplinks: Vec<_> =
            existing(&desired.node.uplinks, facts).filter(|(name, _)| *name != attach::LOOPBACK).collect();
        self.hooks.plan_uplinks(&self.pins, &uplinks, facts);
        if uplinks.iter().any(|(_, uplink)| self.hooks.wants_xdp(uplink.ifindex)) {
            // Before any attachment, so that the programs of two versions run together only for a moment.
            attach::load_xdp(&mut self.ebpf)?;
        }
        for (name, interface) in &uplinks {
            self.prepare(name, interface);
            for program in self.programs(interface) {
                wanted.insert((program, interface.ifindex));
                self.attach_one(program, target(name, interface))?;
            }
        }
        let devices: Vec<_> = facts.devices(desired).collect();
        self.hooks.plan_devices(&uplinks, &devices, facts);
        for device in &devices {
            self.prepare(device.0, device.1);
            for program in self.programs(device.1) {
                wanted.insert((program, device.1.ifindex));
                self.attach_to_device(program, *device);
            }
        }
        // Before the tasks' links, whose programs send packets there.
        for (name, program) in [
            (attach::LOOPBACK, attach::HOST),
            (attach::LOOPBACK, attach::HOST_SNAT),
            (task_device::NAME, attach::HOST),
            (task_device::PEER, attach::HOST),
        ] {
            let Some(interface) = facts.interfaces.get(name) else { continue };
            wanted.insert((program, interface.ifindex));
            self.attach_one(program, target(name, interface))?;
        }
        let links = existing(desired.links(), facts);
        for (name, interface) in Vec::from_iter(links.filter(|(_, it)| self.tables.links.contains_key(&it.ifindex))) {
            // Each is attached in front, so they go in reverse order.
            for program in [attach::EGRESS, attach::CONTAINER] {
                wanted.insert((program, interface.ifindex));
                self.attach_one(program, target(name, interface))?;
            }
        }
        self.detect_lost_filters().await;
        self.detach(facts, &wanted).await?;
        self.hooks.record(&self.pins, &[uplinks, devices].concat(), facts);
        Ok(())
    }

    /// Follows what others have changed on an interface by which clients or tunnels arrive.
    fn prepare(&mut self, name: &str, interface: &Interface) {
        let ifindex = interface.ifindex;
        if !self.keeps_lro.contains(&ifindex) && !lro::disable(&self.pins.memory(), name, ifindex) {
            self.keeps_lro.insert(ifindex);
        }
        if self.hooks.is_free_again(interface) {
            self.attached.remove(&(attach::UNDERLAY, ifindex));
        }
    }

    /// The programs of an interface by which clients or tunnels arrive, in reverse order: each is attached in front.
    fn programs(&self, interface: &Interface) -> Vec<&'static str> {
        let xdp = self.hooks.wants_xdp(interface.ifindex).then_some(attach::UNDERLAY);
        let egress = (self.host_firewall == HostFirewall::Apply).then_some(attach::HOST_EGRESS);
        [egress, Some(attach::UNDERLAY_BULK), interface.is_l3.then_some(attach::FRAME), xdp]
            .into_iter()
            .flatten()
            .collect()
    }

    /// A failure on an interface that is no uplink stops nothing else.
    fn attach_to_device(&mut self, program: &'static str, (name, interface): Named<'_>) {
        let Err(error) = self.attach_one(program, target(name, interface)) else { return };
        // Recorded, so that the failure is not retried on every pass.
        self.attached.insert((program, interface.ifindex), interface.mtu);
        let error = chain(&error);
        if program == attach::UNDERLAY {
            self.hooks.set_refusal(interface.ifindex, Some(error));
        } else {
            warn!(interface = name, error, "failed to attach; published ports are unreachable on this interface");
        }
    }

    /// Scripts that shape traffic begin by removing a card's qdiscs, and our filters go with them.
    async fn detect_lost_filters(&mut self) {
        let cards = self
            .attached
            .keys()
            .filter(|(program, _)| self.tc.uses_clsact() && [attach::UNDERLAY_BULK, attach::HOST].contains(program));
        for ifindex in cards.map(|(_, ifindex)| *ifindex).collect::<Vec<_>>() {
            if clsact::has_ours(self.observer.handle(), ifindex).await {
                self.on_clsact.insert(ifindex);
            } else if self.on_clsact.remove(&ifindex) {
                warn!(ifindex, "TC filters were removed from an interface; reattaching");
                self.attached.retain(|(program, at), _| *at != ifindex || *program == attach::UNDERLAY);
            }
        }
    }

    /// Takes programs off what is not wanted any more, and off the hook that another mode used.
    async fn detach(&mut self, facts: &Facts, wanted: &BTreeSet<(&'static str, u32)>) -> Result<(), DatapathError> {
        if self.in_force == *wanted {
            return Ok(());
        }
        let (pinned, on_clsact): (BTreeSet<_>, BTreeSet<_>) =
            wanted.iter().partition(|(program, _)| *program == attach::UNDERLAY || !self.tc.uses_clsact());
        self.hooks.clear(&self.pins, facts, |ifindex| wanted.contains(&(attach::UNDERLAY, ifindex)));
        attach::clear(&self.pins, &pinned)?;
        // This asks each interface. With TCX only an earlier daemon can have left something there.
        if self.tc.uses_clsact() || self.in_force.is_empty() {
            let on_clsact = on_clsact.into_iter().map(|(_, ifindex)| ifindex).collect();
            clsact::remove(self.observer.handle(), facts, &on_clsact).await?;
        }
        self.attached.retain(|attachment, _| wanted.contains(attachment));
        self.in_force = wanted.clone();
        Ok(())
    }

    fn attach_one(&mut self, program: &'static str, target: Target<'_>) -> Result<(), DatapathError> {
        if self.attached.insert((program, target.ifindex), target.mtu) == Some(target.mtu) {
            return Ok(());
        }
        let result = match program {
            attach::UNDERLAY => attach::native_xdp(&mut self.ebpf, &self.pins, target)
                .map(|refusal| self.hooks.set_refusal(target.ifindex, refusal)),
            _ => attach::classifier_first(&mut self.ebpf, &self.pins, self.tc, program, target),
        };
        let Err(error) = result else { return Ok(()) };
        self.attached.remove(&(program, target.ifindex));
        // The task exited after the interfaces were read; the next pass catches up.
        if error.is_no_device() { Ok(()) } else { Err(error.into()) }
    }
}

fn target<'a>(name: &'a str, interface: &Interface) -> Target<'a> {
    let Interface { ifindex, mtu, xdp_program, is_l3, .. } = *interface;
    Target { name, ifindex, mtu, xdp_program, is_l3 }
}

/// The interfaces of these names that there are.
fn existing<'a>(
    names: impl IntoIterator<Item = &'a String>,
    facts: &'a Facts,
) -> impl Iterator<Item = (&'a str, &'a Interface)> {
    names.into_iter().filter_map(|name| Some((name.as_str(), facts.interfaces.get(name)?)))
}
