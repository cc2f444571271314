//! What the store says of a service's sites. The leader and the verdict read it alike.

use mesh_model::https::{self, Host};
use mesh_model::id::CertificateId;
use mesh_model::service::Service;

use super::Tables;

/// The [fingerprint](https::fingerprint) that the proxies should have for a service.
#[must_use]
pub fn site_fingerprint(view: &Tables, service: &Service) -> u64 {
    let chain_of =
        |host: &Host| Some(view.certificates().get(CertificateId::of(host))?.issued.as_ref()?.chain.as_str());
    https::fingerprint(&service.spec.annotations.labels, chain_of)
}

/// Whether the proxies have confirmed a service's present sites, without a fault.
#[must_use]
pub fn are_sites_served(view: &Tables, service: &Service) -> bool {
    let status = service.site_status.as_ref();
    status.is_some_and(|status| status.fault.is_none() && status.fingerprint == site_fingerprint(view, service))
}
