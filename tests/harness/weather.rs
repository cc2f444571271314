//! Short and partial failures of machines and of their switch, whatever runs on them.

use std::time::Duration;

use anyhow::Result;
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::topology::BRIDGE;
use crate::tun::{self, Relay};
use crate::{Host, Netns, registry};

/// What happens to a machine. Its link keeps its carrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The switch passes nothing from or to it.
    Blink,
    /// The same while all its processes stand still, as for a snapshot.
    Pause,
    /// The switch passes nothing from it.
    Mute,
    /// The switch passes nothing to it.
    Deaf,
    /// It loses this percentage of its frames in each direction.
    Loss(u64),
    /// A round trip to it takes so much longer.
    Delay(Duration),
}

impl Fault {
    /// Does `work` while the fault lasts. `wire` is the namespace of the switch.
    pub fn during<T>(self, wire: &Netns, hosts: &[Host], work: impl FnOnce() -> Result<T>) -> Result<T> {
        let (sides, chance) = match self {
            Self::Blink | Self::Pause => (&["iifname", "oifname"][..], 100),
            Self::Mute => (&["iifname"][..], 100),
            Self::Deaf => (&["oifname"][..], 100),
            Self::Loss(percent) => (&["iifname", "oifname"][..], percent),
            Self::Delay(round_trip) => return delayed(wire, hosts, round_trip, work),
        };
        let ports = Vec::from_iter(hosts.iter().map(|host| host.port.as_str())).join(", ");
        let rule = |side| format!("{side} {{ {ports} }} numgen random mod 100 <= {} drop;", chance - 1);
        let chain = format!("type filter hook forward priority 0; {}", String::from_iter(sides.iter().map(rule)));
        let paused = if self == Self::Pause { processes(hosts)? } else { Vec::new() };
        // A health check may have ended since.
        let signal = |signal: Signal| paused.iter().for_each(|pid| _ = kill(Pid::from_raw(*pid), signal));
        wire.run(["nft", &format!("table bridge weather {{ chain frames {{ {chain} }}; }}")])?;
        signal(Signal::SIGSTOP);
        let (done, healed) = (work(), wire.run(["nft", "delete table bridge weather"]));
        signal(Signal::SIGCONT);
        healed.and(done)
    }
}

/// Puts a relay into each cable, because not every kernel has netem.
fn delayed<T>(wire: &Netns, hosts: &[Host], round_trip: Duration, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let splice = |Host { name, port, .. }: &Host| {
        let [near, far] = ["near", "far"].map(|end| wire.enter(|| tun::open(&format!("{end}-{name}"), libc::IFF_TAP)));
        let relay = Relay::between([near??, far??], round_trip / 2);
        wire.ip(&[
            format!("link add side-{name} up type bridge mcast_snooping 0"),
            format!("link set near-{name} master side-{name} up"),
            format!("link set far-{name} master {BRIDGE} up"),
            format!("link set {port} master side-{name}"),
        ])?;
        Ok(relay)
    };
    let _relays = hosts.iter().map(splice).collect::<Result<Vec<_>>>()?;
    let done = work();
    for Host { name, port, .. } in hosts {
        wire.ip(&[
            format!("link set {port} master {BRIDGE}"),
            format!("link set far-{name} nomaster"),
            format!("link del side-{name}"),
        ])?;
    }
    done
}

/// The processes in the machines' namespaces, and their descendants: the containers.
fn processes(hosts: &[Host]) -> Result<Vec<i32>> {
    let with_parent = |entry: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        let parent: i32 = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?;
        Some((entry.file_name().to_str()?.parse::<i32>().ok()?, parent))
    };
    let all = Vec::from_iter(std::fs::read_dir("/proc")?.flatten().filter_map(with_parent));
    let mut found = registry::inside(&Vec::from_iter(hosts.iter().map(|host| host.ns.path())))?;
    while let Some((child, _)) = all.iter().find(|(pid, parent)| found.contains(parent) && !found.contains(pid)) {
        found.push(*child);
    }
    Ok(found)
}
