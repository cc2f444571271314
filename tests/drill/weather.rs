//! Short and partial failures, which must move no task that has data.

use std::time::Duration;

use anyhow::Result;
use harness::nodes::{Direction, Node, inside};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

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
    let (bed, mut paused) = (&cluster.nodes.bed, Vec::new());
    for node in &cluster.nodes.nodes[which] {
        [Direction::In, Direction::Out].into_iter().try_for_each(|way| node.cut(bed, way))?;
        if step.kind == Kind::Pause {
            paused = inside(&[node.spaces()?, vec![node.ns().path()]].concat())?;
        }
    }
    // A health check may have ended since.
    let signal = |signal: Signal| paused.iter().for_each(|pid| _ = kill(Pid::from_raw(*pid), signal));
    signal(Signal::SIGSTOP);
    std::thread::sleep(lasts);
    let healed = Node::heal(bed);
    signal(Signal::SIGCONT);
    healed
}

/// A node loses 1 to 10 % of its frames in each direction.
pub(crate) fn lose_frames(cluster: &mut Cluster, step: &Step) -> Result<()> {
    const LASTS: Duration = Duration::from_secs(10);
    cluster.requests.allow_failures(LASTS);
    let port = &cluster.nodes.nodes[step.node].host.port;
    let rules =
        ["iifname", "oifname"].map(|side| format!("{side} {port} numgen random mod 100 <= {} drop;", step.much));
    let table =
        format!("table bridge loss {{ chain frames {{ type filter hook forward priority 0; {} }}; }}", rules.concat());
    cluster.nodes.bed.wire.run(["nft", &table])?;
    cluster.write_during(cluster.at(step.node), LASTS)?;
    cluster.nodes.bed.wire.run(["nft", "delete table bridge loss"]).map(drop)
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
