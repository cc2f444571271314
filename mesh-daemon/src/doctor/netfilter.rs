//! Rules of the host's firewall that published ports pass by: XDP and TC take a packet before netfilter sees it.

use std::process::Command;

use super::Finding;

/// A warning, if there are such rules. May block.
pub fn bypassed() -> Option<Finding> {
    let listed = |program: &str, arguments: &[&str]| {
        let output = Command::new(program).args(arguments).output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    };
    let of_iptables = |program| of_iptables(&listed(program, &[]));
    let chain = of_nft(&listed("nft", &["--terse", "list", "ruleset"]))
        .or_else(|| ["iptables-save", "ip6tables-save", "iptables-legacy-save"].into_iter().find_map(of_iptables))?;
    Some(Finding::warning(
        "firewall",
        format!("chain {chain} drops or rejects packets, but none to published ports: those never reach netfilter"),
        "restrict them by `meshctl firewall`, or by the labels mesh.port.N.allow and mesh.port.N.bind",
    ))
}

/// Chains of Docker's engine, and those of packets that are not for this host, guard no port.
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
fn rules_that_guard_ports_are_told_from_those_of_dockers_engine() {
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
