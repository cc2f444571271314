//! The leader's driver of standby copies: it asks for a round in each interval, passes its files from source to target, and records the
//! outcome. The crate `volume` decides where they go.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mesh_cluster::move_messages::Signal;
use mesh_control::Error;
use mesh_model::id::{NodeId, VolumeId};
use mesh_model::node::NodeState;
use mesh_model::standby::{Message, Standby, StandbyCopy, StandbyRequest};
use mesh_model::volume::Volume;
use mesh_requests::Channel;
use mesh_store::{Kind, Tables};
use mesh_volume::{Registry, Route, Wish};
use tokio::time::{Instant, sleep};

use super::link::{Failure, Link};
use super::term::{Duty, Next, Term, Wake};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a failed round doubles from this up to the interval, because each attempt may read the volumes and pause their task.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_mins(5);
/// After so many failures in a row, a target is passed over, and one that keeps the passes of missed rounds is rid of them.
const MAX_FAILURES: u32 = 3;
const DISCARD_INTERVAL: Duration = Duration::from_secs(10);

/// The duty to keep the standby of one volume.
struct Keeping {
    rounds: Rounds,
    session: Option<Session>,
}

/// What the duty remembers of its rounds.
struct Rounds {
    id: VolumeId,
    /// The rounds that have failed in a row.
    failures: u32,
    /// The targets that have failed, until a round succeeds or none is left.
    avoided: BTreeSet<NodeId>,
    last_round: Option<(Instant, Route)>,
    discard_at: Instant,
}

/// The streams to both nodes. The source knows what the target has for as long as they last.
struct Session {
    route: Route,
    source: Link,
    target: Link,
}

/// Why a round has given no instant.
enum Miss {
    /// The session goes on.
    NoInstant(String),
    /// The volumes have no files.
    Emptied,
    Source(String),
    Target(String),
    /// The volumes have another way by now.
    Rerouted,
}

/// Runs until the term ends.
pub(super) async fn lead(term: &Term) -> Result<(), Error> {
    let begin = |id| {
        let rounds = Rounds { id, failures: 0, avoided: BTreeSet::new(), last_round: None, discard_at: Instant::now() };
        Keeping { rounds, session: None }
    };
    term.run_each(&[Kind::Service, Kind::Volume], |view| Registry::new(view).kept_standbys(), begin).await
}

impl Duty for Keeping {
    const NAME: &str = "keep a standby copy";
    const WAKE: Wake = Wake { at_change: |_| false, after: POLL_INTERVAL };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let (Self { rounds, session }, registry) = (self, Registry::new(&term.store.view()));
        let Some(volume) = registry.volumes().get(rounds.id).filter(|volume| registry.has_standby_work(volume)) else {
            return Ok(Next::Done);
        };
        match registry.standby_wish(volume) {
            Some(wish) => rounds.renew(term, &registry, &wish, session).await?,
            None => {
                *session = None;
                if registry.is_standby_obsolete(volume) {
                    rounds.record(term, |standby| standby.replace(None)).await?;
                }
            }
        }
        rounds.discard(term, session.as_ref().map(|session| session.route.to)).await.map(|()| Next::Wait)
    }
}

impl Rounds {
    fn route(&self, registry: &Registry, wish: &Wish, term: &Term) -> Result<Route, String> {
        let begun = self.last_round.as_ref().map(|(_, route)| route.to);
        registry.standby_route(wish, begun, &self.avoided, term.clock.now())
    }

    fn has_route(&self, view: &Tables, term: &Term, route: &Route) -> bool {
        let registry = Registry::new(view);
        let wish = registry.volumes().get(self.id).and_then(|volume| registry.standby_wish(volume));
        wish.is_some_and(|wish| self.route(&registry, &wish, term).as_ref() == Ok(route))
    }

    /// Makes a round if one is due.
    async fn renew(
        &mut self,
        term: &Term,
        registry: &Registry,
        wish: &Wish,
        kept: &mut Option<Session>,
    ) -> Result<(), Error> {
        let route = match self.route(registry, wish, term) {
            Ok(route) => route,
            Err(_) if !self.avoided.is_empty() => {
                self.avoided.clear();
                return Ok(());
            }
            Err(why) => {
                *kept = None;
                return self.record(term, |standby| standby.error.clone_from(&why)).await;
            }
        };
        let retry = FIRST_RETRY_DELAY.saturating_mul(1 << self.failures.min(16)).min(MAX_RETRY_DELAY);
        let delay = if self.failures == 0 { wish.interval } else { wish.interval.min(retry) };
        let is_due = |(at, last): &(Instant, Route)| at.elapsed() >= delay || self.failures == 0 && *last != route;
        if !self.last_round.as_ref().is_none_or(is_due) {
            return Ok(());
        }
        self.record(term, |_| {}).await?;
        self.last_round = Some((Instant::now(), route.clone()));
        let mut session = kept.take().filter(|session| session.route == route);
        let rerouted = async {
            while self.has_route(&term.store.view(), term, &route) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let round = tokio::select! {
            round = self.round(term, &route, &mut session) => round,
            () = rerouted => Err(Miss::Rerouted),
        };
        let has_copy =
            wish.volume.standby.as_ref().and_then(|it| it.copy.as_ref()).is_some_and(|it| it.node == route.to);
        self.failures = if round.is_ok() { 0 } else { self.failures.saturating_add(1) };
        let has_had_enough = self.failures.is_multiple_of(MAX_FAILURES);
        let why = match round {
            Ok(copy) => {
                (*kept, self.avoided) = (session, BTreeSet::new());
                return self.record(term, |standby| standby.replace(Some(copy.clone()))).await;
            }
            Err(Miss::Rerouted) => return Ok(()),
            Err(Miss::Emptied) => {
                self.record(term, |standby| standby.is_held = standby.copy.is_some()).await?;
                "its volumes have no files".to_owned()
            }
            Err(Miss::NoInstant(why)) => {
                *kept = session.filter(|_| !(has_copy && has_had_enough));
                why
            }
            Err(Miss::Target(why)) => {
                self.avoided.extend(has_had_enough.then_some(route.to));
                why
            }
            Err(Miss::Source(why)) => why,
        };
        self.last_round = Some((Instant::now(), route));
        self.record(term, |standby| standby.error.clone_from(&why)).await
    }

    async fn round(&self, term: &Term, route: &Route, session: &mut Option<Session>) -> Result<StandbyCopy, Miss> {
        let session = match session {
            Some(session) => session,
            None => session.insert(Session::open(term, route).await?),
        };
        session.source.send(encoded(Message::Round)).await.map_err(of_source)?;
        let mut taken_at = term.clock.now();
        loop {
            let message = tokio::select! {
                message = session.source.next() => message.map_err(of_source)?,
                failure = session.target.silence() => return Err(of_target(failure)),
            };
            match decoded(&message) {
                Some(Message::Instant) => taken_at = term.clock.now(),
                Some(Message::Missed(why)) => return Err(Miss::NoInstant(why)),
                Some(Message::Emptied) => return Err(Miss::Emptied),
                Some(Message::Complete) => break,
                _ => session.target.send(message).await.map_err(of_target)?,
            }
        }
        // The volumes may have ceased to be the slot's data, and another leader may have promoted the copy.
        let view = term.confirmed_view().await.map_err(|_| Miss::Rerouted)?;
        let node = view.nodes().get(route.to).filter(|_| self.has_route(&view, term, route)).ok_or(Miss::Rerouted)?;
        let copy = StandbyCopy {
            node: node.id,
            hostname: node.name().to_owned(),
            volumes: route.set.volumes.clone(),
            taken_at,
        };
        session.target.send(encoded(Message::Commit(copy.clone()))).await.map_err(of_target)?;
        match decoded(&session.target.next().await.map_err(of_target)?) {
            Some(Message::Complete) => Ok(copy),
            _ => Err(of_target(session.target.out_of_turn())),
        }
    }

    /// Has the nodes remove the copies that are no longer needed. The record of an obsolete standby goes with the last.
    async fn discard(&mut self, term: &Term, target: Option<NodeId>) -> Result<(), Error> {
        let view = term.store.view();
        let Some((volume, standby)) = view.volumes().get(self.id).and_then(|it| Some((it, it.standby.as_ref()?)))
        else {
            return Ok(());
        };
        let spare = Vec::from_iter(
            standby.spare.iter().filter(|node| Some(**node) != target && self.discard_at <= Instant::now()),
        );
        for id in spare {
            self.discard_at = Instant::now() + DISCARD_INTERVAL;
            let is_gone = match term.confirmed_view().await?.nodes().get(*id).map(|node| node.status.state) {
                Some(NodeState::Ready) => term.nodes.discard_standby(*id, volume.standby_name()).await.is_ok(),
                state => state.is_none(),
            };
            self.record(term, |standby| standby.spare.retain(|node| !is_gone || node != id)).await?;
        }
        Ok(())
    }

    /// Changes the record, if that makes a difference. One that says nothing stays only while a slot asks for a standby.
    async fn record(&self, term: &Term, change: impl Fn(&mut Standby) + Sync) -> Result<(), Error> {
        let changed = |view: &Tables| {
            let volume = view.volumes().get(self.id)?;
            let mut standby =
                volume.standby.clone().unwrap_or(Standby { since: term.clock.now(), ..Standby::default() });
            change(&mut standby);
            let is_needed = standby.copy.is_some()
                || !standby.spare.is_empty()
                || Registry::new(view).standby_wish(volume).is_some();
            Some(is_needed.then_some(standby)).filter(|standby| *standby != volume.standby)
        };
        if changed(&term.store.view()).is_none() {
            return Ok(());
        }
        term.write(|tx| match changed(tx) {
            Some(standby) => Ok(tx.modify::<Volume>(self.id, |volume| volume.standby.clone_from(&standby))?),
            None => Ok(()),
        })
        .await
    }
}

impl Session {
    /// Gives the source the manifest of what the target has.
    async fn open(term: &Term, route: &Route) -> Result<Self, Miss> {
        let view = term.confirmed_view().await.map_err(|_| Miss::Rerouted)?;
        let (from, to) = view.nodes().get(route.from).zip(view.nodes().get(route.to)).ok_or(Miss::Rerouted)?;
        let request = Channel::Standby(StandbyRequest::Send(route.set.clone()));
        let mut source = Link::open(term, from, &request).await.map_err(of_source)?;
        let Some(Message::Size(bytes)) = decoded(&source.next().await.map_err(of_source)?) else {
            return Err(of_source(source.out_of_turn()));
        };
        let request = Channel::Standby(StandbyRequest::Keep(route.set.clone(), bytes));
        let mut target = Link::open(term, to, &request).await.map_err(of_target)?;
        loop {
            let message = target.next().await.map_err(of_target)?;
            let is_last = decoded(&message).is_some();
            source.send(message).await.map_err(of_source)?;
            if is_last {
                return Ok(Self { route: route.clone(), source, target });
            }
        }
    }
}

fn encoded(message: Message) -> Bytes {
    Signal::Standby(message).encode()
}

/// None for files.
fn decoded(message: &[u8]) -> Option<Message> {
    if let Signal::Standby(message) = Signal::decode(message)? { Some(message) } else { None }
}

fn of_source((Failure::Broken(why) | Failure::Refused(why)): Failure) -> Miss {
    Miss::Source(why)
}

fn of_target((Failure::Broken(why) | Failure::Refused(why)): Failure) -> Miss {
    Miss::Target(why)
}
