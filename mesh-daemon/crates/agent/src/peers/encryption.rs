//! Decides how far this node encrypts its traffic with each other one.
//!
//! A pair that may have had clear traffic switches in two steps, so that no frame is lost: a node encrypts once an encrypted probe has come
//! back, and drops clear frames once an echo says that the other encrypts too. It stores each step first, and never takes one back.

use std::collections::BTreeMap;
use std::path::Path;

use mesh_base::atomic_file;
use mesh_base::report::chain;
use mesh_datapath::desired::PairEncryption;
use mesh_datapath::sightings::echo;
use mesh_model::assignment::Assignments;
use mesh_model::encryption::Onset;
use mesh_model::id::NodeId;

/// Has the steps that probes have led to.
pub(crate) const FILE: &str = "encrypted-peers.json";

/// The stage of each pair.
pub(crate) type Stages = BTreeMap<NodeId, PairEncryption>;

/// The nodes with which this one should encrypt, and how far it does, given the steps that it has `taken`.
pub(crate) fn stages(assignments: &Assignments, own: NodeId, taken: &Stages) -> Stages {
    let encrypt = assignments.settings().encrypt;
    let (vteps, onset) =
        assignments.members.get(&own).map_or((&[][..], Onset::Unable), |member| (&member.vteps, member.onset));
    let others =
        assignments.members.values().filter(|member| member.id != own && encrypt.applies(vteps, &member.vteps));
    let first = |other: Onset| match (onset.min(other), onset.max(other)) {
        (_, Onset::AtOnce) => PairEncryption::Required,
        (Onset::Unable, _) => PairEncryption::Off,
        (Onset::AfterProbe | Onset::AtOnce, _) => PairEncryption::Probing,
    };
    others.map(|other| (other.id, first(other.onset).max(taken.get(&other.id).copied().unwrap_or_default()))).collect()
}

/// The stage after echoes with these bits.
pub(crate) fn advance(stage: PairEncryption, echoes: u32) -> PairEncryption {
    match stage {
        PairEncryption::Probing | PairEncryption::Sending if echoes & echo::PEER_ENCRYPTS != 0 => {
            PairEncryption::Required
        }
        PairEncryption::Probing if echoes & echo::ENCRYPTED != 0 => PairEncryption::Sending,
        PairEncryption::Off | PairEncryption::Probing | PairEncryption::Sending | PairEncryption::Required => stage,
    }
}

pub(crate) fn load(file: &Path) -> Stages {
    atomic_file::read_json(file).map(Option::unwrap_or_default).unwrap_or_else(|error| {
        tracing::warn!(error = chain(&error), "failed to read with which nodes this one encrypts; probing them again");
        Stages::new()
    })
}

pub(crate) fn save(file: &Path, taken: &Stages) -> std::io::Result<()> {
    atomic_file::write(file, &serde_json::to_vec(taken)?, 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;
    use PairEncryption::{Off, Probing, Required, Sending};

    fn assignments(encrypt: &str, nodes: [(&str, &str); 2]) -> Assignments {
        let member = |(id, (vtep, onset))| {
            let id = NodeId::from_u128(id);
            (
                id.to_string(),
                serde_json::json!({"id": id, "hostname": "", "vteps": [vtep], "gossip": null, "onset": onset}),
            )
        };
        let members = serde_json::Map::from_iter((1..).zip(nodes).map(member));
        serde_json::from_value(serde_json::json!({"members": members, "encryption": {"encrypt": encrypt}})).unwrap()
    }

    #[test]
    fn both_nodes_begin_at_the_same_stage_and_never_go_back() {
        let (public, private) = ("198.18.0.1", "10.0.0.1");
        for (encrypt, nodes, taken, expected) in [
            ("auto", [(private, "at_once"), (private, "at_once")], Off, None),
            ("auto", [(private, "after_probe"), (public, "at_once")], Off, Some(Required)),
            ("auto", [(public, "unable"), (public, "at_once")], Off, Some(Required)),
            ("auto", [(public, "after_probe"), (private, "after_probe")], Off, Some(Probing)),
            ("auto", [(public, "after_probe"), (public, "unable")], Off, Some(Off)),
            ("auto", [(public, "unable"), (public, "unable")], Sending, Some(Sending)),
            ("always", [(private, "after_probe"), (private, "after_probe")], Off, Some(Probing)),
            ("never", [(public, "at_once"), (public, "at_once")], Required, None),
        ] {
            for [own, other] in [[1, 2], [2, 1]].map(|pair| pair.map(NodeId::from_u128)) {
                let found = stages(&assignments(encrypt, nodes), own, &[(other, taken)].into());
                assert_eq!(found.get(&other).copied(), expected, "{encrypt} {nodes:?}");
            }
        }
    }

    #[test]
    fn no_order_of_probes_makes_a_node_drop_what_the_other_sends() {
        for order in 0..1_u32 << 6 {
            let mut pair = [Probing; 2];
            for own in (0..6).map(|step| (order >> step & 1) as usize).chain([0, 1, 0]) {
                let peer = if pair[1 - own] >= Sending { echo::PEER_ENCRYPTS } else { 0 };
                assert_eq!(advance(pair[own], echo::RETURNED), pair[own], "a clear echo proves nothing");
                pair[own] = advance(pair[own], echo::RETURNED | echo::ENCRYPTED | peer);
                assert!(pair[own] != Required || pair[1 - own] >= Sending, "{order:b}");
            }
            assert_eq!(pair, [Required; 2]);
        }
    }
}
