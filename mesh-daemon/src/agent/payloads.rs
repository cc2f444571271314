//! What secrets and configs hold: fetched from the managers once, when the first task needs it, kept in memory for the
//! others, and forgotten with the last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OnceCell, watch};

use crate::cluster::rpc::{Code, ManagerClient, PayloadChunk, RpcError, async_trait};
use crate::model::assignment::AssignedTask;
use crate::model::container::ContainerSpec;
use crate::model::id::TaskId;
use crate::model::payload::{Payload, PayloadId, PayloadSpec};

/// What is longer is not taken: managers let none come near it.
const MAX_BYTES: u64 = 16 << 20;
/// For a piece.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A refusal is believed when it has come so often: a leader may only be about to learn of the task.
const MAX_REJECTIONS: usize = 5;

/// What a secret or a config holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) data: Payload,
    /// Whether it is to be filled in for each task.
    pub(super) is_template: bool,
}

/// A payload of this node's tasks.
#[derive(Default)]
struct PayloadEntry {
    /// What it holds, or why nobody gives it: all that wait for it have the same answer.
    content: OnceCell<Result<Arc<Content>, RpcError>>,
    /// Why it is not here yet.
    trouble: watch::Sender<String>,
}

impl PayloadEntry {
    fn content(&self) -> Option<&Arc<Content>> {
        self.content.get()?.as_ref().ok()
    }
}

/// What one task needs.
pub(super) type Contents = BTreeMap<PayloadId, Arc<Content>>;

/// Who has payloads.
#[async_trait]
pub(super) trait Source: Send + Sync {
    /// What a payload holds, from this byte on.
    async fn chunk(&self, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError>;
}

#[async_trait]
impl Source for ManagerClient {
    async fn chunk(&self, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError> {
        self.payload(id, offset, CHUNK_TIMEOUT).await
    }
}

/// The manager with which the node has its session.
pub(super) type Leader = Option<Arc<dyn Source>>;

/// The payloads of this node's tasks.
pub(super) struct Payloads {
    kept: Mutex<BTreeMap<PayloadId, Arc<PayloadEntry>>>,
    leader: watch::Receiver<Leader>,
    /// One is fetched at a time, so that the way to the managers is free for other things.
    permit: tokio::sync::Mutex<()>,
}

impl Payloads {
    pub(super) fn new(leader: watch::Receiver<Leader>) -> Self {
        Self { kept: Mutex::default(), leader, permit: tokio::sync::Mutex::default() }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<PayloadId, Arc<PayloadEntry>>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// These are the node's tasks now: what none of them uses is forgotten. Managers of older versions tell payloads
    /// with each task: they are taken from there.
    pub(super) fn follow(&self, tasks: &mut BTreeMap<TaskId, AssignedTask>) {
        let mut kept = self.entries();
        let mut used = BTreeSet::new();
        for assigned in tasks.values_mut() {
            let secrets = assigned.secrets.drain(..).map(|secret| (PayloadId::Secret(secret.id), secret.spec));
            let configs = assigned.configs.drain(..).map(|config| (PayloadId::Config(config.id), config.spec));
            for (id, PayloadSpec { data, templating, .. }) in secrets.chain(configs) {
                let content = Content { data, is_template: templating.is_some() };
                if kept.get(&id).is_none_or(|entry| entry.content().is_none()) {
                    let content = OnceCell::new_with(Some(Ok(Arc::new(content))));
                    kept.insert(id, Arc::new(PayloadEntry { content, ..PayloadEntry::default() }));
                }
            }
            if !assigned.task.status.state.is_terminal() {
                used.extend(named(&assigned.task.spec.container).map(|(id, _)| id));
            }
        }
        kept.retain(|id, _| used.contains(id));
    }

    /// What a container needs, once all of it is here; the error says for people what cannot be had. Meanwhile `tell` is
    /// told what it waits for.
    pub(super) async fn of(&self, container: &ContainerSpec, tell: impl Fn(&str)) -> Result<Contents, String> {
        let mut contents = Contents::new();
        for (id, name) in named(container) {
            let told = |text: &dyn std::fmt::Display| match id {
                PayloadId::Secret(_) => format!("secret \"{name}\": {text}"),
                PayloadId::Config(_) => format!("config \"{name}\": {text}"),
            };
            let entry = Arc::clone(self.entries().entry(id).or_default());
            let mut trouble = entry.trouble.subscribe();
            if !trouble.borrow().is_empty() {
                trouble.mark_changed();
            }
            let mut fetched = std::pin::pin!(entry.content.get_or_init(|| self.fetch(id, &entry.trouble)));
            let content = loop {
                tokio::select! {
                    biased;
                    content = &mut fetched => break content,
                    Ok(()) = trouble.changed() => tell(&told(&*trouble.borrow_and_update())),
                }
            };
            match content {
                Ok(content) => contents.insert(id, Arc::clone(content)),
                Err(rpc_error) => {
                    self.forget(id, &entry);
                    return Err(told(rpc_error));
                }
            };
        }
        Ok(contents)
    }

    /// A task that comes later asks anew.
    fn forget(&self, id: PayloadId, refused: &Arc<PayloadEntry>) {
        let mut kept = self.entries();
        if kept.get(&id).is_some_and(|entry| Arc::ptr_eq(entry, refused)) {
            kept.remove(&id);
        }
    }

    /// Asks until there is an answer: without managers it waits for them.
    async fn fetch(&self, id: PayloadId, trouble: &watch::Sender<String>) -> Result<Arc<Content>, RpcError> {
        let mut leader = self.leader.clone();
        let (mut content, mut rejections) = (Content::default(), 0);
        loop {
            // A manager of an older version may lead by now, and have told it.
            if let Some(told) = self.entries().get(&id).and_then(|entry| entry.content().cloned()) {
                return Ok(told);
            }
            let source = leader.borrow_and_update().clone();
            let Some(source) = source else {
                if leader.changed().await.is_err() {
                    // The agent is gone: this future is dropped next.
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
            // Said once per distinct reason.
            trouble.send_if_modified(|said| {
                let reason = rpc_error.to_string();
                let is_new = *said != reason;
                if is_new {
                    tracing::info!(%id, reason, "not fetched yet");
                    *said = reason;
                }
                is_new
            });
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Whether another attempt would be refused as well.
fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::PermissionDenied
            | Code::ResourceExhausted
            | Code::OutOfRange
            // A manager of format 1 tells what there is with each task.
            | Code::Unimplemented
    )
}

/// The pieces of a payload that are not here yet.
async fn fetch_rest(source: &dyn Source, id: PayloadId, content: &mut Content) -> Result<(), RpcError> {
    loop {
        let had = content.data.0.len() as u64;
        let PayloadChunk { data, size, is_template } = source.chunk(id, had).await?;
        if size > MAX_BYTES {
            let text = format!("{size} bytes: a node takes {MAX_BYTES} at most");
            return Err(RpcError::new(Code::ResourceExhausted, text));
        }
        let has = had + data.0.len() as u64;
        if has > size || (has == had && has < size) {
            *content = Content::default();
            return Err(RpcError::new(Code::DataLoss, format!("{has} of {size} bytes came")));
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
    let secrets = container.secrets.iter().map(|it| (PayloadId::Secret(it.secret_id), it.secret_name.as_str()));
    let configs = container.configs.iter().filter(|it| it.file.is_some());
    secrets.chain(configs.map(|it| (PayloadId::Config(it.config_id), it.config_name.as_str())))
}
