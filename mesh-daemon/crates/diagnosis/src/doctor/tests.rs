use std::collections::BTreeMap;

use mesh_base::finding::Level;

use super::nodes::clock;
use super::probes::{Report, esp, tunnels};
use super::swarm::subnets;

/// The report of a node that received these probes, as (sender, length).
fn report(number: u8, heard: Option<&[(u8, u32)]>) -> Report {
    let vtep = |number: u8| std::net::IpAddr::from([192, 0, 2, number]);
    Report {
        hostname: format!("node{number}"),
        findings: Vec::new(),
        vtep: vtep(number),
        mtu: 1500,
        sent_to: (1..=9).map(vtep).collect(),
        heard: heard.map(|heard| heard.iter().map(|(from, length)| (vtep(*from), *length)).collect::<BTreeMap<_, _>>()),
        esp: heard.map(|heard| heard.iter().map(|(from, _)| vtep(*from)).collect()),
        esp_udp_port: None,
        now: jiff::Timestamp::UNIX_EPOCH,
    }
}

#[test]
fn every_pair_of_nodes_is_seen_in_both_directions() {
    let reports = [
        report(1, Some(&[(2, 1514), (3, 1514)])),
        report(2, Some(&[(1, 1514), (3, 106)])),
        report(3, Some(&[(2, 1514)])),
        report(4, None),
    ];
    let found: Vec<_> = tunnels(&reports, &[])
        .into_iter()
        .map(|finding| (finding.node, finding.check, finding.level, finding.found))
        .collect();
    let row =
        |node: &str, check: &str, level, found: &str| (node.to_owned(), check.to_owned(), level, found.to_owned());
    let expected = vec![
        row("node1", "tunnels", Level::Broken, "no probe received from node4 (192.0.2.4)"),
        row("node2", "path mtu", Level::Broken, "packets of 1500 bytes do not arrive from node3 (192.0.2.3)"),
        row("node2", "tunnels", Level::Broken, "no probe received from node4 (192.0.2.4)"),
        row("node3", "tunnels", Level::Broken, "no probe received from node1 (192.0.2.1)"),
        row("node3", "tunnels", Level::Broken, "no probe received from node4 (192.0.2.4)"),
        row("node4", "tunnels", Level::Warning, "failed to listen for VXLAN probes"),
    ];
    assert_eq!(found, expected);
    let good = tunnels(&[report(1, Some(&[(2, 1514)])), report(2, Some(&[(1, 1518)]))], &[]);
    assert!(good.len() == 2 && good.iter().all(|finding| finding.level == Level::Ok), "{good:?}");
    assert!(tunnels(&[report(1, Some(&[]))], &[]).is_empty(), "one node has nobody to hear");
    // A small path MTU loses the report too; the probes show why.
    let silent = [("node2".to_owned(), std::net::IpAddr::from([192, 0, 2, 2]))];
    let lost = tunnels(&[report(1, Some(&[(2, 106)]))], &silent);
    assert_eq!((lost.len(), lost[0].check.as_str()), (1, "path mtu"));
    assert!(tunnels(&[report(1, Some(&[]))], &silent).is_empty(), "a stopped daemon sends no probe");
}

#[test]
fn who_does_not_get_esp_is_named_and_more_so_where_a_network_needs_it() {
    let reports =
        [report(1, Some(&[(2, 0), (3, 0)])), report(2, Some(&[(3, 0)])), report(3, Some(&[])), report(4, None)];
    for (is_used, level) in [(false, Level::Warning), (true, Level::Broken)] {
        let found: Vec<_> = esp(&reports, is_used).into_iter().map(|finding| (finding.level, finding.found)).collect();
        let expected = [
            (Level::Ok, "ESP probes received from all 2 other nodes"),
            (level, "ESP probes not received from node1 (192.0.2.1)"),
            (level, "ESP probes not received from node1 (192.0.2.1), node2 (192.0.2.2)"),
        ];
        assert_eq!(found, expected.map(|(level, found)| (level, found.to_owned())));
    }
}

#[test]
fn the_port_of_esp_in_udp_is_named() {
    let reports = [report(1, Some(&[])), report(2, Some(&[(1, 0)]))];
    let reports = reports.map(|report| Report { esp_udp_port: std::num::NonZeroU16::new(4501), ..report });
    let lost = &esp(&reports, true)[0];
    assert_eq!((lost.level, &*lost.check), (Level::Broken, "4501/udp"));
    assert!(lost.fix.contains("allow 4501/udp between the nodes"), "{}", lost.fix);
}

#[test]
fn clocks_that_differ_are_reported_whichever_is_ahead() {
    let at = |seconds: i64| jiff::Timestamp::from_second(seconds).unwrap();
    for (leader, theirs, level) in
        [(100, 100, Level::Ok), (101, 100, Level::Ok), (100, 90, Level::Warning), (90, 100, Level::Warning)]
    {
        assert_eq!(clock(at(leader), at(theirs)).level, level, "{leader} and {theirs}");
    }
}

#[tokio::test]
async fn a_network_with_addresses_of_somebody_else_is_named() {
    use mesh_model::cluster::Cluster;
    use mesh_model::id::{ClusterId, NetworkId, NodeId};
    use mesh_model::meta::Annotations;
    use mesh_model::network::{Network, NetworkSpec, Subnet};
    use mesh_model::node::{Node, Role};
    let cidr = |text: &str| text.parse::<mesh_model::cidr::Cidr>().unwrap();
    for (way, check) in
        [("10.0.1.0/24", Some("networks")), ("10.0.0.0/8", Some("address pool")), ("192.0.2.0/24", None)]
    {
        let store = mesh_store::Store::local(mesh_model::clock::Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        let spec = NetworkSpec { annotations: Annotations::named("front"), ..NetworkSpec::default() };
        let subnet = cidr("10.0.1.0/24");
        let subnet = Subnet { subnet, range: None, gateway: subnet.address, reserved: Default::default() };
        let network = Network { subnets: vec![subnet], ..Network::new(NetworkId::from_u128(1), spec) };
        let node = Node { subnets: vec![cidr(way)], ..Node::new(NodeId::from_u128(1), Role::Manager) };
        let made = store.update(|tx| {
            tx.create(Cluster::new(ClusterId::from_u128(1)))?;
            tx.create(network.clone())?;
            tx.create(node.clone())
        });
        made.await.unwrap();
        let found: Vec<_> = subnets(&store.view()).into_iter().map(|finding| finding.check).collect();
        assert_eq!(found, Vec::from_iter(check), "{way}");
    }
}
