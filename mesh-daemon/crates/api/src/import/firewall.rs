//! Reads the host's firewall for ports that no client has tried yet: an import takes them from Docker, an upgrade from a version that
//! bypassed it, a first site opens them, and a floating address may come to them.
//!
//! Docker's clients pass the chains for forwarded packets, and mesh's those for the host's own. A rule that is not understood may drop.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::process::Command;

/// Jumps below this depth count as a restriction.
const MAX_DEPTH: usize = 16;
/// The tables of nftables that `iptables-save` shows, and Docker's own.
const KNOWN_TABLES: [&str; 6] = ["filter", "nat", "mangle", "raw", "security", "docker-bridges"];

/// The chains that a packet passes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// Docker forwards it, and it may be from any client.
    Forwarded,
    /// It is for the host, and from a client that no rule names.
    Local,
    /// It is for the host, and from any client that a rule for its port names. Only what certainly drops it counts.
    Invited,
}

/// A new connection from outside. Its port is the published one or, after Docker's DNAT, a target.
pub(super) struct Packet<'a> {
    pub(super) way: Way,
    pub(super) protocol: &'a str,
    pub(super) published: u32,
    pub(super) targets: &'a BTreeSet<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    Never,
    Maybe,
    Always,
}

enum End<'a> {
    Accepted,
    Returned,
    Restricted(&'a str),
}

/// For each of the ports, a rule that may restrict Docker's clients and would not apply to mesh's, and one that would close the port to
/// mesh's. Blocks.
pub(super) fn judge(ports: &BTreeMap<String, BTreeSet<u32>>) -> [BTreeMap<String, String>; 2] {
    let [v4, v6, nft] = ["iptables-save", "ip6tables-save", "nft list ruleset"].map(run);
    // They fail on a kernel without IPv6 or nftables. With the legacy backend, the other may have rules too.
    let others = [v6, run("iptables-legacy-save"), run("ip6tables-legacy-save")].map(Result::unwrap_or_default);
    let nft = nft.unwrap_or_default();
    let rule = |way, (port, targets): (&String, &BTreeSet<u32>)| {
        let (number, protocol) = port.split_once('/')?;
        let targets = if way == Way::Local { &BTreeSet::new() } else { targets };
        let packet = Packet { way, protocol, published: number.parse().ok()?, targets };
        let found = match &v4 {
            Ok(v4) => {
                others.iter().chain([v4]).find_map(|it| of_iptables(it, &packet)).or_else(|| of_nftables(&nft, &packet))
            }
            Err(why) => Some(why.as_str()),
        };
        Some((port.clone(), found?.trim().to_owned()))
    };
    [Way::Forwarded, Way::Local].map(|way| ports.iter().filter_map(|port| rule(way, port)).collect())
}

/// Those of the TCP ports that the firewall closes to every client over IPv4. Rules that cannot be read close none. Blocks.
#[must_use]
pub fn shut_ports(ports: &[u16]) -> BTreeSet<u16> {
    let [v4, legacy, nft] =
        ["iptables-save", "iptables-legacy-save", "nft list ruleset"].map(run).map(Result::unwrap_or_default);
    let is_shut = |port: &u16| {
        let packet =
            Packet { way: Way::Invited, protocol: "tcp", published: (*port).into(), targets: &BTreeSet::new() };
        [&v4, &legacy].iter().any(|saved| of_iptables(saved, &packet).is_some()) || of_nftables(&nft, &packet).is_some()
    };
    ports.iter().copied().filter(is_shut).collect()
}

/// The output of a program that lists rules; empty if the host lacks it.
fn run(line: &str) -> Result<String, String> {
    let mut words = line.split(' ');
    match Command::new(words.next().unwrap_or_default())
        .args(words)
        .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin")
        .output()
    {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        Ok(_) | Err(_) => Err(format!("`{line}` has failed, so the rules are unknown")),
    }
}

pub(super) fn of_iptables<'a>(saved: &'a str, packet: &Packet<'_>) -> Option<&'a str> {
    // With one rule of nft in a table, `iptables-save` prints only this comment for it, and succeeds.
    if let Some(hidden) = saved.lines().find(|line| line.starts_with("# Table") && line.contains("is incompatible")) {
        return Some(hidden).filter(|_| packet.way != Way::Invited);
    }
    let starts: &[_] = match packet.way {
        // Docker removes the jump to DOCKER-USER for a moment whenever it creates a network.
        Way::Forwarded => &[("mangle", "FORWARD"), ("filter", "DOCKER-USER"), ("filter", "FORWARD")],
        Way::Local | Way::Invited => {
            &[("raw", "PREROUTING"), ("mangle", "PREROUTING"), ("mangle", "INPUT"), ("filter", "INPUT")]
        }
    };
    starts.iter().find_map(|(name, chain)| {
        let table = saved.split("\n*").find(|it| it.lines().next() == Some(name))?;
        // Docker sets the policy of FORWARD, and accepts its ports before that.
        let policy = table.lines().find(|it| *chain != "FORWARD" && it.starts_with(&format!(":{chain} DROP")));
        match walk(table, chain, packet, 0) {
            End::Restricted(rule) => Some(rule),
            End::Returned => policy,
            End::Accepted => None,
        }
    })
}

fn walk<'a>(table: &'a str, chain: &str, packet: &Packet<'_>, depth: usize) -> End<'a> {
    let start = format!("-A {chain} ");
    for (rule, rest) in table.lines().filter_map(|it| Some((it, it.strip_prefix(&start)?))) {
        let Some((conditions, action)) = [" -j ", " -g "].iter().find_map(|it| rule.rsplit_once(it)) else { continue };
        let target = action.split(' ').next().unwrap_or_default();
        let fit = matches(conditions.get(rule.len() - rest.len()..).unwrap_or_default(), packet);
        let end = match target {
            // Docker's own chains accept the packet.
            "DOCKER" | "DOCKER-INGRESS" | "DOCKER-FORWARD" if chain == "FORWARD" => return End::Accepted,
            _ if fit == Match::Never || target.starts_with("DOCKER") && target != "DOCKER-USER" => continue,
            "ACCEPT" => End::Accepted,
            "RETURN" if fit == Match::Always => return End::Returned,
            "DROP" | "REJECT" | "NFQUEUE" => End::Restricted(rule),
            _ if depth >= MAX_DEPTH => End::Restricted(rule),
            _ => walk(table, target, packet, depth + 1),
        };
        // A rule that may apply counts against a stranger, and for an invited client.
        let is_invited = packet.way == Way::Invited;
        match end {
            End::Restricted(_) if fit == Match::Always || !is_invited => return end,
            End::Accepted if fit == Match::Always || is_invited => return end,
            End::Restricted(_) | End::Accepted | End::Returned => {}
        }
    }
    End::Returned
}

fn matches(conditions: &str, packet: &Packet<'_>) -> Match {
    // A comment may have any words.
    let plain = Vec::from_iter(conditions.split('"').step_by(2)).join("_");
    let (mut words, mut all, mut is_negated) = (plain.split_whitespace().peekable(), Match::Always, false);
    while let Some(word) = words.next() {
        if word == "!" {
            is_negated = true;
            continue;
        }
        let value = words.next_if(|it| *it != "!" && !it.starts_with('-')).unwrap_or_default();
        let sure = |is: bool| if is == is_negated { Match::Never } else { Match::Always };
        let has = |port: &u32| has_port(value, *port, ':');
        all = all.min(match word {
            "-m" | "--comment" => Match::Always,
            "-p" => sure(value == packet.protocol),
            "--ctstate" | "--state" => sure(value.contains("NEW") || value.contains("DNAT")),
            "--dst-type" => sure(value.contains("LOCAL")),
            "-s" | "--match-set" | "-i" if packet.way == Way::Invited && !plain.contains("--dport") => sure(false),
            "-s" | "--match-set" if packet.way == Way::Local && !value.ends_with("/0") => sure(false),
            // ufw drops the IPv6 routing header that RFC 5095 has deprecated, and no client sends one.
            "--rt-type" => sure(false),
            "--ctorigdstport" => sure(has(&packet.published)),
            "--dport" | "--dports" if packet.targets.iter().all(|it| has(it) == has(&packet.published)) => {
                sure(has(&packet.published))
            }
            // Docker's guards of the addresses of containers, and of the loopback address.
            "-i" if is_negated && plain.starts_with("-d ") && (is_docker(value) || value == "lo") => Match::Never,
            "-i" if value == "lo" || is_docker(value) => sure(false),
            _ => Match::Maybe,
        });
        is_negated = false;
    }
    all
}

/// Whether an interface is a bridge of Docker. That of a network is named after twelve digits of its ID, unlike an uplink such as `br-ex`.
fn is_docker(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    name.starts_with("docker") || name.strip_prefix("br-").is_some_and(is_id)
}

fn has_port(list: &str, port: u32, dash: char) -> bool {
    list.split(',').any(|item| {
        let (first, last) = item.split_once(dash).unwrap_or((item, item));
        (first.trim().parse().unwrap_or(0)..=last.trim().parse().unwrap_or(u32::MAX)).contains(&port)
    })
}

/// Any rule or policy that drops, unless it names only other ports. A chain without a hook counts for both ways.
pub(super) fn of_nftables<'a>(ruleset: &'a str, packet: &Packet<'_>) -> Option<&'a str> {
    let (mut is_own, mut way, mut rules) = (false, None, Vec::new());
    for line in ruleset.lines() {
        if let Some(table) = line.strip_prefix("table ") {
            let (family, name) = table.trim_end_matches(" {").split_once(' ').unwrap_or_default();
            // `iptables-save` shows only the chains that iptables has made, and names those in capitals.
            is_own = !family.starts_with("ip") || !KNOWN_TABLES.contains(&name);
        }
        if let Some(chain) = line.trim().strip_prefix("chain ") {
            is_own |= chain.starts_with(['i', 'f', 'p']) && !line.contains("filter-") && !line.contains("f2b");
            way = None;
        }
        if let Some((_, hook)) = line.split_once(" hook ") {
            way = Some(if hook.starts_with("forward") { Way::Forwarded } else { Way::Local });
        }
        let is_output = line.contains(" hook output") || line.contains(" hook postrouting");
        rules.extend(
            (is_own && !is_output && way.is_none_or(|way| (way == Way::Forwarded) == (packet.way == Way::Forwarded)))
                .then_some(line),
        );
    }
    let has_word = |line: &str, words: &[&str]| line.split([' ', '\t', ';']).any(|it| words.contains(&it));
    let is_about = |line: &str| {
        let (before, list) = line.split_once(" dport ")?;
        let list = list.strip_prefix('{').map_or_else(|| list.split(' ').next(), |set| set.split('}').next())?;
        let has_it = packet.targets.iter().chain([&packet.published]).any(|it| has_port(list, *it, '-'));
        Some(has_it && !before.ends_with(if packet.protocol == "tcp" { "udp" } else { "tcp" }))
    };
    let is_for_some = |line: &str| has_word(line, &["saddr", "iif", "iifname"]) || line.contains('@');
    if packet.way == Way::Invited {
        let is_named = rules.iter().any(|it| is_about(it) == Some(true) && !has_word(it, &["drop", "reject"]));
        let drops_all = |line: &str| {
            line.contains("policy drop") || ["drop", "reject"].iter().any(|it| line.trim().starts_with(it))
        };
        let shuts = |line: &&str| is_about(line).map_or(drops_all(line), |it| it && !is_for_some(line));
        return rules.into_iter().find(shuts).filter(|_| !is_named);
    }
    let is_allowed = packet.way == Way::Local
        && rules.iter().any(|it| is_about(it) == Some(true) && has_word(it, &["accept"]) && !is_for_some(it));
    let spares_strangers = |line: &str| {
        packet.way == Way::Local
            && (has_word(line, &["invalid"]) || has_word(line, &["saddr"]) && !has_word(line, &["!="]))
    };
    let drops = |line: &&str| has_word(line, &["drop", "reject"]) && !spares_strangers(line);
    rules.into_iter().filter(drops).find(|line| is_about(line).unwrap_or(!is_allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the rules restrict Docker's port 8080, and whether they close mesh's.
    fn ways(judge: impl Fn(&Packet<'_>) -> bool) -> (bool, bool) {
        let packet = |way, targets| Packet { way, protocol: "tcp", published: 8080, targets };
        (judge(&packet(Way::Forwarded, &[80].into())), judge(&packet(Way::Local, &BTreeSet::new())))
    }

    const OPEN: (bool, bool) = (false, false);
    const RESTRICTED: (bool, bool) = (true, false);
    const CLOSED: (bool, bool) = (false, true);

    #[test]
    fn a_port_is_restricted_or_closed_if_a_rule_of_iptables_may_drop_its_clients() {
        let docker =
            "-A FORWARD -j DOCKER-USER;-A FORWARD -j DOCKER-INGRESS;-A FORWARD -j DROP;-A DOCKER-USER -j RETURN";
        for (table, rules, expected) in [
            ("filter", ":FORWARD DROP [0:0]", OPEN),
            ("filter", "-A DOCKER-USER ! -s 10.0.0.0/8 -i eth0 -j DROP", RESTRICTED),
            ("filter", "-A DOCKER-USER -i br-ex -j DROP", RESTRICTED),
            ("filter", "-A DOCKER-USER -i br-0123456789ab -j DROP", OPEN),
            ("filter", "-A DOCKER-USER -p tcp -m tcp --dport 80 -j REJECT --reject-with tcp-reset", RESTRICTED),
            ("filter", "-A DOCKER-USER -p tcp -m conntrack --ctorigdstport 8080 -j DROP", RESTRICTED),
            ("filter", "-A DOCKER-USER -p tcp -m multiport --dports 22,5000:6000 -j DROP", OPEN),
            ("filter", "-A DOCKER-USER -p udp -j DROP", OPEN),
            ("filter", "-A DOCKER-USER -p tcp ! --dport 443 -j DROP", RESTRICTED),
            ("filter", "-A DOCKER-USER -m conntrack --ctstate INVALID -j DROP", OPEN),
            ("filter", "-A DOCKER-USER -s 10.0.0.1/32 -j RETURN;-A DOCKER-USER -j own;-A own -j DROP", RESTRICTED),
            ("filter", "-A DOCKER-USER -m comment --comment \"-p udp\" -j DROP", RESTRICTED),
            ("filter", "-A DOCKER-USER -m conntrack --ctorigdstport 8080 -j ACCEPT;-A DOCKER-USER -j DROP", OPEN),
            ("filter", "# Table `filter' is incompatible, use 'nft' tool.", (true, true)),
            ("filter", ":INPUT DROP [0:0];-A INPUT -i lo -j ACCEPT", CLOSED),
            ("filter", ":INPUT DROP [0:0];-A INPUT -s 10.0.0.0/8 -j ACCEPT", CLOSED),
            ("filter", ":INPUT DROP [0:0];-A INPUT -p tcp -m multiport --dports 80,8080 -j ACCEPT", OPEN),
            ("filter", "-A INPUT ! -s 10.0.0.0/8 -j DROP", CLOSED),
            ("filter", "-A INPUT -m rt --rt-type 0 -j DROP", OPEN),
            ("raw", "-A PREROUTING -d 172.18.0.2/32 ! -i docker_gwbridge -j DROP", OPEN),
            ("raw", "-A PREROUTING -m set --match-set banned src -j DROP", OPEN),
            ("raw", "-A PREROUTING -p tcp -j DROP", CLOSED),
        ] {
            let saved = format!("# saved\n*{table};{rules};{docker}").replace(';', "\n");
            assert_eq!(ways(|packet| of_iptables(&saved, packet).is_some()), expected, "{rules}");
        }
        let unlinked = "\n*filter\n-A FORWARD -j DOCKER\n-A DOCKER-USER -j DROP";
        assert_eq!(ways(|packet| of_iptables(unlinked, packet).is_some()), RESTRICTED);
    }

    #[test]
    fn the_same_holds_for_nftables() {
        let input = "type filter hook input priority filter; policy drop;";
        for (table, rule, expected) in [
            ("inet own", "type filter hook forward priority filter; policy drop;", RESTRICTED),
            ("inet own", "type filter hook output priority filter; policy drop;", OPEN),
            ("inet own", input, CLOSED),
            ("inet own", &format!("{input}\nct state invalid drop\ntcp dport {{ 22, 8080 }} accept"), OPEN),
            ("inet own", &format!("{input}\nudp dport 8080 accept"), CLOSED),
            ("inet own", &format!("{input}\nip saddr 10.0.0.0/8 tcp dport 8080 accept"), CLOSED),
            ("inet filter", "tcp dport { 22, 8000-9000 } drop", (true, true)),
            ("inet own", "tcp dport 22 reject", OPEN),
            ("inet own", "tcp dport @closed drop", (true, true)),
            ("ip filter", "chain FORWARD {\npolicy drop;", OPEN),
            ("ip filter", "chain forward {\ntype filter hook forward priority filter; policy drop;", RESTRICTED),
        ] {
            let ruleset = format!("table {table} {{\n{rule}\n}}");
            assert_eq!(ways(|packet| of_nftables(&ruleset, packet).is_some()), expected, "{rule}");
        }
    }

    #[test]
    fn a_port_is_shut_only_if_it_is_certainly_dropped_and_open_to_nobody() {
        let packet = Packet { way: Way::Invited, protocol: "tcp", published: 443, targets: &BTreeSet::new() };
        for (policy, rule, expected) in [
            ("DROP", "-p tcp -m tcp --dport 22 -j ACCEPT", true),
            ("DROP", "-s 192.0.2.2/32 -j ACCEPT", true),
            ("DROP", "-i tailscale0 -j ACCEPT", true),
            ("DROP", "-s 198.51.100.0/24 -p tcp -m multiport --dports 80,443 -j ACCEPT", false),
            ("DROP", "-i eth0 -p tcp -m tcp --dport 443 -j ACCEPT", false),
            ("ACCEPT", "-p tcp -m tcp --dport 443 -j DROP", true),
            ("ACCEPT", "-s 198.51.100.7/32 -p tcp -m tcp --dport 443 -j DROP", false),
            ("ACCEPT", "-p tcp -m tcp --tcp-flags ALL NONE -j DROP", false),
        ] {
            let saved = format!("#\n*filter\n:INPUT {policy} [0:0]\n-A INPUT {rule}\nCOMMIT\n");
            assert_eq!(of_iptables(&saved, &packet).is_some(), expected, "{policy} {rule}");
        }
        for (policy, rule, expected) in [
            ("drop", "tcp dport 22 accept", true),
            ("accept", "reject with icmpx admin-prohibited", true),
            ("drop", "ip saddr @cdn tcp dport { 80, 443 } accept", false),
            ("accept", "ip saddr @banned tcp dport 443 drop", false),
            ("accept", "tcp flags fin,syn / fin,syn drop", false),
        ] {
            let ruleset = format!(
                "table inet own {{\nchain in {{\ntype filter hook input priority 0; policy {policy};\n{rule}\n}}\n}}"
            );
            assert_eq!(of_nftables(&ruleset, &packet).is_some(), expected, "{policy} {rule}");
        }
    }
}
