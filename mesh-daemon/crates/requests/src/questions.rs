//! The questions that a node answers. Their names and their JSON are the wire format between versions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mesh_cluster::rpc::{Code, RpcError};
use mesh_diagnosis::doctor::nodes::Report;
use mesh_model::floating::AddressProbe;
use mesh_model::https::status::{ProxyQuestion, ProxyReport};
use mesh_model::id::{NodeId, TaskId};
use mesh_model::inspection::Inspections;
use mesh_model::kept_log::{KeptLog, LogScope};
use mesh_model::standby::{StandbyCopy, StandbySet};
use mesh_model::volume::FoundCopy;
use serde::{Deserialize, Serialize};

use crate::{Nodes, encode, types};

/// The future of an answer. Only the text of an error reaches the manager.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, RpcError>>;

/// Derives [`Question`], [`Answers`] and the methods of [`Nodes`] from one line for each question.
macro_rules! questions {
    ($($(#[$doc:meta])* $variant:ident: fn $method:ident($($argument:ident: $kind:ty)?) -> $answer:ty, within $limit:expr;)*) => {
        /// A request that has one answer.
        #[derive(Debug, Clone, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum Question {
            $($(#[$doc])* $variant $(($kind))?,)*
        }

        /// A node's answers. It refuses a question whose method it lacks.
        pub trait Answers: Send + Sync {
            $($(#[$doc])* fn $method(&self $(, $argument: $kind)?) -> Answer<'_, $answer> {
                $(let _unused = $argument;)?
                Box::pin(async { Err(RpcError::new(Code::Unimplemented, "it does not answer this question")) })
            })*
        }

        impl Question {
            /// Answers the question, as JSON.
            pub(crate) async fn encoded_answer(self, answers: &dyn Answers) -> Result<Bytes, RpcError> {
                match self {
                    $(Self::$variant $(($argument))? => encode(&answers.$method($($argument)?).await?),)*
                }
            }
        }

        impl Nodes {
            $($(#[$doc])* pub async fn $method(&self, node: NodeId $(, $argument: $kind)?) -> Result<$answer, RpcError> {
                if self.own == Some(node) {
                    return self.answers.$method($($argument)?).await;
                }
                self.ask(node, Question::$variant $(($argument))?, $limit).await
            })*
        }
    };
}

questions! {
    /// What the node finds out about itself. That includes the time in which it listens for probes.
    Doctor: fn report() -> Report, within Duration::from_secs(8);
    /// The traffic of services by their ids, since the node's maps were created.
    Usage: fn traffic() -> BTreeMap<String, types::ServiceCounts>, within Duration::from_secs(2);
    /// The processor time, memory and clients of the node's tasks by their ids. The host has the empty id.
    Loads: fn loads() -> BTreeMap<String, types::Load>, within Duration::from_secs(4);
    /// What the node's links say of an address that is to float.
    Survey: fn probe_address(address: IpAddr) -> AddressProbe, within Duration::from_secs(5);
    /// Who has talked to whom in so many seconds, or ever.
    Flows: fn flows(seconds: Option<u64>) -> types::Flows, within Duration::from_secs(5);
    /// The images and listeners of the node's tasks.
    Inspection: fn inspect_tasks() -> Inspections, within Duration::from_secs(5);
    /// The images and listeners of these tasks. A node of 0.4 answers for all of its tasks.
    InspectionOf: fn inspect_only(tasks: Vec<TaskId>) -> Inspections, within Duration::from_secs(5);
    /// The node's volumes with their sizes, which it measures for up to five seconds.
    Volumes: fn volumes() -> Vec<types::Volume>, within Duration::from_secs(15);
    /// The node's copies of the volumes whose names [have](crate::has_prefix) one of these prefixes.
    Copies: fn copies(prefixes: Vec<String>) -> Vec<FoundCopy>, within Duration::from_secs(6);
    /// What the node's proxies have loaded, and the requests that they have passed on.
    Proxy: fn proxy_report(question: ProxyQuestion) -> ProxyReport, within Duration::from_secs(4);
    /// Why the node's proxy would refuse a snippet.
    Snippet: fn snippet_error(snippet: String) -> Option<String>, within Duration::from_secs(10);
    /// The logs that the node keeps of removed tasks.
    KeptLogs: fn kept_logs(scope: LogScope) -> Vec<KeptLog>, within Duration::from_secs(3);
    /// The TCP connections that each of these tasks has accepted, by their cookies. A task with too many to list is left out.
    Connections: fn connections(tasks: Vec<TaskId>) -> BTreeMap<TaskId, BTreeSet<u64>>, within Duration::from_secs(5);
    /// The node promotes its standby copy, which may have a round to finish. None if it has no copy.
    Promotion: fn promote_standby(set: StandbySet) -> Option<StandbyCopy>, within Duration::from_mins(10);
    /// The node removes the volume with this name, which has a standby copy.
    Discard: fn discard_standby(name: String) -> (), within Duration::from_mins(1);
    /// The host takes a step of an import. The copy of an image takes as long as it takes.
    ImportStep: fn import_step(step: types::HostStep) -> Result<types::HostAnswer, Refusal>, within Duration::MAX;
    /// The host calls its Docker Engine for an import.
    Engine: fn call_engine(call: EngineCall) -> Result<serde_json::Value, Refusal>, within Duration::MAX;
}

/// A request to a Docker Engine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EngineCall {
    /// The path with its query, and without a version.
    pub path: String,
    /// The JSON to post. Without it the request only reads.
    pub posted: Option<String>,
}

/// Why a host or its Docker Engine has refused a step of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The status, as the Docker Engine API has them.
    pub status: u16,
    /// The message for the user.
    pub message: String,
}

impl Refusal {
    const NOT_FOUND: u16 = 404;
    const CONFLICT: u16 = 409;
    const FIRST_SERVER_ERROR: u16 = 500;
    const UNAVAILABLE: u16 = 503;

    /// The host cannot be reached, or has to wait for something.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { status: Self::UNAVAILABLE, message: message.into() }
    }

    /// Whether the object does not exist.
    pub fn is_not_found(&self) -> bool {
        self.status == Self::NOT_FOUND
    }

    /// Whether a repetition would not help.
    pub fn is_conflict(&self) -> bool {
        self.status == Self::CONFLICT
    }

    /// Whether the fault is this host's, so that another may answer.
    pub fn is_of_host(&self) -> bool {
        self.status >= Self::FIRST_SERVER_ERROR
    }
}
