//! Joins the swarm's records of volumes with the sizes that the nodes have measured earlier.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::{Value, json};

use super::daemon::get_if_served;
use super::records::Records;
use crate::client::Client;
use crate::types::{MoveState, NodeVolumes, Volume, VolumeMove};
use crate::volume::ANONYMOUS_LABEL;

/// What follows a volume's name in that of its old copy after a move, and in that of its new copy during one.
const OLD_COPY: &str = ".moved-";
const NEW_COPY: &str = ".incoming-";

/// By node ID, the recorded volumes and the moves that concern the node. A measurement holds only while these stay as they are.
#[derive(Clone, PartialEq)]
pub(super) struct Layouts(BTreeMap<String, Value>);

/// What the nodes have found, and the layouts before they were asked.
pub(super) struct Sizes {
    pub(super) layouts: Layouts,
    nodes: Vec<NodeVolumes>,
}

impl Layouts {
    pub(super) fn of(records: &Records) -> Self {
        let layout = |node: &NodeVolumes| {
            let moves = records.moves.iter().filter(|it| it.from == node.node || it.to == node.node);
            let moves = Vec::from_iter(moves.map(|it| (&it.id, it.state >= MoveState::Moved, it.is_tidy)));
            let volumes = Vec::from_iter(node.recorded.iter().map(|it| (&it.name, &it.state)));
            (node.node_id.clone(), json!([volumes, moves, node.error]))
        };
        Self(records.volumes.iter().map(layout).collect())
    }
}

impl Sizes {
    pub(super) fn read(client: &Client, layouts: Layouts) -> Result<Self> {
        Ok(Self { layouts, nodes: get_if_served(client, "/mesh/volumes")? })
    }
}

pub(super) fn open_moves(records: &Records) -> impl Iterator<Item = &VolumeMove> {
    records.moves.iter().filter(|it| it.state < MoveState::Moved)
}

/// The volumes that the swarm has recorded, and the other named ones that the nodes have. One that its node lacks is left out unless a
/// service has it.
pub(super) fn render(records: &Records, sizes: Option<&Sizes>) -> Vec<Value> {
    let (layouts, mut rows) = (Layouts::of(records), Vec::new());
    for node in &records.volumes {
        let sizes = sizes.filter(|it| it.layouts.0.get(&node.node_id) == layouts.0.get(&node.node_id));
        let measured = sizes.and_then(|it| it.nodes.iter().find(|it| it.node_id == node.node_id));
        let found = measured.map_or(&[][..], |it| &it.volumes);
        let is_other = |it: &&Volume| {
            !it.labels.contains_key(ANONYMOUS_LABEL)
                && node.recorded.iter().all(|known| known.name != it.name)
                && !is_part_of_move(it, records)
        };
        for volume in node.recorded.iter().chain(found.iter().filter(is_other)) {
            let usage =
                found.iter().find(|it| it.name == volume.name).map(|it| it.usage_data.clone().unwrap_or_default());
            if usage.is_some() || !volume.services.is_empty() || volume.standby.is_some() {
                let is_old_copy = volume.state.is_empty() && volume.name.contains(OLD_COPY);
                rows.push(json!({
                    "name": volume.name,
                    "node": node.node,
                    "state": if is_old_copy { "old copy" } else { &volume.state },
                    "services": volume.services,
                    "standby": volume.standby,
                    "bytes": usage.as_ref().map(|it| it.size).filter(|size| *size >= 0),
                    "isPartial": usage.is_some_and(|it| it.partial),
                }));
            }
        }
    }
    rows
}

/// Whether a volume without a record is the growing copy of an open move, or the empty directory that a move leaves under the name.
fn is_part_of_move(volume: &Volume, records: &Records) -> bool {
    if let Some((name, _)) = volume.name.rsplit_once(NEW_COPY) {
        return open_moves(records).any(|it| it.volumes.iter().any(|moved| moved == name));
    }
    let is_empty = volume.usage_data.as_ref().is_some_and(|usage| usage.size == 0);
    is_empty && records.volumes.iter().flat_map(|node| &node.recorded).any(|known| known.name == volume.name)
}
