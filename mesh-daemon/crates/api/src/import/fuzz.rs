//! The fuzz target for the rules of a host's firewall.

use mesh_fuzz::Target;

use super::firewall::{Packet, Way, of_iptables, of_nftables};

/// A restriction is one of the lines, and no rule behind a plain drop can hide that.
#[test]
fn firewall_rules() {
    let seeds = [
        ":INPUT DROP [0:0]\n-A INPUT -p tcp -m multiport --dports 22,8000:9000 -j ACCEPT\n-A FORWARD -j DOCKER-USER",
        "-A DOCKER-USER ! -s 10.0.0.0/8 -m comment --comment \"a -j b\" -g own\n-A own -m conntrack --ctstate NEW -j DROP",
        "\n*raw\n-A PREROUTING -d 172.18.0.2/32 ! -i docker0 -j DROP\n*mangle\n-A FORWARD -j RETURN",
        "table inet own {\n\tchain input {\n\t\ttcp dport { 22, 8000-9000 } reject\n\t\tpolicy drop;\n}",
    ];
    Target::new(seeds).run_text(|rules| {
        let packet = Packet { way: Way::Forwarded, protocol: "tcp", published: 8080, targets: &[80].into() };
        let saved = format!("#\n*filter\n{rules}");
        for found in [of_iptables(&saved, &packet), of_nftables(rules, &packet)].into_iter().flatten() {
            assert!(!found.is_empty() && !found.contains('\n'), "{found}");
        }
        assert!(of_iptables(&format!("#\n*filter\n-A DOCKER-USER -j DROP\n{rules}"), &packet).is_some());
        assert!(of_nftables(&format!("table inet own {{\npolicy drop;\n{rules}"), &packet).is_some());
    });
}
