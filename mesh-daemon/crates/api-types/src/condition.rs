//! The verdict on a service. A mesh extension.

use serde::{Deserialize, Serialize};

use super::wire;

wire! {
    /// `Done` counts the tasks of the present spec that serve or have done their work. `Error` and `TaskID` are of the task that tells
    /// best what goes wrong. `LastCrash` is the ID of the last task that has ended unasked, and `ShortLife` the milliseconds that a recent
    /// one has lived. `IsFlawless`: each task of the present spec runs, or was told to stop. `IsBusy`: a task has a process.
    /// `Notices` tell what its sites lack although it has converged, such as a certificate.
    Condition {
        state "State": ServiceState,
        reason "Reason": ServiceReason,
        running "Running": u64,
        expected "Expected": u64,
        done "Done": u64,
        is_paused "IsPaused"?: bool,
        error "Error"?: String,
        task_id "TaskID"?: String,
        last_crash "LastCrash"?: String,
        short_life_ms "ShortLife"?: u64,
        is_flawless "IsFlawless"?: bool,
        is_busy "IsBusy"?: bool,
        notices "Notices"?: Vec<String>,
    }
}

/// How a service is, from good to bad.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceState {
    /// All its tasks run its spec.
    Healthy,
    /// It is meant to run no task now.
    Idle,
    /// It is a job that has done its work.
    Complete,
    /// It is on its way, and nothing has gone wrong.
    Progressing,
    /// Something is wrong, and it may still serve.
    Degraded,
    /// No task runs, one is in a crash loop, or its update cannot go on.
    Failed,
    /// The manager reaches no leader.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ServiceState {
    /// Whether it is what its spec asks for.
    #[must_use]
    pub fn has_converged(self) -> bool {
        self < Self::Progressing
    }
}

/// Why a service has its state. docs/observability.md explains each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceReason {
    Starting,
    Updating,
    BetweenRuns,
    NoEligibleNode,
    LostAllNodes,
    NoAddress,
    NoNode,
    NodeAway,
    HomeAway,
    Blocked,
    Stalled,
    TaskFailed,
    CrashLoop,
    GivenUp,
    Exited,
    RunFailed,
    Overdue,
    UpdatePaused,
    SiteStarting,
    SiteDown,
    ServerErrors,
    NoQuorum,
    #[default]
    #[serde(other)]
    None,
}

/// The word that JSON has for a state or reason.
pub fn word(variant: impl Serialize) -> String {
    serde_json::to_value(variant).ok().and_then(|it| it.as_str().map(str::to_owned)).unwrap_or_default()
}
