//! A simulated agent: it joins with a token and keeps a real session, and its tasks reach their desired state at once.
//!
//! A thousand of them share the machine with the managers. So each keeps only the hashes of its items, and an item that all receive is
//! decoded once.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::StreamExt as _;
use mesh_daemon::cluster::rpc::{
    self, AgentMessage, Credentials, Hello, Listener, ManagerMessage, Network, Peers, Socket,
};
use mesh_daemon::cluster::trust;
use mesh_daemon::model::assignment::{Announcement, AssignedTask, Item, ItemKey, Report};
use mesh_daemon::model::clock::Clock;
use mesh_daemon::model::digest;
use mesh_daemon::model::id::TaskId;
use mesh_daemon::model::silence::HEARTBEAT_INTERVAL;
use mesh_daemon::model::state::TaskState;
use mesh_daemon::model::task::{Task, TaskStatus};
use serde_json::value::RawValue;
use tokio::sync::mpsc;

/// The real agent's timeout, and its first and longest pause between rounds.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Agents decode in turn, so that heartbeats and pings pass in between. A real one has a processor of its own for those.
static DECODING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// What all agents have in common.
#[derive(Default)]
pub(super) struct Board {
    /// For each agent, the manager whose assignments it has, and how many tasks it runs.
    pub(super) agents: HashMap<IpAddr, (usize, usize)>,
    /// The sessions that have been opened.
    pub(super) sessions: usize,
    /// The tasks that have been started.
    pub(super) starts: usize,
    decoded: HashMap<Box<str>, (ItemKey, u64)>,
}

pub(super) fn lock(board: &Mutex<Board>) -> MutexGuard<'_, Board> {
    board.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) struct Agent {
    address: IpAddr,
    peers: Peers,
    board: Arc<Mutex<Board>>,
    /// The session to resume, and its version.
    resumed: (String, u64),
    hashes: HashMap<ItemKey, u64>,
    tasks: HashMap<TaskId, Task>,
}

/// A batch whose items are not decoded.
#[derive(serde::Deserialize)]
struct RawBatch<'a> {
    #[serde(borrow)]
    set: Vec<&'a RawValue>,
    gone: Vec<ItemKey>,
    more: bool,
    differing: Option<Vec<usize>>,
}

/// Connects from an agent's own address.
#[derive(Debug)]
struct Source(IpAddr);

#[rpc::async_trait]
impl Network for Source {
    async fn connect(&self, _: Option<IpAddr>, to: &str) -> std::io::Result<(Box<dyn Socket>, IpAddr)> {
        rpc::tcp().connect(Some(self.0), to).await
    }

    async fn listen(&self, address: SocketAddr) -> std::io::Result<Box<dyn Listener>> {
        rpc::tcp().listen(address).await
    }
}

impl Agent {
    pub(super) async fn join(
        address: IpAddr,
        managers: &[String],
        token: &str,
        board: Arc<Mutex<Board>>,
    ) -> Result<Self> {
        let (network, clock): (Arc<dyn Network>, _) = (Arc::new(Source(address)), Clock::new(jiff::Timestamp::now));
        let joined =
            trust::join(&network, managers, token, "active", Some(address), &clock, Duration::from_secs(20)).await?;
        let peers = Peers::with_network(network, Arc::new(Credentials::new(&joined.keys, &joined.roots, clock)?));
        Ok(Self { address, peers, board, resumed: Default::default(), hashes: HashMap::new(), tasks: HashMap::new() })
    }

    /// Tries the managers in turn, for ever.
    pub(super) async fn run(mut self, managers: Vec<String>) {
        let mut pause = BACKOFF.0;
        loop {
            for (at, manager) in managers.iter().enumerate() {
                let begun = tokio::time::Instant::now();
                let _ended = self.session(at, manager).await;
                pause = if begun.elapsed() > BACKOFF.1 { BACKOFF.0 } else { pause };
            }
            tokio::time::sleep(pause).await;
            pause = BACKOFF.1.min(2 * pause);
        }
    }

    fn hello(&self) -> Result<Hello> {
        let mut own =
            Announcement { addr: self.address.to_string(), vteps: vec![self.address], ..Announcement::default() };
        own.description.hostname = format!("agent-{}", self.address);
        let digest =
            digest::sums(digest::buckets(self.hashes.len()), self.hashes.iter().map(|(key, hash)| (*key, *hash)));
        let (description, (session, version)) = (serde_json::to_vec(&own)?.into(), self.resumed.clone());
        Ok(Hello { description, session, version, digest, reads_zstd: true, source: None })
    }

    async fn session(&mut self, at: usize, manager: &str) -> Result<()> {
        let (up, mut sent) = mpsc::channel(64);
        up.send(AgentMessage::Hello(self.hello()?)).await?;
        let sent = futures_util::stream::poll_fn(move |context| sent.poll_recv(context));
        let heartbeats = futures_util::stream::unfold((), |()| async {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            Some((AgentMessage::Heartbeat, ()))
        });
        // Without the sender, the heartbeats must end too.
        let (_sending, ended) = tokio::sync::oneshot::channel::<()>();
        let sent = futures_util::stream::select(sent, heartbeats).take_until(ended);
        let mut down = self.peers.to(manager, None)?.session(sent, REGISTER_TIMEOUT).await?;
        let mut reported = HashMap::new();
        loop {
            let message = down.next().await.context("the session has ended")??;
            if let ManagerMessage::Welcome { session, .. } = message {
                lock(&self.board).sessions += 1;
                self.resumed = (session.clone(), if session == self.resumed.0 { self.resumed.1 } else { 0 });
            } else if let ManagerMessage::Assignments { version, since, body } = message {
                let turn = DECODING.lock().await;
                tokio::task::yield_now().await;
                let has_more = self.apply(serde_json::from_slice(&body)?, since)?;
                drop(turn);
                if has_more {
                    continue;
                }
                self.resumed.1 = version;
                up.send(AgentMessage::Applied(version)).await?;
                let running = self.tasks.values().filter(|task| task.status.state == TaskState::Running).count();
                lock(&self.board).agents.insert(self.address, (at, running));
            }
            let statuses = Vec::from_iter(self.tasks.values().filter_map(|task| {
                let state = task.desired_state.min(TaskState::Shutdown);
                let is_news = task.status.state < state && reported.insert(task.id, state) != Some(state);
                is_news.then(|| {
                    (task.id, TaskStatus { state, timestamp: jiff::Timestamp::now(), ..TaskStatus::default() })
                })
            }));
            if !statuses.is_empty() {
                lock(&self.board).starts += statuses.iter().filter(|(_, it)| it.state == TaskState::Running).count();
                up.send(AgentMessage::Statuses { batch: 1, body: serde_json::to_vec(&Report { statuses })?.into() })
                    .await?;
            }
        }
    }

    /// Returns whether more chunks follow.
    fn apply(&mut self, batch: RawBatch<'_>, since: u64) -> Result<bool> {
        if since == 0 {
            let buckets = digest::buckets(self.hashes.len());
            self.hashes.retain(|key, _| {
                batch.differing.as_ref().is_some_and(|it| it.binary_search(&key.bucket(buckets)).is_err())
            });
        }
        batch.gone.iter().for_each(|key| _ = self.hashes.remove(key));
        self.tasks.retain(|id, _| self.hashes.contains_key(&ItemKey::Task(*id)));
        let mut board = lock(&self.board);
        for json in batch.set.into_iter().map(RawValue::get) {
            if let Some((key, hash)) = board.decoded.get(json) {
                self.hashes.insert(*key, *hash);
                continue;
            }
            let mut item = serde_json::from_str(json)?;
            if let Item::Progress { id, progress, drained } = item {
                let task = self.tasks.get(&id).context("progress of an unknown task")?.with_progress(*progress);
                item = Item::Task(Box::new(AssignedTask { task, drained }));
            }
            let (key, hash) = (item.key(), item.hash());
            self.hashes.insert(key, hash);
            if let Item::Task(mut assigned) = item {
                // A task stops only once it is drained.
                if !assigned.drained {
                    assigned.task.desired_state = assigned.task.desired_state.min(TaskState::Running);
                }
                self.tasks.insert(assigned.task.id, assigned.task);
            } else {
                board.decoded.insert(json.into(), (key, hash));
            }
        }
        Ok(batch.more)
    }
}
