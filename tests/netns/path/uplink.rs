//! Uplinks whose driver or kernel has no XDP for what they carry, or has it only now.

use harness::clients::Ping;
use harness::meshd::{Cluster, Meshd, State, TaskSpec};
use harness::{Host, Plan};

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
