//! The rules of sites: what a service's labels may ask for, and what the swarm keeps for them.

pub mod proxy;
pub mod supplied;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use jiff::Timestamp;
use mesh_model::encryption::Encrypt;
use mesh_model::https::certificate::Issuer;
use mesh_model::https::{
    self, DEFAULT_ACME_DIRECTORY, DEFAULT_PROXY_IMAGE, Host, PROXY_ID, PROXY_NAME, SECRET_LABELS, SITES_LABEL,
    SNIPPET_LABEL, snippet,
};
use mesh_model::meta::Labels;
use mesh_model::network::HOST_ID;
use mesh_model::service::{Service, ServiceSpec};
use mesh_store::{Key, Tables};
use oci_spec::distribution::Reference;

use crate::Error;

/// The sites of a swarm. Each change loads all of them into every proxy.
const MAX_SITES: usize = 2000;

/// Checks the labels of a spec, as far as that needs no swarm. What the `current` service has is no reason, so that it can be scaled.
pub(crate) fn check_alone(spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    match fault(spec) {
        Some(why) if current.is_none_or(|service| fault(&service.spec).as_ref() != Some(&why)) => {
            Err(Error::invalid(why))
        }
        Some(_) | None => Ok(()),
    }
}

fn fault(spec: &ServiceSpec) -> Option<String> {
    let labels = &spec.annotations.labels;
    let sites = match https::parse(labels) {
        Ok(sites) => sites,
        Err(why) => return Some(why),
    };
    let [chain_label, key_label] = SECRET_LABELS;
    if sites.is_empty() {
        let idle = [SNIPPET_LABEL, chain_label, key_label].into_iter().find(|label| labels.contains_key(*label))?;
        return Some(format!("label {idle} has no effect without the label {SITES_LABEL}"));
    }
    if let Some(Err(why)) = labels.get(SNIPPET_LABEL).map(|text| snippet::check(text)) {
        return Some(why);
    }
    let is_supplied = labels.contains_key(chain_label);
    if is_supplied != labels.contains_key(key_label) {
        return Some(format!("labels {chain_label} and {key_label} need each other"));
    }
    let mut hosts = sites.iter().map(|site| &site.host);
    if let Some(host) = hosts.find(|host| host.is_wildcard() && !host.is_private() && !is_supplied) {
        return Some(format!(
            "label {SITES_LABEL} has the wildcard {host}, for which an authority wants a proof by DNS: list the names one by one, \
             or get the certificate yourself and name its secrets in the labels {chain_label} and {key_label}"
        ));
    }
    let is_outside = spec.task.container.extensions.has_no_network
        || spec.networks().iter().any(|network| network.network_id == HOST_ID);
    if is_outside {
        return Some(format!("label {SITES_LABEL} cannot be used in the networks host and none"));
    }
    spec.mode.is_job().then(|| format!("label {SITES_LABEL} cannot be used on a job, whose tasks end"))
}

/// Checks a spec against the other objects. `current` is the service that it is for.
pub(crate) fn check(view: &Tables, spec: &ServiceSpec, current: Option<&Service>, now: Timestamp) -> Result<(), Error> {
    if !spec.has_sites() {
        return Ok(());
    }
    check_place(view, spec, current)?;
    let labels = &spec.annotations.labels;
    let is_as_before = |service: &Service| {
        SECRET_LABELS
            .iter()
            .chain([&SITES_LABEL])
            .all(|label| service.spec.annotations.labels.get(*label) == labels.get(*label))
            && supplied::secrets(view, &service.spec) == supplied::secrets(view, spec)
    };
    if current.is_some_and(is_as_before) { Ok(()) } else { supplied::check(view, spec, now).map_err(Error::invalid) }
}

/// Checks that the swarm has room for the sites of a spec. Its secrets need not exist yet.
pub(crate) fn check_place(view: &Tables, spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    let own = https::sites(&spec.annotations.labels);
    if own.is_empty() {
        return Ok(());
    }
    if current.is_some_and(|service| service.id == PROXY_ID) {
        return Err(Error::invalid(format!(
            "service {PROXY_NAME} is the proxy, and cannot have the label {SITES_LABEL}"
        )));
    }
    check_encryption(view, spec)?;
    let mut count = own.len();
    for other in view.services().by_key(Key::Site).filter(|other| current.is_none_or(|own| own.id != other.id)) {
        let theirs = https::sites(&other.spec.annotations.labels);
        count += theirs.len();
        let is_theirs =
            |site: &&https::Site| theirs.iter().any(|it| (&it.host, &it.prefix) == (&site.host, &site.prefix));
        if let Some(site) = own.iter().find(is_theirs) {
            let name = &other.spec.annotations.name;
            return Err(Error::invalid(format!("site {} is already in use by service '{name}'", site.name())));
        }
    }
    if count > MAX_SITES {
        return Err(Error::invalid(format!("all services together can have at most {MAX_SITES} sites, not {count}")));
    }
    if view.services().get(PROXY_ID).is_some() { Ok(()) } else { proxy::check_room(view, spec, current) }
}

/// The proxies' network is not encrypted, because a node that cannot encrypt would then have no proxy.
fn check_encryption(view: &Tables, spec: &ServiceSpec) -> Result<(), Error> {
    let mut networks = spec.networks().iter().filter_map(|network| view.networks().get(network.network_id));
    let is_all_encrypted = view.cluster().is_some_and(|cluster| cluster.encrypt() == Encrypt::Always);
    match networks.find(|network| network.spec.is_encrypted()).filter(|_| !is_all_encrypted) {
        None => Ok(()),
        Some(network) => Err(Error::precondition(format!(
            "network {} is encrypted, and the requests of label {SITES_LABEL} would cross between nodes in the clear: \
             run `meshctl swarm update --encrypt always` first",
            network.spec.annotations.name
        ))),
    }
}

/// Checks the labels of the cluster.
pub(crate) fn check_settings(labels: &Labels) -> Result<(), Error> {
    let (image, directory) = (https::proxy_image(labels), https::acme_directory(labels));
    if image.parse::<Reference>().is_err() {
        return Err(Error::invalid(format!(
            "--proxy-image must name an image like {DEFAULT_PROXY_IMAGE}, not {image:?}"
        )));
    }
    let is_url = directory.len() > "https://".len() && directory.bytes().all(|sign| sign.is_ascii_graphic());
    if !is_url || !directory.starts_with("https://") {
        return Err(Error::invalid(format!(
            "--acme-directory must be a URL like {DEFAULT_ACME_DIRECTORY}, not {directory:?}"
        )));
    }
    Ok(())
}

/// Each host name of the swarm's sites, with the issuer that its certificate should have, or why there is none.
pub fn issuers(view: &Tables) -> BTreeMap<Host, Result<Issuer, String>> {
    let Some(cluster) = view.cluster() else { return BTreeMap::new() };
    let directory = https::acme_directory(&cluster.spec.annotations.labels);
    let mut all = BTreeMap::new();
    for service in view.services().by_key(Key::Site) {
        let secrets = supplied::secrets(view, &service.spec).transpose();
        for https::Site { host, .. } in https::sites(&service.spec.annotations.labels) {
            let default = if host.is_private() { Issuer::Swarm } else { Issuer::Acme(directory.to_owned()) };
            // Services may share a host, and then one of them supplies the certificate for all.
            let issuer = all.entry(host).or_insert(Ok(default));
            if let Some(secrets) = secrets.clone() {
                *issuer = secrets.map(Issuer::Secrets);
            }
        }
    }
    all
}
