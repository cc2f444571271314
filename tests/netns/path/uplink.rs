//! Uplinks whose driver or kernel has no XDP for what they carry, or has it only now, and next hops that answer late.

use std::net::IpAddr;
use std::time::Duration;

use harness::clients::Ping;
use harness::meshd::{Cluster, Meshd, State, TaskSpec};
use harness::{Host, Plan};
use mesh_daemon::datapath::facts::{Facts, Observer};
use mesh_daemon::datapath::toml_file;

use super::{assert_no_drops, assert_pings};

fn prepare(mtu: u32) -> Cluster {
    let tasks = vec![TaskSpec::new("one", 0, 2), TaskSpec::new("two", 1, 3)];
    Cluster::prepare(&Plan { mtu, ..Plan::default() }, State { tasks, jumbo: mtu > 1500, ..State::default() }, &[])
        .unwrap()
}

#[test]
fn where_the_driver_refuses_xdp_tc_takes_all_and_the_log_has_its_words() {
    let mut cluster = prepare(1500);
    // A veth wants as many queues as the other end sends by.
    cluster.bed.wire.run(["ethtool", "-L", &cluster.bed.nodes[0].port, "tx", "2"]).unwrap();
    for meshd in &mut cluster.meshd {
        meshd.start().unwrap();
        meshd.wait_for_neighbours(1).unwrap();
    }
    for address in cluster.state.tasks[1].addresses() {
        assert_pings(&cluster.tasks[0].ns, address, &Ping::default());
    }
    let said = cluster.meshd[0].log().unwrap();
    assert!(said.contains("although XDP was asked for") && said.contains("number of rx queues"), "{said}");
    assert_eq!(cluster.meshd[0].counter("DecapXdp").unwrap(), 0);
    assert!(cluster.meshd[1].counter("DecapXdp").unwrap() > 0);
    assert_no_drops(&cluster);
}

/// Before 6.3 the kernel lets no XDP program send longer frames on: there TC takes over.
#[test]
fn an_uplink_that_is_given_longer_frames_carries_them_at_once() {
    let mut cluster = prepare(9000);
    let set = |host: &Host, mtu: u32| host.ns.ip(&[format!("link set {} mtu {mtu}", host.uplink)]).unwrap();
    for (host, meshd) in cluster.bed.nodes.iter().zip(&mut cluster.meshd) {
        set(host, 1500);
        meshd.start().unwrap();
        meshd.wait_for_neighbours(1).unwrap();
    }
    for (host, meshd) in cluster.bed.nodes.iter().zip(&cluster.meshd) {
        set(host, 9000);
        let is_new = |meshd: &Meshd| Ok(meshd.log()?.contains("mtu=9000"));
        meshd.wait_until("attach anew", is_new).unwrap();
    }
    let long = Ping { size: 8800, dont_fragment: true, count: 20, ..Ping::default() };
    for address in cluster.state.tasks[1].addresses() {
        assert_pings(&cluster.tasks[0].ns, address, &long);
    }
    assert_no_drops(&cluster);
}

/// A node that has booted is sent requests as soon as it has a session, and cannot answer them before its maps have the next hop.
#[test]
fn a_pass_is_due_when_the_next_hop_to_a_node_is_resolved_and_not_for_other_neighbours() {
    const QUIET: Duration = Duration::from_millis(300);
    let cluster = Cluster::prepare(&Plan { nodes: 3, ..Plan::default() }, State::default(), &[]).unwrap();
    let (bed, meshd) = (&cluster.bed, &cluster.meshd[0]);
    let set_port = |node: usize, state| bed.wire.ip(&[format!("link set {} {state}", bed.nodes[node].port)]).unwrap();
    set_port(1, "down");
    set_port(2, "down");
    let desired = toml_file::read(&meshd.file).unwrap();
    let next_hops = |facts: Facts| Vec::from_iter(facts.paths.into_keys());
    // The data path waits for this beside its periodic pass, which would hide the difference.
    let follow = async || {
        let mut observer = Observer::open().unwrap();
        assert!(next_hops(observer.read(&desired).await.unwrap()).is_empty());
        let other = format!("neighbour add 192.0.2.99 lladdr 02:00:00:00:00:63 dev {}", bed.nodes[0].uplink);
        meshd.ns.ip(&[other]).unwrap();
        assert!(tokio::time::timeout(QUIET, observer.until_resolved()).await.is_err());

        set_port(1, "up");
        assert_pings(&bed.nodes[1].ns, bed.nodes[0].ip4.into(), &Ping::default());
        tokio::time::timeout(Duration::from_secs(30), observer.until_resolved()).await.unwrap();
        assert_eq!(next_hops(observer.read(&desired).await.unwrap()), [IpAddr::from(bed.nodes[1].ip4)]);
        assert!(tokio::time::timeout(QUIET, observer.until_resolved()).await.is_err());
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    meshd.ns.enter(|| runtime().block_on(follow())).unwrap();
}
