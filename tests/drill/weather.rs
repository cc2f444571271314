//! Short and partial failures, which must move no task that has data.

use std::time::Duration;

use anyhow::{Context as _, Result};
use harness::nodes::Nodes;
use harness::replicas;
use harness::weather::Fault;

use crate::cluster::{Cluster, NODE_FAILURE_GRACE, NODES};
use crate::steps::{Kind, Step};

/// The switch passes nothing from or to one node or all, for 3 to 12 s. In a pause the node's processes stand still too.
pub(crate) fn blink(cluster: &mut Cluster, step: &Step) -> Result<()> {
    let lasts = Duration::from_secs(3 + step.much.min(9));
    let which = if step.kind == Kind::Switch { 0..NODES } else { step.node..step.node + 1 };
    cluster
        .requests
        .allow_failures(NODE_FAILURE_GRACE + if step.kind == Kind::Switch { lasts } else { Duration::ZERO });
    which.clone().for_each(|node| cluster.requests.allow_failures_at(node));
    let (bed, fault) = (&cluster.nodes.bed, if step.kind == Kind::Pause { Fault::Pause } else { Fault::Blink });
    fault.during(&bed.wire, &bed.nodes[which], || {
        std::thread::sleep(lasts);
        Ok(())
    })
}

/// A node loses 1 to 10 % of its frames in each direction, or its round trips take 30 to 300 ms.
pub(crate) fn degrade(cluster: &mut Cluster, step: &Step) -> Result<()> {
    const LASTS: Duration = Duration::from_secs(10);
    let much = step.much + 1;
    let fault =
        if step.kind == Kind::Loss { Fault::Loss(much) } else { Fault::Delay(Duration::from_millis(30 * much)) };
    cluster.requests.allow_failures(LASTS);
    let (wire, host) = (cluster.nodes.bed.wire.clone(), cluster.nodes.bed.nodes[step.node].clone());
    fault.during(&wire, &[host], || cluster.write_during(cluster.at(step.node), LASTS))
}

/// A replica of `web` falls sick. Once it is ejected no request may fail, and it must return by itself.
pub(crate) fn sicken(cluster: &mut Cluster, step: &Step) -> Result<()> {
    let (at, ailment) = (cluster.at(NODES), ["slow", "closed", "deaf", "stuck"][step.much as usize % 4]);
    let all = replicas::of(&cluster.nodes, at, "web")?;
    let replica = all.get(step.node % all.len().max(1)).context("web has no task")?;
    let is_ejected =
        |nodes: &Nodes| Ok(nodes.nodes[at].meshctl(&["top", "--interval-ms", "100", "web"])?.contains("ejected"));
    if ailment != "slow" {
        (0..=NODES).for_each(|entry| cluster.requests.allow_failures_at(entry));
    }
    replica.ail(ailment)?;
    // The clients here speak no HTTP, so nothing tells a stuck replica from one that is given long work.
    if ["closed", "deaf"].contains(&ailment) {
        cluster.nodes.until("the replica is ejected", is_ejected)?;
        std::thread::sleep(Duration::from_secs(1));
        cluster.requests.end_outages();
    }
    cluster.write_during(at, Duration::from_secs(5))?;
    replica.ail("sound")?;
    cluster.nodes.until("the replica has returned", |nodes| Ok(!is_ejected(nodes)?)).map(drop)
}

/// A manager returns with the Raft log that it had some writes ago. The others have all, so it must only catch up.
pub(crate) fn revert_log(cluster: &mut Cluster, step: &Step) -> Result<()> {
    let (other, earlier) = (cluster.at(step.node), tempfile::NamedTempFile::new()?);
    let log = cluster.nodes.nodes[step.node].state_dir().join("raft.redb");
    for (from, to) in [(log.as_path(), earlier.path()), (earlier.path(), log.as_path())] {
        cluster.nodes.nodes[step.node].terminate()?;
        std::fs::copy(from, to)?;
        cluster.nodes.nodes[step.node].start()?;
        cluster.write_during(other, Duration::from_secs(3 + step.much))?;
    }
    Ok(())
}
