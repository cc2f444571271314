//! The leader's driver of moves of volumes: it has the nodes take their steps, and passes the files from source to target. It decides
//! nothing about tasks or volumes, which is the controller's part.

use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_cluster::move_messages::{MoveRequest, MoveStep, Signal};
use mesh_control::Error;
use mesh_model::id::{NodeId, VolumeMoveId};
use mesh_model::node::NodeState;
use mesh_model::volume_move::{MovePhase, MoveProgress, VolumeMove};
use mesh_requests::Channel;
use mesh_store::{Kind, WatchEvent};
use mesh_volume::Registry;
use tokio::time::{Instant, sleep, timeout};

use super::link::{Failure, Link};
use super::term::{Duty, Next, Term, Wake};

/// A move fails when so many connections have broken.
const MAX_ATTEMPTS: u32 = 5;
/// The passes while the tasks run. They end earlier once one is short, or hardly smaller than the one before.
const MAX_PASSES: u32 = 5;
const SHORT_PASS: Duration = Duration::from_secs(1);
/// The tasks are stopped meanwhile, and a daemon restarts within this time.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The tasks start again if a node says nothing for so long in the last pass.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(2);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TIDY_DELAY: Duration = Duration::from_secs(3);

/// The duty to take one move to its end.
struct Moving {
    id: VolumeMoveId,
}

/// One pass over a move.
struct Driver<'a> {
    term: &'a Term,
    id: VolumeMoveId,
}

/// Runs until the term ends.
pub(super) async fn lead(term: &Term) -> Result<(), Error> {
    let is_open = |planned: &&Arc<VolumeMove>| !planned.phase.is_final() && planned.phase != MovePhase::Queued;
    term.run_each(
        &[Kind::VolumeMove],
        |view| view.volume_moves().iter().filter(is_open).map(|open| open.id).collect(),
        |id| Moving { id },
    )
    .await
}

impl Duty for Moving {
    const NAME: &str = "advance a move of volumes";
    const WAKE: Wake = Wake { at_change: |kind| kind == Kind::VolumeMove, ..Wake::EACH_MINUTE };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let driver = Driver { term, id: self.id };
        let Some(stored) = term.store.view().volume_moves().get(self.id).cloned() else { return Ok(Next::Done) };
        match stored.phase {
            MovePhase::Done | MovePhase::Failed => return Ok(Next::Done),
            // These phases are the controller's.
            MovePhase::Queued | MovePhase::Installed => return Ok(Next::Wait),
            MovePhase::Installing => driver.install(&stored).await?,
            MovePhase::Retiring | MovePhase::Undoing => driver.tidy(&stored).await?,
            MovePhase::Copying | MovePhase::Copied | MovePhase::Stopping | MovePhase::Syncing => tokio::select! {
                attempted = driver.attempt() => attempted?,
                _ = driver.until(|stored| stored.phase > MovePhase::Syncing) => {}
            },
        }
        Ok(Next::Again)
    }
}

impl Driver<'_> {
    /// The move once it is as wanted. None if it is gone.
    async fn until(&self, is_wanted: impl Fn(&VolumeMove) -> bool) -> Option<Arc<VolumeMove>> {
        let (_, mut watch) = self.term.store.watch();
        loop {
            let current = self.term.store.view().volume_moves().get(self.id).cloned();
            if current.as_deref().is_none_or(&is_wanted) {
                return current;
            }
            if let WatchEvent::Resync = watch.next().await? {
                (_, watch) = self.term.store.watch();
            }
        }
    }

    /// Changes the move, unless it has got beyond a phase.
    async fn write(&self, last: MovePhase, change: impl Fn(&mut VolumeMove)) -> Result<VolumeMove, Error> {
        let write = self.term.write(|tx| {
            let mut stored = VolumeMove::clone(&*tx.find::<VolumeMove>(self.id)?);
            if stored.phase <= last {
                change(&mut stored);
                tx.update(stored.clone())?;
            }
            Ok(stored)
        });
        write.await
    }

    /// Copies over one connection between the nodes. The tasks run while it is made, whatever an earlier one has reached.
    async fn attempt(&self) -> Result<(), Error> {
        self.write(MovePhase::Syncing, |stored| stored.phase = MovePhase::Copying).await?;
        let is_ready = |id: NodeId| {
            self.term.store.view().nodes().get(id).is_some_and(|node| node.status.state == NodeState::Ready)
        };
        self.until(|stored| is_ready(stored.from) && stored.to.is_some_and(is_ready)).await;
        let volume_move = self.write(MovePhase::Copying, |stored| stored.attempt += 1).await?;
        match self.copy(&volume_move).await {
            Ok(()) => self.write(MovePhase::Syncing, |stored| stored.phase = MovePhase::Installing).await.map(drop),
            Err(Failure::Broken(why)) if volume_move.attempt < MAX_ATTEMPTS => {
                self.write(MovePhase::Syncing, |stored| {
                    (stored.phase, stored.error) = (MovePhase::Copying, why.clone())
                })
                .await?;
                sleep(volume_move.attempt * RETRY_DELAY).await;
                Ok(())
            }
            Err(Failure::Broken(why) | Failure::Refused(why)) => {
                self.write(MovePhase::Syncing, |stored| stored.fail(why.clone())).await.map(drop)
            }
        }
    }

    async fn copy(&self, volume_move: &VolumeMove) -> Result<(), Failure> {
        let mut source = self.open(volume_move, Some(volume_move.from), MoveStep::Send).await?;
        let Signal::Offered(offers) = source.signal().await? else { return Err(source.out_of_turn()) };
        let inodes = Vec::from_iter(offers.iter().map(|offer| offer.inode));
        let total_bytes = offers.iter().map(|offer| offer.size.bytes).sum();
        let tasks = Registry::new(&self.term.store.view()).specs(volume_move);
        let mut target = self.open(volume_move, volume_move.to, MoveStep::Receive(offers, tasks)).await?;
        loop {
            let message = target.next().await?;
            let is_last = Signal::decode(&message).is_some();
            source.send(message).await?;
            if is_last {
                break;
            }
        }
        let mut progress = MoveProgress { total_bytes, ..MoveProgress::default() };
        let mut before = u64::MAX;
        while progress.pass < MAX_PASSES {
            let begun = Instant::now();
            let sent = self.pass(&mut source, &mut target, &mut progress, false).await?;
            if begun.elapsed() < SHORT_PASS || sent > before / 3 * 2 || sent < 1 << 20 {
                break;
            }
            before = sent;
        }
        let copied = |stored: &mut VolumeMove| {
            (stored.phase, stored.inodes, stored.error) = (MovePhase::Copied, inodes.clone(), String::new())
        };
        self.write(MovePhase::Copying, copied).await.map_err(|error| Failure::Broken(chain(&error)))?;
        tokio::select! {
            _ = self.until(|stored| stored.phase == MovePhase::Syncing) => {}
            failure = source.silence() => return Err(failure),
            failure = target.silence() => return Err(failure),
        }
        self.pass(&mut source, &mut target, &mut progress, true).await.map(drop)
    }

    /// Returns the bytes that were sent, once the target has them on its disk.
    async fn pass(
        &self,
        source: &mut Link,
        target: &mut Link,
        progress: &mut MoveProgress,
        is_last: bool,
    ) -> Result<u64, Failure> {
        *progress =
            MoveProgress { pass: progress.pass + 1, total_bytes: progress.total_bytes, ..MoveProgress::default() };
        source.send(Signal::Pass { is_last }.encode()).await?;
        let begun = Instant::now();
        let mut told_at = Instant::now();
        let mut sent = 0;
        let patience = if is_last { SILENCE_TIMEOUT } else { Duration::MAX };
        let silent = |_| Failure::Refused(format!("a node has made no progress for {SILENCE_TIMEOUT:?}"));
        loop {
            let message = tokio::select! {
                message = timeout(patience, source.next()) => message.map_err(silent)??,
                failure = target.silence() => return Err(failure),
            };
            match Signal::decode(&message) {
                Some(Signal::Progress(_)) if told_at.elapsed() < PROGRESS_INTERVAL => {}
                Some(Signal::Progress(done)) => {
                    let rate = u128::from(done) * 1000 / begun.elapsed().as_millis().max(1);
                    (progress.done_bytes, progress.bytes_per_second) = (done, rate.try_into().unwrap_or(u64::MAX));
                    let progress = *progress;
                    told_at = Instant::now();
                    // The next report of progress makes up for a failure.
                    let _told = self.write(MovePhase::Syncing, |stored| stored.progress = progress).await;
                }
                signal => {
                    sent += message.len() as u64;
                    timeout(patience, target.send(message)).await.map_err(silent)??;
                    if let Some(Signal::Done) = signal {
                        return timeout(patience, target.done()).await.map_err(silent)?.map(|()| sent);
                    }
                }
            }
        }
    }

    async fn install(&self, volume_move: &VolumeMove) -> Result<(), Error> {
        let end = Instant::now() + INSTALL_TIMEOUT;
        let late = Failure::Refused(format!("the target has not answered within {INSTALL_TIMEOUT:?}"));
        let installed = tokio::time::timeout_at(end, async {
            loop {
                match self.call(volume_move, volume_move.to, MoveStep::Install).await {
                    Err(Failure::Broken(_)) => sleep(RETRY_DELAY / 5).await,
                    installed => return installed,
                }
            }
        });
        let installed = installed.await.unwrap_or(Err(late));
        let change = |stored: &mut VolumeMove| match &installed {
            Ok(()) => stored.phase = MovePhase::Installed,
            Err(Failure::Broken(why) | Failure::Refused(why)) => stored.fail(why.clone()),
        };
        self.write(MovePhase::Installing, change).await.map(drop)
    }

    /// Repeated for as long as a node is away. A node that was removed, or on which a slot has the volume again, is left as it is.
    async fn tidy(&self, volume_move: &VolumeMove) -> Result<(), Error> {
        let is_moved = volume_move.phase == MovePhase::Retiring;
        let steps = if is_moved {
            vec![
                (volume_move.to, MoveStep::Keep),
                (Some(volume_move.from), MoveStep::Retire(volume_move.inodes.clone())),
            ]
        } else {
            vec![(volume_move.to, MoveStep::Discard)]
        };
        for (node, step) in steps {
            let is_due = node.is_some_and(|node| {
                let registry = Registry::new(&self.term.store.view());
                let is_claimed = !registry.slots(&VolumeMove { from: node, ..volume_move.clone() }).is_empty();
                registry.nodes().get(node).is_some() && !(is_claimed && matches!(step, MoveStep::Retire(_)))
            });
            if is_due
                && let Err(Failure::Broken(why) | Failure::Refused(why)) = self.call(volume_move, node, step).await
            {
                // The error of a failed move stays its cause.
                if is_moved && volume_move.error != why {
                    self.write(volume_move.phase, |stored| stored.error.clone_from(&why)).await?;
                }
                sleep(TIDY_DELAY).await;
                return Ok(());
            }
        }
        let end = |stored: &mut VolumeMove| match is_moved {
            true => (stored.phase, stored.error) = (MovePhase::Done, String::new()),
            false => stored.phase = MovePhase::Failed,
        };
        self.write(volume_move.phase, end).await.map(drop)
    }

    async fn call(&self, volume_move: &VolumeMove, node: Option<NodeId>, step: MoveStep) -> Result<(), Failure> {
        self.open(volume_move, node, step).await?.done().await
    }

    async fn open(&self, volume_move: &VolumeMove, node: Option<NodeId>, step: MoveStep) -> Result<Link, Failure> {
        let node = node.and_then(|id| self.term.store.view().nodes().get(id).cloned());
        let node = node.ok_or_else(|| Failure::Refused("a node was removed".to_owned()))?;
        let target = volume_move.to.and_then(|id| Some(self.term.store.view().nodes().get(id)?.name().to_owned()));
        let request = MoveRequest {
            id: volume_move.id,
            attempt: volume_move.attempt,
            volumes: volume_move.volumes.clone(),
            step,
            target,
        };
        Link::open(self.term, &node, &Channel::VolumeMove(request)).await
    }
}
