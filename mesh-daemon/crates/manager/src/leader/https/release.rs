//! Whether the new replicas of an update answer far more errors than the old ones. Pure.

use mesh_model::https::status::{ReplicaRequests, Requests};
use mesh_model::id::TaskId;

/// Fewer errors say nothing of a release, and fewer requests nothing of its predecessor.
const MIN_REQUESTS: u64 = 10;
/// The new share of errors must be twice the old one, and higher by at least this.
const MIN_RISE: f64 = 0.05;
/// The share that old replicas without requests are taken to have had, so that a release fails if most of its answers are errors.
const UNKNOWN_SHARE: f64 = 0.25;

/// The requests of the new and of the old replicas, if they speak against the new ones.
pub(super) fn judge<'a>(
    replicas: impl Iterator<Item = &'a ReplicaRequests>,
    is_new: impl Fn(TaskId) -> bool,
) -> Option<[Requests; 2]> {
    let [mut new, mut old, mut old_lately] = [Requests::default(); 3];
    for replica in replicas {
        match replica.task {
            Some(task) if is_new(task) => new += replica.last_minute,
            Some(_) => {
                old += replica.total;
                old_lately += replica.last_minute;
            }
            None => {}
        }
    }
    // An outage that has begun before the update, such as that of a database, is not its fault.
    let old = if share(old_lately) > share(old) { old_lately } else { old };
    let usual = share(old).unwrap_or(UNKNOWN_SHARE);
    (new.server_errors >= MIN_REQUESTS && share(new)? > usual + usual.max(MIN_RISE)).then_some([new, old])
}

#[expect(clippy::cast_precision_loss, reason = "a share needs no more digits")]
fn share(requests: Requests) -> Option<f64> {
    (requests.count >= MIN_REQUESTS).then(|| requests.server_errors as f64 / requests.count as f64)
}

#[test]
fn a_release_is_bad_only_if_its_errors_are_many_and_far_more_than_before() {
    // Errors and requests: of the new replica, of the old one, and of the old one in the last minute.
    for (what, counts, expected) in [
        ("broken", [(40, 40), (0, 900), (0, 90)], true),
        ("one route is broken", [(10, 100), (1, 900), (0, 90)], true),
        ("a few errors", [(9, 9), (0, 900), (0, 90)], false),
        ("a small share", [(40, 1000), (0, 900), (0, 90)], false),
        ("as bad as before", [(30, 100), (200, 1000), (20, 100)], false),
        ("the database is down", [(90, 90), (80, 90_000), (80, 100)], false),
        ("no earlier requests", [(30, 100), (0, 0), (0, 0)], false),
        ("no earlier requests, and broken", [(60, 100), (0, 0), (0, 0)], true),
    ] {
        let [new, old, lately] = counts.map(|(server_errors, count)| Requests { count, server_errors, latency_us: 0 });
        let replicas = [(1, new, new), (2, old, lately)].map(|(id, total, last_minute)| ReplicaRequests {
            service: mesh_model::id::ServiceId::from_u128(1),
            task: Some(TaskId::from_u128(id)),
            name: String::new(),
            total,
            last_minute,
        });
        assert_eq!(judge(replicas.iter(), |task| task.to_u128() == 1).is_some(), expected, "{what}");
    }
}
