//! `/events`: recent and live events as JSON lines.
//!
//! [`follow`] converts store transactions and runtime events, and keeps a bounded history. A stream replays the history,
//! then continues live. With a Docker Engine, container and image events are merged in from the engine.

mod links;
mod oom;

use std::collections::VecDeque;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Extension, State};
use axum::http::{HeaderValue, Uri, header};
use axum::response::Response;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use jiff::Timestamp;
use mesh_runtime::{ContainerAction, RuntimeEvent};
use mesh_store::{Store, Watch, WatchEvent};
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;

use crate::convert::event as describe;
use crate::http::error::Error;
use crate::http::filters::Filters;
use crate::http::query::Params;
use crate::http::version::{EVENTS_ARE_JSON_LINES, Version};
use crate::local::engine;
use crate::{ApiContext, types};

/// Number of past events kept.
const MAX_HISTORY: usize = 1024;

/// How far a stream may lag behind before it loses events.
const EVENT_QUEUE: usize = 1024;

const FILTERS: &[&str] = &[
    "config",
    "container",
    "daemon",
    "event",
    "id",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];

/// The replica that is watched, and its watch until [`follow`] takes it.
type Watched = (u64, Option<Watch>);

/// The event history and its subscribers.
#[derive(Clone)]
pub(crate) struct Journal {
    history: Arc<Mutex<VecDeque<Arc<types::Event>>>>,
    live: broadcast::Sender<Arc<types::Event>>,
    watched: Arc<Mutex<Option<Watched>>>,
    pub(crate) oom: Arc<oom::OomKills>,
}

impl Default for Journal {
    fn default() -> Self {
        Self {
            history: Arc::default(),
            watched: Arc::default(),
            live: broadcast::Sender::new(EVENT_QUEUE),
            oom: Arc::default(),
        }
    }
}

impl Journal {
    pub(crate) fn add(&self, event: types::Event) {
        let event = Arc::new(event);
        // Send under the lock, so that a subscriber gets each event exactly once: from the history or live.
        let mut history = self.history.lock();
        if history.len() == MAX_HISTORY {
            history.pop_front();
        }
        history.push_back(Arc::clone(&event));
        // Fails only if there is no subscriber.
        let _ = self.live.send(event);
    }

    /// Records the store's transactions from now on. A request calls it before it writes, since [`follow`] may not have run yet.
    pub(crate) fn watch(&self, store: &Store) {
        let mut watched = self.watched.lock();
        if watched.as_ref().is_none_or(|(replica, _)| *replica != store.replica_id()) {
            *watched = Some((store.replica_id(), Some(store.watch().1)));
        }
    }

    fn take_watch(&self, store: &Store) -> Watch {
        self.watch(store);
        let mut watched = self.watched.lock();
        let begun = watched.as_mut().filter(|(replica, _)| *replica == store.replica_id());
        begun.and_then(|(_, watch)| watch.take()).unwrap_or_else(|| store.watch().1)
    }

    fn subscribe(&self) -> (Vec<Arc<types::Event>>, broadcast::Receiver<Arc<types::Event>>) {
        let history = self.history.lock();
        (history.iter().cloned().collect(), self.live.subscribe())
    }
}

/// Records the events of the runtime and, whenever this node has one, of the store.
pub(crate) async fn follow(api: &ApiContext) {
    tokio::join!(follow_store(api), follow_containers(api));
}

async fn follow_containers(api: &ApiContext) {
    let mut events = api.containers.runtime_events();
    let mut polls = tokio::time::interval(oom::POLL_INTERVAL);
    polls.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let event = tokio::select! {
            event = events.recv() => event,
            _ = polls.tick() => {
                oom::poll(api).await;
                continue;
            }
        };
        if let Ok(RuntimeEvent::Container(container, ContainerAction::Died(_))) = &event {
            oom::ended(api, container);
        }
        match event {
            // The engine reports its own container events.
            Ok(_) if api.containers.engine().is_some() => {}
            Ok(event) => {
                links::record(api, &event);
                api.events.add(describe::runtime_event(event, api.node.now()));
            }
            Err(broadcast::error::RecvError::Lagged(lost)) => {
                tracing::debug!(lost, "event journal lagged and lost container events")
            }
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}

async fn follow_store(api: &ApiContext) {
    let mut stores = api.node.stores();
    loop {
        let store = stores.borrow_and_update().clone();
        let Some(store) = store else {
            if stores.changed().await.is_err() {
                return;
            }
            continue;
        };
        let mut watch = api.events.take_watch(&store);
        drop(store);
        loop {
            tokio::select! {
                watch_event = watch.next() => match watch_event {
                    Some(WatchEvent::Transaction(transaction)) => {
                        let now = api.node.now();
                        let described = transaction.events.iter().filter_map(|event| describe::event(event, now));
                        described.for_each(|event| api.events.add(event));
                    }
                    // Missed transactions cannot be reconstructed as events.
                    Some(WatchEvent::Resync) => {}
                    None => break,
                },
                changed = stores.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return,
                },
            }
        }
    }
}

pub(crate) async fn stream(
    State(api): State<Arc<ApiContext>>,
    Extension(version): Extension<Version>,
    uri: Uri,
    params: Params,
) -> Result<Response, Error> {
    let filters = params.filters(FILTERS)?;
    let now = api.node.now();
    let time = |name: &str| params.get(name).map(|text| crate::http::time::instant(text, now)).transpose();
    let (since, until) = (time("since")?, time("until")?);
    if let (Some(since), Some(until)) = (since, until)
        && since > until
    {
        return Err(Error::bad("`since` time cannot be after `until` time"));
    }
    let engines = engine::events(&api, version, uri.query()).await;
    let ours = local_events(&api.events, version, filters, since, until, now);
    let lines: BoxStream<'static, Result<Bytes, std::io::Error>> = match engines {
        Some(engines) => stream::select(ours, engines).boxed(),
        None => ours,
    };
    let mut response = Response::new(Body::from_stream(lines));
    let media_type = if version >= EVENTS_ARE_JSON_LINES { "application/x-ndjson" } else { "application/json" };
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    Ok(response)
}

fn local_events(
    journal: &Journal,
    version: Version,
    filters: Filters,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    now: Timestamp,
) -> BoxStream<'static, Result<Bytes, std::io::Error>> {
    let (past, live) = journal.subscribe();
    let at = |event: &types::Event| Timestamp::from_nanosecond(event.time_nano.into()).unwrap_or(Timestamp::MAX);
    let period = since.unwrap_or(Timestamp::MIN)..=until.unwrap_or(Timestamp::MAX);
    let past: Vec<_> =
        past.into_iter().filter(|event| since.or(until).is_some() && period.contains(&at(event))).collect();
    // A lagging stream skips the lost events and continues.
    let live = BroadcastStream::new(live).filter_map(|event| async { event.ok() });
    let all = stream::iter(past).chain(live);
    let wanted = all.filter(move |event| std::future::ready(matches_filters(&filters, event)));
    let lines = wanted.map(move |mut event| {
        if version >= EVENTS_ARE_JSON_LINES {
            let event = Arc::make_mut(&mut event);
            (event.status, event.id, event.from) = Default::default();
        }
        let mut line = serde_json::to_vec(&*event)?;
        line.push(b'\n');
        Ok(Bytes::from(line))
    });
    match until {
        None => lines.boxed(),
        Some(until) => {
            let left = std::time::Duration::try_from(until.duration_since(now)).unwrap_or_default();
            // The history is replayed at once; only future events need waiting for.
            lines.take_until(async move { tokio::time::sleep(left.max(REPLAY_TIMEOUT)).await }).boxed()
        }
    }
}

/// Time allowed for replaying the history when `until` is in the past.
const REPLAY_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(50);

fn matches_filters(filters: &Filters, event: &types::Event) -> bool {
    let attribute = |name: &str| event.actor.attributes.get(name).map_or("", String::as_str);
    let (id, name, image) = (event.actor.id.as_str(), attribute("name"), attribute("image"));
    // As in dockerd, a prefix of the id or name matches.
    let actor = |key: &str| {
        !filters.has(key)
            || event.kind == key && filters.any(key, |wanted| id.starts_with(wanted) || name.starts_with(wanted))
    };
    let of_image = |wanted: &str| match event.kind.as_str() {
        "image" => is_image(id, wanted) || is_image(name, wanted),
        _ => is_image(image, wanted),
    };
    // `exec_create: sh` and `health_status: healthy` also match by the part before the colon.
    let action = event.action.split(':').next().unwrap_or_default();
    filters.any("type", |kind| kind == event.kind)
        && filters.any("event", |wanted| wanted == event.action || wanted == action)
        && filters.any("scope", |scope| scope == event.scope)
        && filters.any("id", |wanted| wanted == id)
        && filters.any("image", of_image)
        && filters.labels("label", &event.actor.attributes)
        && ["config", "container", "daemon", "network", "node", "plugin", "secret", "service", "volume"]
            .into_iter()
            .all(actor)
}

/// Matches an image reference, with or without its tag.
fn is_image(image: &str, wanted: &str) -> bool {
    let plain = image.split('@').next().unwrap_or_default();
    !image.is_empty()
        && (image == wanted || plain == wanted || plain.rsplit_once(':').is_some_and(|(of, _)| of == wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: &str, action: &str, id: &str, attributes: &[(&str, &str)]) -> types::Event {
        let attributes = attributes.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        types::Event {
            kind: kind.to_owned(),
            action: action.to_owned(),
            actor: types::Actor { id: id.to_owned(), attributes, ..types::Actor::default() },
            scope: "local".to_owned(),
            ..types::Event::default()
        }
    }

    #[tokio::test]
    async fn a_write_before_the_follower_has_run_is_not_lost() {
        let (journal, store) =
            (Journal::default(), Store::local(mesh_model::clock::Clock::new(|| Timestamp::UNIX_EPOCH)));
        journal.watch(&store);
        let cluster = mesh_model::cluster::Cluster::new(mesh_model::id::ClusterId::from_u128(1));
        store.update(|tx| tx.create(cluster.clone())).await.unwrap();
        journal.watch(&store);
        assert!(matches!(journal.take_watch(&store).try_next(), Some(WatchEvent::Transaction(_))));
    }

    #[test]
    fn events_are_filtered_as_the_engine_does() {
        let health = event(
            "container",
            "health_status: healthy",
            "abcdef",
            &[("name", "web.1.x"), ("image", "r:5000/web:1@sha256:0"), ("tier", "front")],
        );
        let pull = event("image", "pull", "web:1", &[("name", "web")]);
        for (filters, of_health, of_pull) in [
            (r#"{"type":["container"]}"#, true, false),
            (r#"{"event":["health_status"]}"#, true, false),
            (r#"{"event":["health_status: healthy","pull"]}"#, true, true),
            (r#"{"event":["health_status: unhealthy"]}"#, false, false),
            (r#"{"container":["abc"]}"#, true, false),
            (r#"{"container":{"web.1":true}}"#, true, false),
            (r#"{"container":["b"]}"#, false, false),
            (r#"{"image":["r:5000/web"]}"#, true, false),
            (r#"{"image":["web"]}"#, false, true),
            (r#"{"image":["web:1"]}"#, false, true),
            (r#"{"label":["tier=front"]}"#, true, false),
            (r#"{"scope":["swarm"]}"#, false, false),
            (r#"{"type":["container","image"],"event":["pull"]}"#, false, true),
        ] {
            let read = Filters::parse(Some(filters), FILTERS).unwrap();
            assert_eq!(
                (matches_filters(&read, &health), matches_filters(&read, &pull)),
                (of_health, of_pull),
                "{filters}"
            );
        }
    }
}
