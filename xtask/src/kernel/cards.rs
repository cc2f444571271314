//! Emulated cards, and the switch between them. Its ports are taps, so that a card has the offloads that it has under KVM.

use crate::command;
use anyhow::{Context as _, Result};
use nix::sched::{CloneFlags, unshare};

/// Two nodes and a client.
const CARDS: usize = 3;

/// Moves this thread to a network namespace that has only the switch, and returns qemu's arguments.
pub(super) fn plug(device: &str) -> Result<Vec<String>> {
    unshare(CloneFlags::CLONE_NEWNET).context("make a network namespace")?;
    let ip = |line: &str| command::read(command::program("ip").args(line.split(' ')));
    ip("link add switch up type bridge mcast_snooping 0")?;
    let mut arguments = Vec::new();
    for card in 0..CARDS {
        ip(&format!("tuntap add tap{card} mode tap vnet_hdr"))?;
        ip(&format!("link set tap{card} mtu 9216 master switch up"))?;
        arguments.extend([
            "-netdev".to_owned(),
            format!("tap,id=cable{card},ifname=tap{card},script=no,downscript=no,vnet_hdr=on"),
            "-device".to_owned(),
            format!("{device},netdev=cable{card},romfile="),
        ]);
    }
    Ok(arguments)
}
