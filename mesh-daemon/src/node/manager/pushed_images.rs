//! A manager's copy of the pushed images: serves it to the nodes, and keeps it equal to what the store names.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::agent::{ManagerBlobs, Managers as _};
use crate::cluster::rpc::{self, Code, RpcError, Stream, async_trait};
use crate::images::{BlobStore, Digest, ImageError};
use crate::model::id::NodeId;
use crate::model::node::Role;
use crate::model::pushed_image::pinned_digest;
use crate::node::address::remotes::Remotes;
use crate::report::chain;
use crate::store::{Key, Store, Tables, retention};

/// Interval between comparisons of the blobs with the store.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The blobs of one manager.
#[derive(Clone)]
pub(crate) struct BlobReplica {
    pub(crate) own: NodeId,
    pub(crate) blobs: Arc<BlobStore>,
    pub(crate) store: Store,
    pub(crate) remotes: Arc<Remotes>,
}

/// Too few managers have some blobs.
#[derive(Debug, thiserror::Error)]
#[error("{stored} of {managers} managers have the blobs, which is no majority ({})", .failures.join("; "))]
pub(crate) struct Minority {
    stored: usize,
    managers: usize,
    failures: Vec<String>,
}

/// Another manager, or this one.
struct ManagerContact {
    node: NodeId,
    name: String,
    address: String,
}

impl BlobReplica {
    /// Fetches what this manager has missed, and removes what no image has.
    pub(crate) async fn run(self) {
        let mut is_logged = false;
        loop {
            tokio::time::sleep(SYNC_INTERVAL).await;
            if self.store.view().pushed_images().is_empty() && !self.blobs.exists() {
                continue;
            }
            // A replica that replays its log lacks images that exist.
            let Ok(view) = self.store.fresh_view().await else { continue };
            let needed = needed(&view);
            drop(view);
            retain(&self.blobs, needed.clone(), retention::MIN_AGE.unsigned_abs()).await;
            let missing = needed.into_iter().filter(|digest| !self.blobs.has(digest)).collect();
            let fetched = self.fetch(missing).await;
            if let Some(error) = fetched.as_ref().err().filter(|_| !is_logged) {
                tracing::warn!(error = error.text, "pushed images: failed to get a blob from the other managers");
            }
            is_logged = fetched.is_err();
        }
    }

    /// Waits until a majority of the managers has these blobs.
    pub(crate) async fn spread(&self, digests: Vec<String>) -> Result<(), Minority> {
        self.until_majority(self.managers(), digests, |_| false).await
    }

    /// Waits until a majority of the other managers has every blob that any manager has, so that one may be demoted.
    pub(crate) async fn spread_without(&self, demoted: NodeId) -> Result<(), Minority> {
        let digests: Vec<_> = needed(&self.store.view()).iter().map(Digest::to_string).collect();
        let mut others = self.managers();
        others.retain(|manager| manager.node != demoted);
        if digests.is_empty() || others.is_empty() {
            return Ok(());
        }
        self.until_majority(others, digests, |error| error.code == Code::NotFound).await
    }

    async fn until_majority(
        &self,
        managers: Vec<ManagerContact>,
        digests: Vec<String>,
        is_enough: fn(&RpcError) -> bool,
    ) -> Result<(), Minority> {
        let mut tally = Minority { stored: 0, managers: managers.len(), failures: Vec::new() };
        let ask = |manager: ManagerContact| {
            let (link, digests) = (self.remotes.dedicated_link(&manager.address), digests.clone());
            async move { (manager.name, async { link?.replicate(digests).await }.await) }
        };
        let mut answers: FuturesUnordered<_> = managers.into_iter().map(ask).collect();
        while let Some((name, answer)) = answers.next().await {
            match answer.err().filter(|error| !is_enough(error)) {
                None => tally.stored += 1,
                Some(error) => tally.failures.push(format!("{name}: {}", error.text)),
            }
            if 2 * tally.stored > tally.managers {
                return Ok(());
            }
        }
        Err(tally)
    }

    fn managers(&self) -> Vec<ManagerContact> {
        let view = self.store.view();
        let holders = view.nodes().iter().filter_map(|node| {
            Some(ManagerContact {
                node: node.id,
                name: node.name().to_owned(),
                address: node.manager.as_ref()?.addr.to_string(),
            })
        });
        holders.collect()
    }

    /// Gets each blob from the first manager that gives it. One that nobody gives does not keep the others from being fetched.
    async fn fetch(&self, digests: Vec<Digest>) -> Result<(), RpcError> {
        let others = self.managers().into_iter().filter(|manager| manager.node != self.own);
        let mut sources: Vec<_> =
            others.filter_map(|it| self.remotes.dedicated_link(&it.address).ok().map(ManagerBlobs)).collect();
        let mut lost = None;
        'blobs: for digest in digests.iter().filter(|digest| !self.blobs.keep(digest)) {
            let mut failure = RpcError::new(Code::NotFound, format!("no manager has blob {digest}"));
            for at in 0..sources.len() {
                match self.blobs.fetch(&sources[at], digest).await {
                    Ok(()) => {
                        // It probably has the next one too.
                        sources.swap(0, at);
                        continue 'blobs;
                    }
                    Err(error @ (ImageError::Transfer { .. } | ImageError::Mismatch { .. })) => {
                        failure.text = chain(&error)
                    }
                    Err(error) => return Err(RpcError::new(Code::ResourceExhausted, chain(&error))),
                }
            }
            lost = Some(failure);
        }
        lost.map_or(Ok(()), Err)
    }
}

#[async_trait]
impl rpc::Blobs for BlobReplica {
    async fn read(&self, node: NodeId, role: Role, digest: String) -> Result<Stream<Bytes>, RpcError> {
        if role != Role::Manager && !is_used_by(&self.store.view(), node, &digest) {
            return Err(RpcError::new(Code::PermissionDenied, format!("no task of node {node} uses it")));
        }
        let chunks =
            self.blobs.read(&parse(&digest)?).map_err(|_| RpcError::new(Code::NotFound, "this manager lacks it"))?;
        Ok(chunks.map_err(|error| RpcError::new(Code::DataLoss, error.to_string())).boxed())
    }

    async fn replicate(&self, digests: Vec<String>) -> Result<(), RpcError> {
        self.fetch(digests.iter().map(|digest| parse(digest)).collect::<Result<_, _>>()?).await
    }
}

fn parse(digest: &str) -> Result<Digest, RpcError> {
    digest.parse().map_err(|error| RpcError::new(Code::InvalidArgument, chain(&error)))
}

/// Whether the blob is part of the image of a task on this node, or of one whose volume is moving there.
fn is_used_by(view: &Tables, node: NodeId, blob: &str) -> bool {
    let tasks = view.tasks().by_key(Key::Node(node)).filter(|task| task.status.state.is_on_node());
    let moves = view.volume_moves().iter().filter(|it| it.to == Some(node) && it.phase.is_undecided());
    let coming = Vec::from_iter(moves.flat_map(|it| crate::volume::Registry::new(view).specs(it)));
    let digests = tasks.map(|task| &task.spec).chain(&coming).filter_map(|spec| pinned_digest(&spec.container.image));
    digests.flat_map(|digest| view.pushed_images().by_name(digest)).any(|image| image.parts.blobs.contains_key(blob))
}

fn needed(view: &Tables) -> BTreeSet<Digest> {
    view.pushed_images().iter().flat_map(|image| image.parts.blobs.keys()).filter_map(|it| it.parse().ok()).collect()
}

/// Removes the other blobs, once they are old enough. The next call retries a failure.
pub(crate) async fn retain(blobs: &Arc<BlobStore>, needed: BTreeSet<Digest>, min_age: Duration) {
    let blobs = Arc::clone(blobs);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || blobs.retain(&needed, min_age)).await {
        tracing::warn!(error = chain(&error), "pushed images: failed to remove a blob");
    }
}
