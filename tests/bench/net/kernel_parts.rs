//! A routing mesh of the kernel's parts, in place of Swarm's: a bridged VXLAN device, with DNAT and SNAT in nftables where Swarm has
//! IPVS. It lacks the two namespaces that Swarm's packets cross on the way, so it is the faster of the two.

use std::net::IpAddr;

use anyhow::Result;
use harness::{Host, KernelVxlan, TaskPlan};

use super::world::{ECHO, Link, PORTS, PUBLISHED, Path, Route, World};

const OVERLAY: &str = "10.9.0";

pub(super) fn start(link: Link) -> Result<World> {
    let bed = link.testbed()?;
    let (entry, other) = (&bed.nodes[0], &bed.nodes[1]);
    bridge(entry, other, 1)?;
    bridge(other, entry, 2)?;
    let task = other.task(&TaskPlan::new("backend").ip4(&format!("{OVERLAY}.3/24")).gateway(address(2)?))?;
    other.ns.ip(&[format!("link set {} master br0", task.host_link)])?;
    // As a container of Docker has it.
    task.ns.run(["ethtool", "-K", "eth0", "gro", "off"])?;
    entry.ns.sysctl("net/ipv4/ip_forward", "1")?;
    entry.ns.command(["nft", "-f", "-"]).input(ruleset().as_bytes()).run()?;
    // Each half-open connection holds a SNAT port for a minute, so the floods of three rounds would leave none for the others.
    for state in ["syn_sent", "syn_recv"] {
        entry.ns.sysctl(&format!("net/netfilter/nf_conntrack_tcp_timeout_{state}"), "2")?;
    }
    Ok(World::new(vec![Route::published(&bed, Path::RemotePort, &task.ns)], bed))
}

fn address(last: u8) -> Result<IpAddr> {
    Ok(format!("{OVERLAY}.{last}").parse()?)
}

fn bridge(own: &Host, other: &Host, last: u8) -> Result<()> {
    let (local, remote, mac) = (own.ip4.into(), other.ip4.into(), [2, 0, 0, 88, 0, last]);
    own.kernel_vxlan(&KernelVxlan { name: "vx0", vni: 88, port: 4789, local, remote, addresses: &[], mac })?;
    own.ns.ip(&[
        format!("link add br0 address 02:00:00:58:01:0{last} mtu 1450 type bridge"),
        format!("addr add {}/24 dev br0", address(last)?),
        "link set vx0 master br0".to_owned(),
        "link set br0 up".to_owned(),
    ])
}

fn ruleset() -> String {
    let rule =
        |protocol, port| format!("iifname eth0 {protocol} dport {} dnat to {OVERLAY}.3:{port};", port + PUBLISHED);
    let rules = PORTS.map(|port| rule("tcp", port)).concat() + &rule("udp", ECHO);
    format!(
        "table ip mesh {{\n chain pre {{ type nat hook prerouting priority dstnat; {rules} }}\n \
         chain post {{ type nat hook postrouting priority srcnat; oifname br0 masquerade; }}\n}}\n"
    )
}
