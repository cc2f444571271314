//! What befalls the cable and the power of a node's machine.

use anyhow::Result;

use crate::Testbed;
use crate::nodes::{Direction, Node};

impl Node {
    /// Takes the machine's link down.
    pub fn unplug(&self, bed: &Testbed) -> Result<()> {
        bed.wire.ip(&[format!("link set {} down", self.host.port)])
    }

    /// Brings the link up again.
    pub fn plug(&self, bed: &Testbed) -> Result<()> {
        bed.wire.ip(&[format!("link set {} up", self.host.port)])
    }

    /// Drops the link's frames in one direction.
    pub fn cut(&self, bed: &Testbed, way: Direction) -> Result<()> {
        let side = if way == Direction::Out { "iifname" } else { "oifname" };
        let chain = "chain bridge cut frames { type filter hook forward priority 0; }";
        let rule =
            format!("add table bridge cut; add {chain}; add rule bridge cut frames {side} {} drop", self.host.port);
        bed.wire.run(["nft", &rule]).map(drop)
    }

    /// Restores both directions on all links.
    pub fn heal(bed: &Testbed) -> Result<()> {
        bed.wire.run(["nft", "delete table bridge cut"]).map(drop)
    }

    /// Simulates a power cut. The link goes down before the processes are killed, so peers get no notice.
    pub fn power_off(&mut self, bed: &Testbed) -> Result<()> {
        self.unplug(bed)?;
        self.kill_all()?;
        self.host.ns.ip(&["address flush dynamic".to_owned()])
    }

    /// The same for a node with a `root_disk`, which also loses all that was not synced.
    pub fn power_off_with_disk(&mut self, bed: &Testbed) -> Result<()> {
        self.power_off(bed)?;
        crate::disk::lose_unsynced(&self.root())
    }
}
