//! Checks for conflicts between the host firewall and the data path: XDP and TC handle packets before netfilter.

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

    /// Warns if traffic to published ports bypasses filter rules.
    pub fn bypassed(&self) -> Option<Finding> {
        let chain = of_nft(&self.nft).or_else(|| of_iptables(&self.iptables))?;
        Some(Finding::warning(
            "firewall",
            format!("the rules of chain {chain} do not apply to published ports: their traffic bypasses netfilter"),
            "restrict access with `meshctl firewall` or the labels mesh.port.N.allow and mesh.port.N.bind",
        ))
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

/// Whether a chain may protect host ports. Docker Engine's own chains and those for non-local packets do not.
fn guards(chain: &str) -> bool {
    let chain = chain.to_lowercase();
    chain == "docker-user" || !["docker", "forward", "output", "prerouting"].iter().any(|word| chain.contains(word))
}

fn of_nft(ruleset: &str) -> Option<String> {
    let mut chain = "";
    for line in ruleset.lines() {
        let words: Vec<_> = line.split([' ', '\t', ';']).filter(|word| !word.is_empty()).collect();
        if let ["chain", name, ..] = words[..] {
            chain = name;
        } else if guards(chain) && words.iter().any(|word| matches!(*word, "drop" | "reject")) {
            return Some(chain.to_owned());
        }
    }
    None
}

fn of_iptables(saved: &str) -> Option<String> {
    let refusing = saved.lines().filter(|line| line.split(' ').any(|word| matches!(word, "DROP" | "REJECT")));
    let mut chains =
        refusing.filter_map(|line| line.strip_prefix(':').or_else(|| line.strip_prefix("-A "))?.split(' ').next());
    chains.find(|chain| guards(chain)).map(str::to_owned)
}

#[test]
fn rules_that_guard_ports_are_distinguished_from_those_of_dockers_engine() {
    for (saved, chain) in [
        (":INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n-A DOCKER-ISOLATION-STAGE-2 -o docker0 -j DROP", None),
        (":INPUT DROP [0:0]", Some("INPUT")),
        ("-A f2b-sshd -s 192.0.2.7/32 -j REJECT --reject-with icmp-port-unreachable", Some("f2b-sshd")),
        ("-A DOCKER-USER -i eth1 -j DROP", Some("DOCKER-USER")),
    ] {
        assert_eq!(of_iptables(saved).as_deref(), chain, "{saved}");
    }
    let table = |chain| {
        format!("table inet t {{\n\tchain {chain} {{\n\t\ttype filter hook {chain} priority 0; policy drop;\n\t}}\n}}")
    };
    assert_eq!((of_nft(&table("input")).as_deref(), of_nft(&table("forward"))), (Some("input"), None));
}

#[test]
fn a_gateway_is_warned_until_it_keeps_below_the_snat_ports() {
    for (rule, warns) in
        [("oifname eth1 masquerade", true), ("masquerade to :1024-60999", false), ("! -o docker0 -j MASQUERADE", false)]
    {
        assert_eq!(Ruleset { nft: rule.to_owned(), iptables: String::new() }.masquerades().is_some(), warns, "{rule}");
    }
}
