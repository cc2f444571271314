//! Makes the swarm's keys for HTTPS, and issues the certificates for private names.
//!
//! The root is not that of the nodes: users add it to their browsers, so it must not rotate, and it can vouch for no public name.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use mesh_model::https::certificate::HttpsKeys;
use mesh_model::https::{Host, PRIVATE_DOMAINS};
use mesh_model::id::ClusterId;
use mesh_model::payload::Payload;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};

use super::acme;

const ROOT_LIFE: Duration = Duration::from_hours(30 * 365 * 24);
const LEAF_LIFE: Duration = Duration::from_hours(90 * 24);
/// A client's clock may be behind by so much.
const BACKDATING: Duration = Duration::from_hours(1);

/// Why a key or a certificate was not made.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeyError {
    #[error("make a certificate")]
    Certificate(#[from] rcgen::Error),
    #[error("make the key of the ACME account")]
    Account(#[from] instant_acme::Error),
}

pub(super) fn new_keys(cluster: ClusterId, now: Timestamp) -> Result<HttpsKeys, KeyError> {
    let mut root = params(Vec::new(), now, ROOT_LIFE)?;
    root.distinguished_name.push(DnType::CommonName, format!("mesh {cluster}"));
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    root.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    root.name_constraints = Some(NameConstraints {
        permitted_subtrees: PRIVATE_DOMAINS.map(|domain| GeneralSubtree::DnsName(domain.to_owned())).to_vec(),
        excluded_subtrees: [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])]
            .map(GeneralSubtree::IpAddress)
            .to_vec(),
    });
    let key = KeyPair::generate()?;
    let (account_key, thumbprint) = acme::new_account_key()?;
    let root_key = Payload(key.serialize_pem().into_bytes());
    Ok(HttpsKeys { account_key, thumbprint, root: root.self_signed(&key)?.pem(), root_key })
}

/// A certificate and its key, both PEM.
pub(super) fn issue(keys: &HttpsKeys, host: &Host, now: Timestamp) -> Result<[String; 2], KeyError> {
    let issuer = Issuer::from_ca_cert_pem(&keys.root, KeyPair::from_pem(&String::from_utf8_lossy(&keys.root_key.0))?)?;
    let mut leaf = params(vec![host.to_string()], now, LEAF_LIFE)?;
    // A common name has at most 64 characters, and clients ignore it.
    leaf.distinguished_name.push(DnType::OrganizationName, "mesh");
    leaf.is_ca = IsCa::ExplicitNoCa;
    leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    leaf.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    Ok([leaf.signed_by(&key, &issuer)?.pem(), key.serialize_pem()])
}

fn params(names: Vec<String>, now: Timestamp, life: Duration) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    let start = SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_second().unsigned_abs()) - BACKDATING;
    (params.not_before, params.not_after) = (start.into(), (start + life).into());
    params.distinguished_name = DistinguishedName::new();
    Ok(params)
}
