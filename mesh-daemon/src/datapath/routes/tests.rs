//! Choices among routes and addresses.

use mesh_common::route::route_flag;

use super::alternatives::{NextHop, mark};
use super::rules::{RouteTables, Rule, flatten};
use super::{EgressRoute, InterfaceAddr, insert_cheapest, own_address};

fn own(ifindex: u32, subnet: &str, is_usable: bool) -> InterfaceAddr {
    InterfaceAddr { ifindex, subnet: subnet.parse().unwrap(), is_usable }
}

#[test]
fn what_is_sent_has_the_address_that_the_next_hop_knows() {
    let own = [
        own(2, "192.0.2.1/24", true),
        own(2, "203.0.113.5/28", true),
        own(2, "fe80::1/64", false),
        own(2, "2001:db8::1/64", true),
        own(3, "198.51.100.1/24", true),
    ];
    let rows = [
        (2, "192.0.2.254", Some("192.0.2.1")),
        (2, "203.0.113.14", Some("203.0.113.5")),
        (2, "0.0.0.0", Some("192.0.2.1")),
        (2, "fe80::9", Some("2001:db8::1")),
        (3, "198.51.100.7", Some("198.51.100.1")),
        (3, "fe80::9", Some("2001:db8::1")),
        (4, "0.0.0.0", Some("192.0.2.1")),
    ];
    for (ifindex, towards, expected) in rows {
        let chosen = own_address(&own, ifindex, towards.parse().unwrap());
        assert_eq!(chosen, expected.map(|text| text.parse().unwrap()), "{ifindex} {towards}");
    }
}

#[test]
fn the_first_rule_with_a_route_decides_and_of_its_routes_the_longest_and_cheapest() {
    let mut tables = RouteTables::new();
    for (table, to, metric, ifindex) in [
        (254, "0.0.0.0/0", 100, Some(9)),
        (254, "0.0.0.0/0", 50, Some(2)),
        (254, "0.0.0.0/0", 50, Some(9)),
        (254, "10.1.2.0/24", 0, Some(3)),
        (52, "10.1.0.0/16", 0, Some(4)),
        (53, "0.0.0.0/0", 0, Some(5)),
        (54, "0.0.0.0/0", 0, Some(6)),
        (54, "10.1.2.0/24", 0, None),
    ] {
        insert_cheapest(
            &mut tables,
            table,
            (to.parse().unwrap(), metric, ifindex.map(|ifindex| EgressRoute { ifindex, ..EgressRoute::NONE })),
        );
    }
    let table = |table| Rule { table, ..Rule::MAIN };
    for (what, before_main, expected) in [
        ("no rule", vec![], "0:2 24:3"),
        ("a subnet by Tailscale", vec![table(52)], "0:2 16:4 24:4"),
        ("wg-quick", vec![Rule { shortest: 1, ..Rule::MAIN }, table(53)], "0:5 24:3"),
        ("an exit node that spares the LAN", vec![table(54)], "0:6 24:3"),
        ("one destination", vec![Rule { to: "172.16.0.0/12".parse().ok(), ..table(53) }], "0:2 24:3 12:5"),
    ] {
        let routes = flatten(&[before_main, vec![Rule::MAIN]].concat(), &tables);
        let shown: Vec<_> = routes.iter().map(|(to, way)| format!("{}:{}", to.bits, way.ifindex)).collect();
        assert_eq!(shown.join(" "), expected, "{what}");
    }
}

#[test]
fn a_destination_has_an_alternative_where_the_kernel_finds_a_route_by_another_interface() {
    for (what, routes, expected) in [
        ("one gateway", "254 0.0.0.0/0 0 2, 254 10.1.2.0/24 0 3", "0:2 24:3+2"),
        ("three gateways", "254 0.0.0.0/0 0 2, 254 0.0.0.0/0 9 3, 254 0.0.0.0/0 9 4", "0:2+3+4"),
        ("a VPN that takes everything", "254 0.0.0.0/0 0 2, 254 128.0.0.0/1 0 3", "0:2 1:3+2"),
        ("a subnet in a table of its own", "254 0.0.0.0/0 0 2, 9 10.1.2.0/24 0 3", "0:2 24:2+3"),
        ("IPv6 takes the longest prefix", "254 ::/0 0 2, 254 2001:db8::/32 0 3", "0:2 32:3"),
        ("and the lowest metric", "254 ::/0 0 2, 254 ::/0 9 3", "0:2"),
        ("two routers", "254 ::/0 9 2, 254 ::/0 9 3", "0:2+3"),
        ("source rules", "254 ::/0 0 2, 9 ::/0 0 3", "0:2+3"),
        ("link-local clients", "254 fe80::/64 256 2, 254 fe80::/64 1024 3", "64:2+3"),
    ] {
        let hop = |text: &str| {
            let words: Vec<_> = text.split(' ').collect();
            let number = |at: usize| words[at].parse().unwrap();
            NextHop { table: number(0), to: words[1].parse().unwrap(), metric: number(2), ifindex: number(3) }
        };
        let (hops, mut tables): (Vec<_>, _) = (routes.split(", ").map(hop).collect(), RouteTables::new());
        for &NextHop { table, to, metric, ifindex } in &hops {
            insert_cheapest(&mut tables, table, (to, metric, Some(EgressRoute { ifindex, ..EgressRoute::NONE })));
        }
        let mut routes = flatten(&[Rule::MAIN], &tables);
        mark(&mut routes, &hops, &[Rule::MAIN], &tables);
        let plus = |route: &EgressRoute| {
            let others = (1..9).filter(|ifindex| route.alternatives & route_flag::alternative(*ifindex) != 0);
            others.map(|ifindex| format!("+{ifindex}")).collect::<Vec<_>>().concat()
        };
        let shown: Vec<_> = routes.iter().map(|(to, it)| format!("{}:{}{}", to.bits, it.ifindex, plus(it))).collect();
        assert_eq!(shown.join(" "), expected, "{what}");
    }
}
