//! Deployments of stacks, which the leader drives. A mesh extension.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Labels, Revision, ServiceSpec, wire};

/// What each service depends on, by name.
pub type Dependencies = BTreeMap<String, Vec<Dependency>>;

wire! {
    /// The client chooses `ID`, so that it can repeat its request. `Revision` is the last one, if that has these services already. After a
    /// failure the stack returns to `Fallback`; `NoFallback` says why there is none although the user has asked for one.
    /// `Untried` names the services whose spec differs from the last revision that has worked.
    DeploymentRequest {
        id "ID": String,
        release "Release": Release,
        revision "Revision"?: Option<Revision>,
        fallback "Fallback"?: Option<Release>,
        no_fallback "NoFallback"?: String,
        untried "Untried"?: BTreeSet<String>,
        timeout_seconds "TimeoutSeconds": u64,
        is_watched "IsWatched": bool,
        keeps_replicas "KeepsReplicas": bool,
    }
    /// What a stack is to be. All keys are names. With `Kept`, the services that are neither there nor in `Services` are removed. `Rules`
    /// has the labels of the networks whose rule changes, and `Auths` the values of `X-Registry-Auth`. A rollback has `ReturnsTo`.
    Release {
        services "Services": BTreeMap<String, ServiceSpec>,
        dependencies "Dependencies"?: Dependencies,
        kept "Kept"?: Option<BTreeSet<String>>,
        rules "Rules"?: BTreeMap<String, Labels>,
        auths "Auths"?: BTreeMap<String, String>,
        returns_to "ReturnsTo"?: Option<u64>,
    }
    /// An awaited service must be healthy or complete first, and another is only deployed no later. The failure of a required one stops
    /// the deployment. `MustRun`: it has to be healthy, so an exit with 0 will not do.
    Dependency {
        service "Service": String,
        is_awaited "IsAwaited": bool,
        is_required "IsRequired": bool,
        must_run "MustRun"?: bool,
    }
    /// `Pending` names the services that have yet to get their spec. `Log` begins at the entry that the parameter `from` names, and had
    /// `SubmittedAt` entries when the last service got its spec. `Waits` has a line for each service that is not ready. A list omits both.
    /// `Left` names the services that keep the release of a failed deployment.
    Deployment {
        id "ID": String,
        stack "Stack": String,
        created_at "CreatedAt": String,
        state "State": DeploymentState,
        revision "Revision"?: Option<u64>,
        services "Services": usize,
        converged "Converged": usize,
        pending "Pending": Vec<String>,
        left "Left"?: Vec<String>,
        submitted_at "SubmittedAt"?: Option<usize>,
        log "Log"?: Vec<DeploymentLine>,
        waits "Waits"?: Vec<DeploymentLine>,
    }
    /// A line for the user. The logs of the task `TaskID` tell more.
    DeploymentLine {
        kind "Kind": LineKind,
        text "Text": String,
        task_id "TaskID"?: String,
    }
}

/// How far a deployment has come. docs/design/deployments.md explains each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeploymentState {
    #[default]
    Queued,
    Preparing,
    Rolling,
    Verifying,
    Finishing,
    RollingBack,
    Paused,
    Succeeded,
    Failed,
    RolledBack,
    Cancelled,
    Superseded,
}

impl DeploymentState {
    #[must_use]
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::RolledBack | Self::Cancelled | Self::Superseded)
    }
}

/// Where a client prints a line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LineKind {
    /// To stdout.
    #[default]
    Step,
    /// To stdout, unless the client is quiet.
    Progress,
    /// To stderr, unless it is quiet: scripts expect stdout to end with a `verify:` line.
    Success,
    /// To stderr, unless it is detached.
    Verdict,
    /// To stderr.
    #[serde(other)]
    Warning,
}
