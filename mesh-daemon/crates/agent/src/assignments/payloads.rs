//! In-memory cache of secret and config data. An entry is fetched when the first task needs it and dropped with the last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use mesh_cluster::rpc::{Code, ManagerClient, PayloadChunk, RpcError, async_trait};
use mesh_model::assignment::AssignedTask;
use mesh_model::container::ContainerSpec;
use mesh_model::id::TaskId;
use mesh_model::payload::{Payload, PayloadId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, watch};

/// Size limit of a payload; far above what managers accept.
const MAX_BYTES: u64 = 16 << 20;
/// Timeout for one chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Rejections before giving up: the leader may not know of the task yet.
const MAX_REJECTIONS: usize = 5;

/// The data of a secret or config.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) data: Payload,
    /// Whether the data is a template to expand per task.
    pub(crate) is_template: bool,
}

/// A cache entry.
#[derive(Default)]
struct PayloadEntry {
    /// The result of the fetch, shared by all waiting tasks.
    content: OnceCell<Result<Arc<Content>, RpcError>>,
    /// The last transient error.
    last_error: watch::Sender<String>,
}

/// The payloads of one task.
pub(crate) type Contents = BTreeMap<PayloadId, Arc<Content>>;

/// A source of payloads.
#[async_trait]
pub(crate) trait Source: Send + Sync {
    /// Reads a chunk starting at `offset`.
    async fn chunk(&self, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError>;
}

#[async_trait]
impl Source for ManagerClient {
    async fn chunk(&self, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError> {
        self.payload(id, offset, CHUNK_TIMEOUT).await
    }
}

/// The manager of the current session.
pub(crate) type Leader = Option<Arc<dyn Source>>;

/// The payloads of this node's tasks.
pub(crate) struct Payloads {
    cache: Mutex<BTreeMap<PayloadId, Arc<PayloadEntry>>>,
    leader: watch::Receiver<Leader>,
    /// Serialises fetches, so that they do not saturate the connection to the manager.
    permit: tokio::sync::Mutex<()>,
}

impl Payloads {
    pub(crate) fn new(leader: watch::Receiver<Leader>) -> Self {
        Self { cache: Mutex::default(), leader, permit: tokio::sync::Mutex::default() }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<PayloadId, Arc<PayloadEntry>>> {
        self.cache.lock()
    }

    /// Evicts entries that none of `tasks` uses.
    pub(crate) fn follow(&self, tasks: &OrdMap<TaskId, AssignedTask>) {
        let live = tasks.values().filter(|assigned| !assigned.task.status.state.is_terminal());
        let used =
            BTreeSet::from_iter(live.flat_map(|assigned| named(&assigned.task.spec.container)).map(|(id, _)| id));
        self.entries().retain(|id, _| used.contains(id));
    }

    /// Fetches all payloads of a container, passing transient errors to `report`. The error text is for users.
    pub(crate) async fn of(&self, container: &ContainerSpec, report: impl Fn(&str)) -> Result<Contents, String> {
        let mut contents = Contents::new();
        for (id, name) in named(container) {
            let with_name = |text: &dyn std::fmt::Display| match id {
                PayloadId::Secret(_) => format!("secret \"{name}\": {text}"),
                PayloadId::Config(_) => format!("config \"{name}\": {text}"),
            };
            let entry = Arc::clone(self.entries().entry(id).or_default());
            let mut last_error = entry.last_error.subscribe();
            if !last_error.borrow().is_empty() {
                last_error.mark_changed();
            }
            let mut fetched = std::pin::pin!(entry.content.get_or_init(|| self.fetch(id, &entry.last_error)));
            let content = loop {
                tokio::select! {
                    biased;
                    content = &mut fetched => break content,
                    Ok(()) = last_error.changed() => report(&with_name(&*last_error.borrow_and_update())),
                }
            };
            match content {
                Ok(content) => contents.insert(id, Arc::clone(content)),
                Err(rpc_error) => {
                    self.forget(id, &entry);
                    return Err(with_name(rpc_error));
                }
            };
        }
        Ok(contents)
    }

    /// Drops a failed entry, so that a later task retries.
    fn forget(&self, id: PayloadId, refused: &Arc<PayloadEntry>) {
        let mut cache = self.entries();
        if cache.get(&id).is_some_and(|entry| Arc::ptr_eq(entry, refused)) {
            cache.remove(&id);
        }
    }

    /// Retries until it succeeds or is finally rejected. Waits while there is no session.
    async fn fetch(&self, id: PayloadId, last_error: &watch::Sender<String>) -> Result<Arc<Content>, RpcError> {
        let mut leader = self.leader.clone();
        let (mut content, mut rejections) = (Content::default(), 0);
        loop {
            let source = leader.borrow_and_update().clone();
            let Some(source) = source else {
                if leader.changed().await.is_err() {
                    // The agent is shutting down and will drop this future.
                    std::future::pending::<()>().await;
                }
                continue;
            };
            let permit = self.permit.lock().await;
            let fetched = fetch_rest(&*source, id, &mut content).await;
            drop(permit);
            let Err(rpc_error) = fetched else { return Ok(Arc::new(content)) };
            rejections += usize::from(is_final(rpc_error.code));
            if rejections == MAX_REJECTIONS {
                return Err(rpc_error);
            }
            // Log each distinct reason once.
            last_error.send_if_modified(|last_reason| {
                let reason = rpc_error.to_string();
                let is_new = *last_reason != reason;
                if is_new {
                    tracing::info!(%id, reason, "failed to fetch a secret or config; retrying");
                    *last_reason = reason;
                }
                is_new
            });
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Whether a retry would fail the same way.
fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied | Code::ResourceExhausted | Code::OutOfRange
    )
}

/// Fetches the remaining chunks of a payload.
async fn fetch_rest(source: &dyn Source, id: PayloadId, content: &mut Content) -> Result<(), RpcError> {
    loop {
        let had = content.data.0.len() as u64;
        let PayloadChunk { data, size, is_template } = source.chunk(id, had).await?;
        if size > MAX_BYTES {
            let text = format!("{size} bytes exceed the limit of {MAX_BYTES}");
            return Err(RpcError::new(Code::ResourceExhausted, text));
        }
        let has = had + data.0.len() as u64;
        if has > size || (has == had && has < size) {
            *content = Content::default();
            return Err(RpcError::new(Code::DataLoss, format!("received {has} of {size} bytes")));
        }
        content.data.0.extend(data.0);
        content.is_template = is_template;
        if has == size {
            return Ok(());
        }
    }
}

/// The secrets and configs that a container gets as files, with their names.
fn named(container: &ContainerSpec) -> impl Iterator<Item = (PayloadId, &str)> {
    let secrets =
        container.secrets.iter().map(|secret| (PayloadId::Secret(secret.secret_id), secret.secret_name.as_str()));
    let configs = container.configs.iter().filter(|config| config.file.is_some());
    secrets.chain(configs.map(|config| (PayloadId::Config(config.config_id), config.config_name.as_str())))
}
