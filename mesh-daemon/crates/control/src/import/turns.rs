//! Decides which groups begin to move, and which turn back. Pure. The work within a phase is the leader's.

use std::sync::Arc;

use mesh_model::import::{Goal, ImportGroup, Phase};

/// The groups that move at a time. After a failure no further one begins.
const MAX_MOVING: usize = 8;

/// The next group that enters a phase without any work.
pub fn next(goal: Goal, all: &[Arc<ImportGroup>]) -> Option<(&ImportGroup, Phase)> {
    let has_room = all.iter().filter(|group| group.phase.is_busy()).count() < MAX_MOVING;
    let last = all.iter().find(|group| group.is_last).map(|group| group.phase);
    let may_begin = has_room && last.is_some() && all.iter().all(|group| group.phase <= Phase::Moved);
    let have_moved = all.iter().all(|group| group.is_last || group.phase == Phase::Moved);
    // Docker's nodes are drained until the last group has returned.
    let may_return = has_room && matches!(last, None | Some(Phase::Waiting | Phase::Returned));
    all.iter().find_map(|group| {
        let phase = match (goal, group.phase) {
            (Goal::Import, Phase::Waiting) if may_begin && (!group.is_last || have_moved) => Phase::Checking,
            (Goal::Undo, Phase::Waiting | Phase::Checking) => Phase::Returned,
            (Goal::Undo, Phase::Taking | Phase::Stopping | Phase::Starting) => Phase::Removing,
            (Goal::Undo, Phase::Moved) if group.is_last || may_return => Phase::Removing,
            _ => return None,
        };
        Some((group.as_ref(), phase))
    })
}

/// Whether a new plan may take the place of the groups that Docker runs: nothing moves, and Docker's nodes are not drained.
pub(super) fn is_replaceable(goal: Goal, all: &[Arc<ImportGroup>]) -> bool {
    let is_held = |group: &Arc<ImportGroup>| group.phase.is_busy() || group.is_last && group.phase == Phase::Moved;
    goal != Goal::Finish && next(goal, all).is_none() && !all.iter().any(is_held)
}

#[test]
fn the_last_group_runs_on_mesh_only_while_all_others_do() {
    use mesh_model::id::ImportGroupId;
    use rand::{RngExt as _, SeedableRng as _};
    for seed in 0..2000 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let group = |number| {
            let fields = serde_json::json!({"id": ImportGroupId::from_u128(number), "name": "", "is_last": number == 0,
                "phase": "waiting", "failure": "", "waits": "", "plan": mesh_model::payload::Payload::default()});
            Arc::<ImportGroup>::new(serde_json::from_value(fields).unwrap())
        };
        let mut all = Vec::from_iter((0..random.random_range(1..14)).map(group));
        let mut goal = Goal::Import;
        let undo_at = random.random_range(0..150);
        let mut has_failed = false;
        for step in 0.. {
            goal = if step == undo_at { Goal::Undo } else { goal };
            let busy = Vec::from_iter((0..all.len()).filter(|at| all[*at].phase.is_busy()));
            let turn = next(goal, &all).map(|(group, phase)| (group.id.to_u128() as usize, phase));
            let (at, phase) = match turn {
                None if busy.is_empty() => break,
                Some(turn) if busy.is_empty() || random.random_bool(0.7) => turn,
                _ => {
                    let at = busy[random.random_range(0..busy.len())];
                    let fails = random.random_bool(0.01);
                    has_failed |= fails;
                    match all[at].phase {
                        Phase::Checking => (at, if fails { Phase::Returned } else { Phase::Taking }),
                        Phase::Taking | Phase::Starting if fails => (at, Phase::Removing),
                        Phase::Taking => (at, Phase::Stopping),
                        Phase::Stopping => (at, Phase::Starting),
                        Phase::Starting => (at, Phase::Moved),
                        Phase::Removing => (at, Phase::Returning),
                        _ => (at, Phase::Returned),
                    }
                }
            };
            assert!(phase != Phase::Checking || all.iter().all(|group| group.phase <= Phase::Moved), "seed {seed}");
            Arc::make_mut(&mut all[at]).phase = phase;
            let is_drained = !matches!(all[0].phase, Phase::Waiting | Phase::Returned);
            assert!(!is_drained || all[1..].iter().all(|group| group.phase == Phase::Moved), "seed {seed}");
            assert!(all.iter().filter(|group| group.phase.is_busy()).count() <= MAX_MOVING, "seed {seed}");
        }
        let end = if goal == Goal::Undo { Phase::Returned } else { Phase::Moved };
        assert!(goal == Goal::Import && has_failed || all.iter().all(|group| group.phase == end), "seed {seed}");
        assert_eq!(is_replaceable(goal, &all), all[0].phase != Phase::Moved, "seed {seed}");
    }
}
