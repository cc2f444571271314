//! Checks the certificates of sites. A service's condition has the other faults of its sites.

use jiff::Timestamp;
use mesh_base::finding::{Finding, Level};
use mesh_model::https::SECRET_LABELS;
use mesh_model::https::certificate::{CertificateState, Issuer};
use mesh_model::id::CertificateId;
use mesh_store::Tables;

use crate::service_findings::{MAX_LISTED, capped};

const CHECK: &str = "https";

/// Nothing for a swarm without sites.
pub fn findings(view: &Tables, now: Timestamp) -> Vec<Finding> {
    let issuers = mesh_control::https::issuers(view);
    let records = || {
        issuers.iter().filter_map(|(host, issuer)| Some((view.certificates().get(CertificateId::of(host))?, issuer)))
    };
    let troubles = records().filter_map(|(record, issuer)| {
        let fix = match issuer {
            Ok(Issuer::Acme(_)) => {
                "lead the name to the swarm, and open port 80; the swarm tries again by itself".to_owned()
            }
            Ok(Issuer::Swarm) => "correct the clocks of the managers".to_owned(),
            Ok(Issuer::Secrets(_)) | Err(_) => {
                format!("create new secrets, and name them in the labels {}", SECRET_LABELS.join(" and "))
            }
        };
        let is_broken = matches!(record.state(now), CertificateState::Missing | CertificateState::Expired);
        let level = if is_broken { Level::Broken } else { Level::Warning };
        Some(Finding { level, ..Finding::warning(CHECK, record.trouble(now)?, fix) })
    });
    let troubles = capped(troubles, MAX_LISTED, "see `meshctl site ls`");
    match records().filter_map(|(record, _)| record.issued.as_ref()).map(|issued| issued.not_after).min() {
        Some(end) if troubles.is_empty() => {
            vec![Finding::ok(CHECK, format!("no certificate of a site ends before {end:.0}"))]
        }
        Some(_) | None => troubles,
    }
}
