//! Short and partial failures, which must move no task that has data.

use std::time::Duration;

use anyhow::Result;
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
