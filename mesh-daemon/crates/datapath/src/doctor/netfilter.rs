//! Checks for conflicts between netfilter's translations and the data path.

use std::process::Command;

use super::Finding;

/// The host's firewall rules, as `nft` and `iptables-save` print them.
pub struct Ruleset {
    nft: String,
    iptables: String,
}

impl Ruleset {
    /// Reads the rules; empty if the tools are not installed. May block.
    pub fn read() -> Self {
        let listed = |program: &str, arguments: &[&str]| {
            let output = Command::new(program).args(arguments).output();
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
        };
        let iptables =
            ["iptables-save", "ip6tables-save", "iptables-legacy-save"].map(|program| listed(program, &[])).concat();
        Self { nft: listed("nft", &["--terse", "list", "ruleset"]), iptables }
    }

    /// Warns if the host masquerades other nodes and may preserve their tasks' SNAT ports, which collide with its own.
    pub fn masquerades(&self) -> Option<Finding> {
        let is_harmless =
            |line: &str| ["to :", "--to-ports", "docker", "br-", "dport"].iter().any(|word| line.contains(word));
        let mut lines = self.nft.lines().chain(self.iptables.lines());
        lines.find(|line| line.to_lowercase().contains("masquerade") && !is_harmless(line))?;
        let found =
            "a masquerade rule may reuse the SNAT ports of tasks: connections of nodes behind this one can fail";
        Some(Finding::warning(
            "firewall",
            found,
            "if it is a gateway for other nodes, limit the rule with `masquerade to :1024-60999` or `--to-ports 1024-60999`",
        ))
    }

    /// Warns if netfilter reassembles fragments that cross this bridge.
    pub fn reassembles(&self, bridge: &str) -> Option<Finding> {
        let calls = std::fs::read_to_string("/proc/sys/net/bridge/bridge-nf-call-iptables")
            .is_ok_and(|value| value.trim() == "1");
        let tracks = ["ct state", "type nat", "ctstate", "*nat"]
            .iter()
            .any(|word| self.nft.contains(word) || self.iptables.contains(word));
        let found =
            format!("netfilter reassembles fragments on bridge {bridge}: fragmented datagrams to tasks are dropped");
        let fix = "set the sysctls net.bridge.bridge-nf-call-iptables and bridge-nf-call-ip6tables to 0";
        (calls && tracks).then(|| Finding::warning("firewall", found, fix))
    }
}

#[test]
fn a_gateway_is_warned_until_it_keeps_below_the_snat_ports() {
    for (rule, warns) in
        [("oifname eth1 masquerade", true), ("masquerade to :1024-60999", false), ("! -o docker0 -j MASQUERADE", false)]
    {
        assert_eq!(Ruleset { nft: rule.to_owned(), iptables: String::new() }.masquerades().is_some(), warns, "{rule}");
    }
}
