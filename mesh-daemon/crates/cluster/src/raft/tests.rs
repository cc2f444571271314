use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use mesh_model::format::{FORMAT, OLDEST_PEER, UPGRADE_STEP};
use mesh_model::id::ServiceId;
use mesh_model::meta::Annotations;
use mesh_model::payload::Payload;
use mesh_model::service::{Service, ServiceSpec};
use mesh_store::{AnyObject, Change, Pending, Proposal, Replica};
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, StorageError};

use super::encoding::Encode;
use super::log::Log;
use super::messages::{Envelope, Message, Reply, Request, SnapshotChunk};
use super::older_managers::needs_guard;
use super::state_machine::StateMachine;
use super::types::{Command, Entry, LogId, SnapshotMeta, Types, Vote};
use super::*;
use crate::ca::{Cipher, DataKey};

fn cipher(key: u8) -> Arc<Cipher> {
    Arc::new(Cipher::new(vec![DataKey::from_bytes([key; 32])]).unwrap())
}

struct Builder;

impl StoreBuilder<Types, Log, StateMachine, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, Log, StateMachine), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let disk = Storage::open(&dir.path().join("raft.redb"), cipher(1)).unwrap();
        let machine = StateMachine::open(disk.clone(), Replica::default()).unwrap();
        Ok((dir, Log::new(disk), machine))
    }
}

#[tokio::test]
async fn the_log_does_what_openraft_asks_of_one() {
    Suite::test_all(Builder).await.unwrap();
}

fn entry(index: u64) -> Entry {
    let spec = ServiceSpec { annotations: Annotations::named(format!("s{index}")), ..ServiceSpec::default() };
    let service = Service::new(ServiceId::from_u128(index.into()), spec);
    let change = Change::Put { object: AnyObject::Service(Arc::new(service)), seen: None };
    let proposal = Proposal { changes: vec![change], at: Timestamp::UNIX_EPOCH, fence: None };
    let leader = openraft::alias::LeaderIdOf::<Types>::new(1, 1).to_committed();
    Entry { log_id: LogId::new(leader, index), payload: EntryPayload::Normal(Command(proposal)) }
}

/// Writes entries, each with a sync of its own, as a manager does.
async fn written(path: &Path, entries: u64) {
    let disk = Storage::open(path, cipher(1)).unwrap();
    let mut log = Log::new(disk);
    for index in 1..=entries {
        log.append([entry(index)], IOFlushed::noop()).await.unwrap();
    }
}

fn read(path: &Path) -> Result<Vec<u64>, super::storage::StorageError> {
    let disk = Storage::open(path, cipher(1))?;
    let entries: Vec<Entry> = disk.file().entries(0, u64::MAX, usize::MAX)?;
    Ok(entries.iter().map(|entry| entry.log_id.index).collect())
}

#[tokio::test]
async fn what_was_written_is_read_again_and_only_with_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    written(&path, 20).await;
    assert_eq!(read(&path).unwrap(), (1..=20).collect::<Vec<u64>>());
    let other = Storage::open(&path, cipher(2)).map(drop).unwrap_err();
    assert!(other.to_string().contains("or the key is wrong"), "{other}");
    let bytes = std::fs::read(&path).unwrap();
    assert!(!bytes.windows(11).any(|window| window == b"annotations"), "objects lie on disk in clear");
}

#[tokio::test]
async fn a_file_that_another_process_has_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    let _first = Storage::open(&path, cipher(1)).unwrap();
    let second = Storage::open(&path, cipher(1)).map(drop).unwrap_err();
    assert_eq!(second.to_string(), format!("{} is in use by another meshd", path.display()));
}

/// One way to damage a file.
#[derive(Debug, Clone, Copy)]
enum Damage {
    Cut(usize),
    Flip(usize),
    Zero(usize),
}

fn damage(bytes: &[u8], how: Damage) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    match how {
        Damage::Cut(length) => bytes.truncate(length),
        Damage::Flip(at) => bytes[at] ^= 0x10,
        Damage::Zero(at) => {
            let end = (at + 512).min(bytes.len());
            bytes[at..end].fill(0);
        }
    }
    bytes
}

/// Opens damaged copies of a file that was closed. What is read must be all that was written, or the error
/// must name the file; and the file must not be changed into another that looks whole.
#[tokio::test]
async fn a_damaged_file_is_named_and_never_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    written(&path, 30).await;
    let whole = std::fs::read(&path).unwrap();
    let all: Vec<u64> = (1..=30).collect();
    let step = whole.len() / 97;
    let offsets = (0..whole.len()).step_by(step);
    let damages = offsets.flat_map(|at| [Damage::Cut(at), Damage::Flip(at), Damage::Zero(at)]);
    let header = (0..512).step_by(16).flat_map(|at| [Damage::Flip(at)]);
    let (mut named, mut harmless) = (0, 0);
    for how in damages.chain(header) {
        std::fs::write(&path, damage(&whole, how)).unwrap();
        // An empty file is what a first start finds: a manager that had one is known by its other files.
        if matches!(how, Damage::Cut(0)) {
            continue;
        }
        match std::panic::catch_unwind(|| read(&path)) {
            Ok(Ok(entries)) if entries == all => harmless += 1,
            Ok(Ok(entries)) => panic!("{how:?} of {} lost entries silently: {} are left", whole.len(), entries.len()),
            Ok(Err(error)) => {
                assert!(error.to_string().contains(&path.display().to_string()), "{how:?}: {error}");
                named += 1;
            }
            Err(_) => panic!("{how:?}: the daemon would have died"),
        }
    }
    assert!(named > 50, "{named} damages were found, {harmless} did no harm");
}

#[tokio::test]
async fn a_full_disk_is_reported_in_plain_words() {
    let dir = tempfile::tempdir().unwrap();
    let small = FullDisk::of(2 * 1024 * 1024);
    let name = dir.path().join("raft.redb");
    let disk = Storage::simulated(small, &name, cipher(1), Arc::new(Threads)).unwrap();
    let mut log = Log::new(disk.clone());
    let mut index = 0;
    let error = loop {
        index += 1;
        if let Err(error) = log.append([entry(index)], IOFlushed::noop()).await {
            break error;
        }
        assert!(index < 100_000, "the disk never filled");
    };
    let plain = format!("write {}: No space left on device", name.display());
    assert_eq!(error.to_string(), plain);
    assert_eq!(disk.failure(), Some(plain));
}

/// A disk of this many bytes. A copy is the same disk.
#[derive(Clone, Debug)]
struct FullDisk {
    room: Arc<AtomicU64>,
    inner: Arc<redb::backends::InMemoryBackend>,
}

impl FullDisk {
    fn of(room: u64) -> Self {
        Self { room: Arc::new(room.into()), inner: Arc::new(redb::backends::InMemoryBackend::new()) }
    }
}

impl redb::StorageBackend for FullDisk {
    fn len(&self) -> Result<u64, std::io::Error> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), std::io::Error> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), std::io::Error> {
        if len > self.room.load(Ordering::Relaxed) {
            return Err(std::io::Error::from(ErrorKind::StorageFull));
        }
        self.inner.set_len(len)
    }

    fn sync_data(&self) -> Result<(), std::io::Error> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), std::io::Error> {
        self.inner.write(offset, data)
    }
}

/// On a full disk a file opens, and an empty change is taken: neither shows that there is room.
#[tokio::test]
async fn there_is_room_again_when_something_was_written_and_nobody_waits_for_it_at_the_end() {
    let small = FullDisk::of(2 * 1024 * 1024);
    let open = |disk: &FullDisk| redb::Database::builder().create_with_backend(disk.clone());
    let (first, later) = (small.clone(), small.clone());
    let name = PathBuf::from("raft.redb");
    let again: storage::Reopen = Box::new(move || open(&later));
    let disk = Storage::with(|| open(&first), Some(again), &name, cipher(1), Arc::new(Threads)).unwrap();
    let (mut log, mut failure) = (Log::new(disk.clone()), disk.watch_failure());
    let mut writing = tokio::task::JoinSet::new();
    writing.spawn(async move {
        for index in 1.. {
            if log.append([entry(index)], IOFlushed::noop()).await.is_err() {
                return index;
            }
        }
        0
    });
    let full = |failure: &Option<storage::Failure>| matches!(failure, Some(storage::Failure::Full(_)));
    failure.wait_for(full).await.unwrap();
    // The write is retried twice a second.
    let changed = tokio::time::timeout(std::time::Duration::from_millis(1200), failure.changed()).await;
    assert!(changed.is_err(), "it is said that there is room: {:?}", disk.failure());
    small.room.store(u64::MAX, Ordering::Relaxed);
    failure.wait_for(Option::is_none).await.unwrap();
    small.room.store(0, Ordering::Relaxed);
    failure.wait_for(full).await.unwrap();
    disk.end();
    let ended = tokio::time::timeout(std::time::Duration::from_secs(2), writing.join_next()).await;
    assert!(ended.expect("it waits for room for ever").unwrap().unwrap() > 1);
}

/// Only one concurrent writer gets the disk-full error; the others get a less specific one.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn whoever_writes_beside_others_waits_for_room_too() {
    let small = FullDisk::of(2 * 1024 * 1024);
    let open = |disk: &FullDisk| redb::Database::builder().create_with_backend(disk.clone());
    let (first, later) = (small.clone(), small.clone());
    let again: storage::Reopen = Box::new(move || open(&later));
    let name = PathBuf::from("raft.redb");
    let disk = Storage::with(|| open(&first), Some(again), &name, cipher(1), Arc::new(Threads)).unwrap();
    let mut writing = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let disk = disk.clone();
        writing.spawn(async move { disk.run(|file| file.write(|pages| pages.put_snapshot(&[0; 3 << 20]))).await });
    }
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert!(writing.try_join_next().is_none(), "{:?}", disk.failure());
    small.room.store(u64::MAX, Ordering::Relaxed);
    while let Some(written) = writing.join_next().await {
        written.unwrap().unwrap();
    }
    assert_eq!(disk.failure(), None);
}

#[tokio::test]
async fn a_cluster_is_recovered_with_all_that_one_manager_had() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    written(&path, 12).await;
    let disk = Storage::open(&path, cipher(1)).unwrap();
    RecoveredState::of_log(&disk).unwrap().begin(&disk, 5, RaftMember::default(), 99).unwrap();
    let replica = Replica::default();
    let mut machine = StateMachine::open(disk.clone(), replica.clone()).unwrap();
    assert_eq!(replica.view().services().len(), 12);
    let (last, members) = openraft::storage::RaftStateMachine::applied_state(&mut machine).await.unwrap();
    assert_eq!((last.unwrap().index, members.voter_ids().collect::<BTreeSet<_>>()), (13, BTreeSet::from([5])));
    assert_eq!(epoch::Epoch::open(disk).unwrap().get(), 99);
}

#[tokio::test]
async fn a_backup_is_restored_only_to_an_empty_destination() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| -> PathBuf { dir.path().join(name) };
    written(&place("old"), 3).await;
    let mut bytes = Vec::new();
    let replica = Replica::default();
    backup(&replica.view(), &mut bytes).unwrap();
    let old = Storage::open(&place("old"), cipher(1)).unwrap();
    let begin =
        |disk: &Storage| RecoveredState::of_backup(&bytes[..]).unwrap().begin(disk, 1, RaftMember::default(), 7);
    assert!(matches!(begin(&old), Err(RecoveryError::NotEmpty)));
    let new = Storage::open(&place("new"), cipher(2)).unwrap();
    begin(&new).unwrap();
    let none = Storage::open(&place("none"), cipher(2)).unwrap();
    assert!(matches!(RecoveredState::of_log(&none), Err(RecoveryError::Empty)));
}

/// The encoding is stored on disk and exchanged between managers of different versions, so it must not change.
#[test]
fn stored_and_sent_log_entries_are_encoded_as_in_format_1() {
    fn spelled<T: Encode>(text: &str) {
        let read = T::from_encoded(serde_json::from_str(text).unwrap()).unwrap();
        assert_eq!(serde_json::to_string(&read.to_encoded()).unwrap(), text);
    }
    fn assert_encoding<T: serde::Serialize + serde::de::DeserializeOwned>(text: &str) {
        let read: T = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), text);
    }
    const VOTE: &str = r#"{"leader_id":{"term":2,"voted_for":1},"committed":true}"#;
    const LOG_ID: &str = r#"{"leader_id":2,"index":7}"#;
    const MEMBERS: &str = r#"{"configs":[[1],[1,2]],"nodes":{"1":{"node_id":"0000000000000000000000001","addr":"192.0.2.1:2377"},"2":{"node_id":"0000000000000000000000002","addr":"192.0.2.2:2377"}}}"#;
    let entry = |payload: &str| format!(r#"{{"log_id":{LOG_ID},"payload":{payload}}}"#);
    let changes = r#"{"Normal":{"changes":[],"at":"1970-01-01T00:00:00Z","fence":2}}"#;
    spelled::<Vote>(VOTE);
    for payload in [r#""Blank""#, changes, &format!(r#"{{"Membership":{MEMBERS}}}"#)] {
        spelled::<Entry>(&entry(payload));
    }
    spelled::<SnapshotMeta>(&format!(
        r#"{{"last_log_id":{LOG_ID},"last_membership":{{"log_id":{LOG_ID},"membership":{MEMBERS}}}}}"#
    ));
    let question = |request: &str| format!(r#"{{"epoch":1,"from":1,"request":{request}}}"#);
    let blank = entry(r#""Blank""#);
    for request in [
        format!(r#"{{"append":{{"vote":{VOTE},"prev_log_id":{LOG_ID},"entries":[{blank}],"leader_commit":null}}}}"#),
        format!(r#"{{"vote":{{"vote":{VOTE},"last_log_id":{LOG_ID},"leadership_transfer":false}}}}"#),
        format!(r#"{{"transfer":{{"from_leader":{VOTE},"to_node_id":2,"last_log_id":{LOG_ID}}}}}"#),
    ] {
        assert_encoding::<Envelope>(&question(&request));
    }
    for reply in [
        r#"{"append":"Success"}"#.to_owned(),
        r#"{"append":"Conflict"}"#.to_owned(),
        format!(r#"{{"append":{{"PartialSuccess":{LOG_ID}}}}}"#),
        format!(r#"{{"append":{{"HigherVote":{VOTE}}}}}"#),
        format!(r#"{{"vote":{{"vote":{VOTE},"vote_granted":true,"last_log_id":{LOG_ID}}}}}"#),
        format!(r#"{{"snapshot":{{"vote":{VOTE}}}}}"#),
        r#"{"transferred":{"Ok":null}}"#.to_owned(),
        format!(r#"{{"transferred":{{"Err":{{"VoteChanged":{{"expected":{VOTE},"actual":{VOTE}}}}}}}}}"#),
        format!(r#"{{"transferred":{{"Err":{{"LogNotFlushed":{{"expected":{LOG_ID},"actual":null}}}}}}}}"#),
        r#"{"proposed":{"Applied":7}}"#.to_owned(),
    ] {
        assert_encoding::<Reply>(&reply);
    }
}

/// A disk with 50 ms latency, on a manager that reaches no peer.
struct SlowDisk;

impl Executor for SlowDisk {
    fn run(&self, job: Box<dyn FnOnce() + Send>) -> Pending<'_, ()> {
        Box::pin(async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            job();
        })
    }
}

impl Transport for SlowDisk {
    fn call(&self, _: RaftId, _: &RaftMember, _: Bytes) -> Pending<'_, Result<Bytes, TransportError>> {
        Box::pin(std::future::pending())
    }
}

/// Without the guard in `server`, openraft panics at each row: the first is its issue 2116.
#[tokio::test(start_paused = true)]
async fn a_slow_follower_takes_a_snapshot_before_it_has_applied_its_log() {
    let append = |term, after: Option<u64>, entries: std::ops::Range<u64>| {
        let (vote, prev_log_id) = (Vote::new_committed(term, 1), after.map(|index| entry(index).log_id));
        let entries = entries.map(entry).collect();
        Request::Append(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None })
    };
    let snapshot = |term, index| {
        let meta = SnapshotMeta { last_log_id: Some(entry(index).log_id), ..SnapshotMeta::default() };
        let mut bytes = Payload::default();
        Replica::save(&Replica::default().view(), &mut bytes.0).unwrap();
        Request::Snapshot(SnapshotChunk { vote: Vote::new_committed(term, 1), meta, offset: 0, bytes, last: true })
    };
    // While one snapshot is written come entries, the probes of the next leader, and a snapshot that purges those entries.
    let probe = |index| append(2, Some(index), 0..0);
    let purged = vec![snapshot(1, 20), append(1, Some(20), 21..26), probe(22), probe(25), snapshot(2, 40)];
    for (requests, applied) in [(purged, 40), (vec![snapshot(1, 4)], 4)] {
        let backend = redb::backends::InMemoryBackend::new();
        let disk = Storage::simulated(backend, Path::new("raft.redb"), cipher(1), Arc::new(SlowDisk)).unwrap();
        let follower = Raft::start(2, disk, Arc::new(SlowDisk), Timing::default()).await.unwrap();
        let ask = async |(after_ms, request)| {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            let envelope = Envelope { epoch: 1, from: 1, request, checkpoint: None, format: Some(FORMAT) };
            follower.handle(&serde_json::to_vec(&envelope).unwrap()).await
        };
        ask((0, append(1, None, 0..10))).await;
        futures_util::future::join_all((0..).step_by(5).zip(requests).map(&ask)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!((follower.status().applied, follower.status().stopped), (applied, None));
    }
}

/// The fields that a manager of 0.4 adds to its requests once its swarm has format 8.
const CHECKPOINT: &str = r#","checkpoint":{"index":1,"lineage":{"origin":1,"hash":1}}"#;

/// A heartbeat, with these further fields in its envelope.
fn heartbeat(fields: &str) -> String {
    let vote = r#"{"leader_id":{"term":2,"voted_for":1},"committed":true}"#;
    let append = format!(r#"{{"append":{{"vote":{vote},"prev_log_id":null,"entries":[],"leader_commit":null}}}}"#);
    format!(r#"{{"epoch":1,"from":1,"request":{append}{fields}}}"#)
}

#[tokio::test(start_paused = true)]
async fn a_manager_follows_no_leader_that_is_older_than_the_previous_release() {
    let named = |format: u32| heartbeat(&format!(r#","format":{format}"#));
    for (what, request, is_followed) in [
        ("0.3, or 0.4 before its format has risen", heartbeat(""), false),
        ("0.4", heartbeat(CHECKPOINT), true),
        ("a format below the oldest", named(OLDEST_PEER - 1), false),
        ("this version", named(FORMAT), true),
        ("this version, guarded", format!(r#"{{"guarded":{}}}"#, named(FORMAT)), true),
    ] {
        let backend = redb::backends::InMemoryBackend::new();
        let disk = Storage::simulated(backend, Path::new("raft.redb"), cipher(1), Arc::new(SlowDisk)).unwrap();
        let follower = Raft::start(2, disk, Arc::new(SlowDisk), Timing::default()).await.unwrap();
        let reply = String::from_utf8(follower.handle(request.as_bytes()).await.into()).unwrap();
        let read = mesh_store::Proposer::barrier(&follower).await.unwrap_err();
        assert_eq!(follower.status().term == 2, is_followed, "{what}: {reply}");
        assert_eq!(reply.contains(UPGRADE_STEP), !is_followed, "{what}: {reply}");
        assert_eq!(read == mesh_store::ProposeError::OlderManager, !is_followed, "{what}: {read}");
    }
}

#[tokio::test]
async fn a_manager_that_may_be_older_gets_requests_that_it_cannot_decode() {
    use mesh_model::node::{Node, NodeDescription, Role};
    let receiver = RaftMember { node_id: mesh_model::id::NodeId::from_u128(1), addr: ([192, 0, 2, 1], 2377).into() };
    for (fields, format, is_guarded) in
        [("", OLDEST_PEER, true), (CHECKPOINT, OLDEST_PEER - 1, true), (CHECKPOINT, OLDEST_PEER, false)]
    {
        let store = mesh_store::Store::local(mesh_model::clock::Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        let description = Some(NodeDescription { format, ..NodeDescription::default() });
        let node = Node { description, ..Node::new(receiver.node_id, Role::Manager) };
        store.update(|tx| tx.create(node.clone())).await.unwrap();
        let envelope = Message::decode(heartbeat(fields).as_bytes()).unwrap();
        assert_eq!(needs_guard(&envelope, &receiver, &store.view()), is_guarded, "{fields} {format}");
        // Older versions decode a plain envelope.
        let guarded = serde_json::to_vec(&Message::Guarded { guarded: &envelope }).unwrap();
        assert!(serde_json::from_slice::<Envelope>(&guarded).is_err() && Message::decode(&guarded).is_ok());
    }
}
