//! A change feed: items indexed by topic and version, and each node's subscriptions.
//!
//! Finding a node's changes never scans old items or other topics. Only `assignments` reads the store.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use mesh_model::assignment::{Item, ItemKey};
use mesh_model::digest;
use mesh_model::id::{NetworkId, NodeId, ServiceId};
use serde_json::value::RawValue;

/// Tombstones kept before compaction. A node that is further behind gets a complete set.
const MAX_TOMBSTONES: usize = 65_536;
/// Fewer tombstones are not worth a compaction.
const MIN_TOMBSTONES: usize = 256;
/// Sorts before every other key.
const FIRST: ItemKey = ItemKey::Network(NetworkId::from_u128(0));

/// The audience of an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Topic {
    /// Every node.
    All,
    /// This node.
    Node(NodeId),
    /// Nodes with a task in this network.
    Network(NetworkId),
    /// Nodes with a task of this service.
    Service(ServiceId),
}

/// An item with its cached encoding.
#[derive(Debug)]
pub(super) struct EncodedItem {
    item: Item,
    /// For a task: the version since which only its progress has changed.
    pub(super) base: u64,
    json: OnceLock<Box<RawValue>>,
    hash: OnceLock<u64>,
}

impl EncodedItem {
    /// The item as JSON, encoded on first use.
    pub(super) fn json(&self) -> &RawValue {
        self.json.get_or_init(|| json(&self.item))
    }
}

/// Encoding plain data cannot fail; the receiver would reject the fallback `null`.
pub(super) fn json(item: &Item) -> Box<RawValue> {
    serde_json::value::to_raw_value(item).unwrap_or_default()
}

impl std::ops::Deref for EncodedItem {
    type Target = Item;

    fn deref(&self) -> &Item {
        &self.item
    }
}

/// The changes to send to a node.
#[derive(Debug, Default)]
pub(super) struct AssignmentChanges {
    pub(super) set: Vec<Arc<EncodedItem>>,
    pub(super) gone: Vec<ItemKey>,
    /// Whether this is a complete set that replaces the node's assignments.
    pub(super) complete: bool,
    /// Whether further changes of this version follow.
    pub(super) more: bool,
    pub(super) version: u64,
    /// See [`mesh_model::assignment::Batch::differing`].
    pub(super) differing: Option<Vec<u16>>,
}

impl AssignmentChanges {
    pub(super) fn len(&self) -> usize {
        self.set.len() + self.gone.len()
    }
}

/// An item with what a digest needs of it, so that a comparison follows no pointer.
#[derive(Debug)]
struct HashedItem {
    key: ItemKey,
    hash: u64,
    encoded: Arc<EncodedItem>,
}

impl HashedItem {
    fn of(encoded: &Arc<EncodedItem>) -> Self {
        let hash = *encoded.hash.get_or_init(|| encoded.item.hash());
        Self { key: encoded.key(), hash, encoded: Arc::clone(encoded) }
    }
}

/// An item or a tombstone.
#[derive(Debug, Default)]
struct FeedEntry {
    item: Option<Arc<EncodedItem>>,
    topics: Vec<Topic>,
    /// Per topic, the version at which the item last changed or left it.
    versions: Vec<(Topic, u64)>,
}

/// A node's subscription to a network or service.
#[derive(Debug, Default)]
struct Subscription {
    /// The node's tasks in the topic. Terminal tasks count until deleted, so that a crash loop does not keep resubscribing.
    tasks: usize,
    /// The version at which the subscription started or ended.
    version: u64,
}

#[derive(Debug, Default)]
struct Subscriber {
    topics: HashMap<Topic, Subscription>,
    /// The newest version of its subscriptions.
    version: u64,
}

/// All items and subscriptions.
#[derive(Debug, Default)]
pub(super) struct Feed {
    /// The version given to new changes.
    pub(super) version: u64,
    /// Nodes behind this version get a complete set.
    oldest: u64,
    entries: BTreeMap<ItemKey, FeedEntry>,
    order: BTreeSet<(Topic, u64, ItemKey)>,
    /// Networks and services by their last change.
    changed: BTreeSet<(u64, Topic)>,
    subscribers: HashMap<NodeId, Subscriber>,
    tombstones: usize,
    /// The items of [`Topic::All`]. A new leader compares them with the digest of each node.
    for_all: OnceLock<Vec<HashedItem>>,
    /// The nodes whose own tasks have changed. The dispatcher empties it.
    pub(super) touched: BTreeSet<NodeId>,
}

impl Feed {
    /// An empty feed. Nodes at an earlier version get a complete set.
    pub(super) fn starting_at(version: u64) -> Self {
        Self { version, oldest: version, ..Self::default() }
    }

    pub(super) fn item(&self, key: ItemKey) -> Option<&Item> {
        self.entries.get(&key)?.item.as_deref().map(|encoded| &encoded.item)
    }

    /// The keys of all items and tombstones.
    pub(super) fn keys(&self) -> impl Iterator<Item = ItemKey> {
        self.entries.keys().copied()
    }

    pub(super) fn topics(&self, key: ItemKey) -> &[Topic] {
        self.entries.get(&key).map_or(&[], |entry| &entry.topics)
    }

    pub(super) fn remove(&mut self, key: ItemKey) {
        self.put(key, &[], None);
    }

    /// Sets an item, or removes it. A task subscribes its node to its networks and its service.
    pub(super) fn put(&mut self, key: ItemKey, topics: &[Topic], item: Option<Item>) {
        let topics = if item.is_some() { topics } else { &[] };
        if self.item(key) == item.as_ref() && self.topics(key) == topics {
            return;
        }
        let mut entry = self.entries.remove(&key).unwrap_or_default();
        let before = entry.item.take();
        // Add before subtracting, so that a continuing subscription never drops to zero.
        item.iter().for_each(|item| self.subscribe(item, 1));
        before.iter().for_each(|encoded| self.subscribe(encoded, -1));
        for topic in entry.topics.iter().chain(topics).copied().collect::<BTreeSet<_>>() {
            self.touch(topic);
            if let Some(at) = entry.versions.iter().position(|(of, _)| *of == topic) {
                self.order.remove(&(topic, entry.versions.swap_remove(at).1, key));
            }
            entry.versions.push((topic, self.version));
            self.order.insert((topic, self.version, key));
        }
        self.tombstones += usize::from(entry.topics.iter().any(|topic| !topics.contains(topic)));
        entry.topics = topics.to_vec();
        entry.item = item.map(|item| {
            let base =
                before.filter(|before| only_progressed(before, &item)).map_or(self.version, |encoded| encoded.base);
            Arc::new(EncodedItem { item, base, json: OnceLock::new(), hash: OnceLock::new() })
        });
        self.entries.insert(key, entry);
        if self.tombstones > MAX_TOMBSTONES {
            self.forget_tombstones();
        }
    }

    /// Notes that a topic changes. Call it before the change.
    fn touch(&mut self, topic: Topic) {
        match topic {
            Topic::All => drop(self.for_all.take()),
            Topic::Node(node) => drop(self.touched.insert(node)),
            Topic::Network(_) | Topic::Service(_) => {
                let last = self.after(topic, 0).next_back().map_or(0, |(version, _)| version);
                self.changed.remove(&(last, topic));
                self.changed.insert((self.version, topic));
            }
        }
    }

    fn subscribe(&mut self, item: &Item, tasks: isize) {
        let Item::Task(assigned) = item else { return };
        let Some(node) = assigned.task.node_id else { return };
        let subscriber = self.subscribers.entry(node).or_default();
        let networks = assigned.task.networks.iter().map(|attachment| Topic::Network(attachment.network_id));
        for topic in networks.chain(assigned.task.service_id.map(Topic::Service)) {
            let subscription = subscriber.topics.entry(topic).or_default();
            let before = subscription.tasks;
            subscription.tasks = before.saturating_add_signed(tasks);
            if before == 0 || subscription.tasks == 0 {
                (subscription.version, subscriber.version) = (self.version, self.version);
            }
        }
    }

    /// Compacts a feed that is half tombstones, if no node needs them: `applied` is the version that all have.
    pub(super) fn compact(&mut self, applied: u64) {
        if applied >= self.version && self.tombstones >= MIN_TOMBSTONES.max(self.entries.len() / 2) {
            self.forget_tombstones();
        }
    }

    fn forget_tombstones(&mut self) {
        self.entries.retain(|key, entry| {
            for (topic, version) in entry.versions.extract_if(.., |(topic, _)| !entry.topics.contains(topic)) {
                self.order.remove(&(topic, version, *key));
            }
            entry.item.is_some()
        });
        self.subscribers.retain(|_, subscriber| {
            subscriber.topics.retain(|_, subscription| subscription.tasks > 0);
            !subscriber.topics.is_empty()
        });
        self.changed.clear();
        (self.tombstones, self.oldest) = (0, self.version);
    }

    /// A topic's changes after a version, oldest first.
    fn after(&self, topic: Topic, since: u64) -> impl DoubleEndedIterator<Item = (u64, ItemKey)> {
        let range = (topic, since.saturating_add(1), FIRST)..(topic, u64::MAX, FIRST);
        self.order.range(range).map(|(_, version, key)| (*version, *key))
    }

    /// Whether a node at this version needs a complete set.
    fn is_too_old(&self, since: u64) -> bool {
        since == 0 || since < self.oldest
    }

    /// Whether tasks of the node have changed after version `since`, and each of them only in its progress.
    pub(super) fn has_only_progress(&self, node: NodeId, since: u64) -> bool {
        let changed = self.after(Topic::Node(node), since).filter_map(|(_, key)| self.entries.get(&key)?.item.as_ref());
        changed.map(|task| task.base).max().is_some_and(|base| base <= since)
    }

    /// The changes of [`Topic::All`] after version `since`. None unless they are the same for all nodes: an item that has moved to other
    /// topics is gone only for some.
    pub(super) fn changes_for_all(&self, since: u64) -> Option<AssignmentChanges> {
        if self.is_too_old(since) {
            return None;
        }
        let mut changes = AssignmentChanges { more: true, version: self.version, ..AssignmentChanges::default() };
        for (_, key) in self.after(Topic::All, since) {
            let entry = self.entries.get(&key)?;
            match &entry.item {
                Some(item) if entry.topics.contains(&Topic::All) => changes.set.push(Arc::clone(item)),
                Some(_) => return None,
                None => changes.gone.push(key),
            }
        }
        Some(changes)
    }

    /// The changes for a node that follow those [for all](Self::changes_for_all).
    pub(super) fn remaining_changes(&self, node: NodeId, since: u64) -> AssignmentChanges {
        self.changes_in(&[Topic::Node(node)], node, since)
    }

    /// The changes for a node after version `since`; everything if it is 0.
    pub(super) fn changes_since(&self, node: NodeId, since: u64) -> AssignmentChanges {
        self.changes_in(&[Topic::All, Topic::Node(node)], node, since)
    }

    /// As [`Self::changes_since`], but a complete set lacks what the node has by its digest.
    pub(super) fn first_changes(&self, node: NodeId, since: u64, theirs: &[u64]) -> AssignmentChanges {
        let buckets = theirs.len();
        if !self.is_too_old(since) || !(1..=digest::MAX_BUCKETS).contains(&buckets) {
            return self.changes_since(node, since);
        }
        let is_for_all = |key| self.topics(key).contains(&Topic::All);
        let for_all = self.for_all.get_or_init(|| {
            let keys = self.after(Topic::All, 0).map(|(_, key)| key).filter(|key| is_for_all(*key));
            keys.filter_map(|key| self.entries.get(&key)?.item.as_ref()).map(HashedItem::of).collect()
        });
        let mut changes = self.remaining_changes(node, since);
        let others = Vec::from_iter(changes.set.iter().filter(|item| !is_for_all(item.key())).map(HashedItem::of));
        let items = || for_all.iter().chain(&others);
        let ours = digest::sums(buckets, items().map(|item| (item.key, item.hash)));
        let differs = |bucket: usize| ours.get(bucket) != theirs.get(bucket);
        let lacking = items().filter(|item| differs(item.key.bucket(buckets)));
        changes.set = lacking.map(|item| Arc::clone(&item.encoded)).collect();
        changes.differing = Some((0..buckets as u16).filter(|bucket| differs(usize::from(*bucket))).collect());
        changes
    }

    /// The changes in these topics, and in those that the node has subscribed to.
    fn changes_in(&self, topics: &[Topic], node: NodeId, since: u64) -> AssignmentChanges {
        let complete = self.is_too_old(since);
        let since = if complete { 0 } else { since };
        let (subscriber, always) = (self.subscribers.get(&node), [Topic::All, Topic::Node(node)]);
        let follows = |topic: &Topic| {
            always.contains(topic) || subscriber.and_then(|it| it.topics.get(topic)).is_some_and(|it| it.tasks > 0)
        };
        let changed = self.changed.range((since.saturating_add(1), Topic::All)..).map(|(_, topic)| *topic);
        let changed = topics.iter().copied().chain(changed.filter(follows));
        let mut keys: BTreeSet<_> = changed.flat_map(|topic| self.after(topic, since)).map(|(_, key)| key).collect();
        // When a subscription starts or ends, all items of the topic change for the node.
        let subscriptions = subscriber.filter(|it| it.version > since).into_iter().flat_map(|it| &it.topics);
        for (topic, _) in subscriptions.filter(|(_, subscription)| subscription.version > since) {
            let counts = |(version, key): &(u64, ItemKey)| *version > since || self.topics(*key).contains(topic);
            keys.extend(self.after(*topic, 0).filter(counts).map(|(_, key)| key));
        }
        let mut changes = AssignmentChanges { complete, version: self.version, ..AssignmentChanges::default() };
        for key in keys {
            let entry = self.entries.get(&key).filter(|entry| entry.topics.iter().any(follows));
            match entry.and_then(|entry| entry.item.as_ref()) {
                Some(item) => changes.set.push(Arc::clone(item)),
                None if complete => {}
                None => changes.gone.push(key),
            }
        }
        changes
    }
}

fn only_progressed(before: &Item, after: &Item) -> bool {
    matches!((before, after), (Item::Task(before), Item::Task(after)) if after.task.is_progress_of(&before.task))
}
