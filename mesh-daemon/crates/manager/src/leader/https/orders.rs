//! Orders and renews the certificates that come from an authority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use mesh_base::report::chain;
use mesh_control::Error;
use mesh_control::https::{issuers, supplied};
use mesh_model::https::certificate::{Certificate, HttpsKeys, Issued, Issuer};
use mesh_model::https::{self, Host};
use mesh_model::id::CertificateId;
use mesh_store::{Key, Kind, Tables};
use tokio::time::Instant;

use super::acme;
use super::budget::{self, Permit};
use crate::leader::term::{Duty, Next, Term, Wake};

/// The names that are ordered or probed at once.
const MAX_IN_FLIGHT: usize = 8;
/// The time between two probes of a name that did not lead to the swarm.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);

const REHEARSAL: &str = "this swarm is a rehearsal, and orders none";
const OVER_BUDGET: &str = "it waits, because the authority allows only so many orders in three hours";

/// The duty to get the certificates by ACME.
#[derive(Default)]
pub(in crate::leader) struct Ordering {
    probed_at: BTreeMap<CertificateId, Instant>,
}

impl Duty for Ordering {
    const NAME: &str = "order certificates";
    const WAKE: Wake = Wake {
        at_change: |kind| matches!(kind, Kind::Service | Kind::Cluster | Kind::Certificate),
        after: Duration::from_secs(5),
    };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let (view, now) = (term.store.view(), term.clock.now());
        let Some(cluster) = view.cluster() else { return Ok(Next::Wait) };
        let Some(keys) = &cluster.https_keys else { return Ok(Next::Wait) };
        let directory = https::acme_directory(&cluster.spec.annotations.labels);
        self.probed_at.retain(|_, at| at.elapsed() < PROBE_INTERVAL);
        let mut used = budget::of_account(view.certificates().iter().map(|record| &record.orders), now);
        let mut chosen = Vec::new();
        for record in due(&view, directory, now) {
            match budget::permit(&record.orders, used, now) {
                _ if cluster.is_rehearsal() => put_error(term, record, REHEARSAL).await?,
                Permit::Wait if record.orders.unfinished == 0 => put_error(term, record, OVER_BUDGET).await?,
                Permit::OrderIfReached if self.probed_at.contains_key(&record.id) => {}
                permit @ (Permit::Order | Permit::OrderIfReached) if chosen.len() < MAX_IN_FLIGHT => {
                    self.probed_at.insert(record.id, Instant::now());
                    chosen.push((record, permit));
                    used += 1;
                }
                Permit::Order | Permit::OrderIfReached | Permit::Wait => {}
            }
        }
        if chosen.is_empty() {
            return Ok(Next::Wait);
        }
        order_all(term, keys, directory, chosen).await?;
        Ok(Next::Again)
    }
}

/// The names that need a certificate of this authority, and that the proxies serve. Those that have not failed yet come first.
fn due<'a>(view: &'a Tables, directory: &str, now: Timestamp) -> Vec<&'a Arc<Certificate>> {
    let issuer = Issuer::Acme(directory.to_owned());
    let served = view.services().by_key(Key::Site).filter(|service| mesh_store::are_sites_served(view, service));
    let served = BTreeSet::from_iter(served.flat_map(|it| https::sites(&it.spec.annotations.labels)).map(|it| it.host));
    let is_fresh = |issued: &Issued| issued.issuer == issuer && now < issued.renewal();
    let wanted = issuers(view).into_iter().filter(|(host, by)| by.as_ref() == Ok(&issuer) && served.contains(host));
    let records = wanted.filter_map(|(host, _)| view.certificates().get(CertificateId::of(&host)));
    let mut due = Vec::from_iter(
        records.filter(|record| record.orders.directory == directory && !record.issued.as_ref().is_some_and(is_fresh)),
    );
    due.sort_by_key(|record| record.orders.unfinished);
    due
}

async fn order_all(
    term: &Term,
    keys: &HttpsKeys,
    directory: &str,
    chosen: Vec<(&Arc<Certificate>, Permit)>,
) -> Result<(), Error> {
    let reached = join_all(chosen.iter().map(|(record, _)| acme::is_reached(keys, &record.host))).await;
    let mut begun = Vec::new();
    for ((record, permit), is_reached) in chosen.into_iter().zip(reached) {
        if permit == Permit::Order || is_reached {
            // The write fails for a leader that has been deposed, so that one orders nothing.
            let begin = |stored: &mut Certificate| budget::begin(&mut stored.orders, is_reached, term.clock.now());
            term.write(|tx| Ok(tx.modify::<Certificate>(record.id, begin)?)).await?;
            begun.push(&record.host);
        }
    }
    if begun.is_empty() {
        return Ok(());
    }
    let account = &acme::account(keys, directory).await.map_err(|error| chain(&error));
    let orders = begun.into_iter().map(|host| async move {
        let ordered = match account {
            Ok(account) => acme::order(account, host).await.map_err(|error| chain(&error)),
            Err(why) => Err(format!("{directory}: {why}")),
        };
        let issuer = Issuer::Acme(directory.to_owned());
        finish(
            term,
            host,
            ordered.and_then(|[chain, key]| supplied::read(issuer, chain.as_bytes(), key.as_bytes(), host)),
        )
        .await
    });
    join_all(orders).await.into_iter().collect()
}

async fn finish(term: &Term, host: &Host, ordered: Result<Issued, String>) -> Result<(), Error> {
    match &ordered {
        Ok(issued) => tracing::info!(%host, until = %issued.not_after, "leader: got a certificate"),
        Err(why) => tracing::warn!(%host, why, "leader: failed to get a certificate"),
    }
    let store = |record: &mut Certificate| match &ordered {
        Ok(issued) => {
            // One that is due at once, as for a leader whose clock is ahead, must not be ordered over and over.
            record.orders.unfinished *= u32::from(issued.renewal() <= term.clock.now());
            (record.issued, record.error) = (Some(issued.clone()), String::new());
        }
        Err(why) => record.error.clone_from(why),
    };
    term.write(|tx| Ok(tx.modify::<Certificate>(CertificateId::of(host), store)?)).await
}

async fn put_error(term: &Term, record: &Certificate, why: &str) -> Result<(), Error> {
    if record.error == why {
        return Ok(());
    }
    term.write(|tx| Ok(tx.modify::<Certificate>(record.id, |stored| why.clone_into(&mut stored.error))?)).await
}
