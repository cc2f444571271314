//! Keeps the proxy for the sites, a record for each of their names, and the certificates that need no authority.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::report::chain;
use mesh_control::Error;
use mesh_control::https::{issuers, proxy, supplied};
use mesh_model::cluster::Cluster;
use mesh_model::https::certificate::{Certificate, Issued, Issuer, Orders};
use mesh_model::https::{self, Host};
use mesh_model::id::CertificateId;
use mesh_store::{Key, Kind, Tables, Tx};

use super::{budget, own_root};
use crate::leader::term::{Duty, Next, Term, Wake};

/// The records that one transaction changes; the others follow in the next.
const MAX_CHANGED: usize = 32;

/// The duty to give the sites what they need.
pub(in crate::leader) struct Provision;

impl Duty for Provision {
    const NAME: &str = "provide for the sites";
    const WAKE: Wake = Wake {
        at_change: |kind| matches!(kind, Kind::Service | Kind::Cluster | Kind::Secret | Kind::PushedImage),
        after: Duration::from_secs(10),
    };

    async fn pass(&mut self, term: &Term) -> Result<Next, Error> {
        let view = term.store.view();
        let has_sites = view.services().by_key(Key::Site).next().is_some();
        let is_due = |cluster: &Cluster| cluster.https_keys.is_some() || has_sites && cluster.format >= https::FORMAT;
        if !view.cluster().is_some_and(|cluster| is_due(cluster)) {
            return Ok(Next::Wait);
        }
        if !has_sites && view.services().get(https::PROXY_ID).is_some() {
            tokio::time::sleep(https::MOVE_DELAY).await;
        }
        // Certificates come first: a proxy that cannot be changed must not let them expire.
        let changed =
            term.write(|tx| add_keys(tx, term.clock.now()).and_then(|()| follow(tx, term.clock.now()))).await?;
        term.write(|tx| proxy::follow(tx, term.clock.now())).await?;
        Ok(if changed == MAX_CHANGED { Next::Again } else { Next::Wait })
    }
}

fn add_keys(tx: &mut Tx, now: Timestamp) -> Result<(), Error> {
    let Some(id) = tx.cluster().filter(|cluster| cluster.https_keys.is_none()).map(|cluster| cluster.id) else {
        return Ok(());
    };
    let keys = own_root::new_keys(id, now).map_err(|error| Error::Encoding(chain(&error)))?;
    Ok(tx.modify::<Cluster>(id, |cluster| cluster.https_keys = Some(keys))?)
}

/// Returns how many records it has changed.
fn follow(tx: &mut Tx, now: Timestamp) -> Result<usize, Error> {
    let view = &Tables::clone(tx);
    let wanted = issuers(view);
    let mut changed = 0;
    for (host, issuer) in &wanted {
        let stored = view.certificates().get(CertificateId::of(host));
        let mut record = stored.map_or_else(|| Certificate::new(host.clone()), |stored| Certificate::clone(stored));
        advance(view, &mut record, issuer, now);
        match stored {
            Some(stored) if **stored == record => continue,
            Some(_) => tx.update(record)?,
            None => tx.create(record)?,
        }
        changed += 1;
        if changed == MAX_CHANGED {
            return Ok(changed);
        }
    }
    for record in
        view.certificates().iter().filter(|record| is_needless(record, &wanted, now)).take(MAX_CHANGED - changed)
    {
        tx.remove::<Certificate>(record.id)?;
        changed += 1;
    }
    Ok(changed)
}

/// A certificate by ACME outlasts its site, because an authority issues only five a week for one name.
fn is_needless<T>(record: &Certificate, wanted: &BTreeMap<Host, T>, now: Timestamp) -> bool {
    let is_precious = |issued: &Issued| matches!(issued.issuer, Issuer::Acme(_)) && now < issued.not_after;
    !wanted.contains_key(&record.host)
        && !record.issued.as_ref().is_some_and(is_precious)
        && !budget::still_count(&record.orders, now)
}

fn advance(view: &Tables, record: &mut Certificate, issuer: &Result<Issuer, String>, now: Timestamp) {
    let present = record.issued.as_ref().filter(|issued| Ok(&issued.issuer) == issuer.as_ref());
    let made = match issuer {
        Err(why) => Err(why.clone()),
        Ok(Issuer::Acme(directory)) => {
            if record.orders.directory != *directory {
                record.orders = Orders { directory: directory.clone(), ..Orders::default() };
                record.error.clear();
            }
            return;
        }
        Ok(Issuer::Secrets(_)) if present.is_some() => return record.error.clear(),
        Ok(Issuer::Secrets(ids)) => supplied::of_secrets(view, *ids, &record.host),
        Ok(Issuer::Swarm) if present.is_some_and(|issued| (issued.not_before..issued.renewal()).contains(&now)) => {
            return record.error.clear();
        }
        Ok(Issuer::Swarm) => {
            let Some(keys) = view.cluster().and_then(|cluster| cluster.https_keys.as_ref()) else { return };
            own_root::issue(keys, &record.host, now)
                .map_err(|error| chain(&error))
                .and_then(|[chain, key]| supplied::read(Issuer::Swarm, chain.as_bytes(), key.as_bytes(), &record.host))
        }
    };
    match made {
        Ok(issued) => (record.issued, record.error) = (Some(issued), String::new()),
        Err(why) => record.error = why,
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::id::{ClusterId, ServiceId};
    use mesh_model::service::{Service, ServiceSpec};
    use mesh_store::View;

    use super::*;

    #[test]
    fn a_private_name_is_renewed_after_sixty_days_and_goes_with_its_site() {
        let day = |number: i64| Timestamp::from_second(1_800_000_000 + number * 86_400).unwrap();
        let (mut tx, mut spec) = (Tx::draft(View::default()), ServiceSpec::default());
        spec.annotations.labels.insert(https::SITES_LABEL.to_owned(), "*.shop.test:80".to_owned());
        tx.create(Cluster::new(ClusterId::from_u128(1))).unwrap();
        tx.create(Service::new(ServiceId::from_u128(1), spec)).unwrap();
        add_keys(&mut tx, day(0)).unwrap();
        let renewed = Vec::from_iter((0..130).filter(|at| follow(&mut tx, day(*at)).unwrap() == 1));
        assert_eq!(renewed, [0, 60, 120]);
        let record = tx.certificates().iter().next().unwrap();
        assert_eq!((record.trouble(day(130)), record.issued.is_some()), (None, true));
        tx.remove::<Service>(ServiceId::from_u128(1)).unwrap();
        follow(&mut tx, day(130)).unwrap();
        assert!(tx.certificates().is_empty());
    }
}
