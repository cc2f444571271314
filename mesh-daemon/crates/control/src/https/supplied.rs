//! The certificates that users supply as secrets, and the reading of any certificate with its key.

use jiff::Timestamp;
use mesh_model::https::certificate::{Issued, Issuer};
use mesh_model::https::{self, Host, SECRET_LABELS};
use mesh_model::id::SecretId;
use mesh_model::payload::Payload;
use mesh_model::service::{STACK_LABEL, ServiceSpec};
use mesh_store::{Key, Tables};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;

use crate::Error;

/// The secrets with the chain and the key of a spec's sites. None if it names none.
pub(super) fn secrets(view: &Tables, spec: &ServiceSpec) -> Result<Option<[SecretId; 2]>, String> {
    let labels = &spec.annotations.labels;
    let find = |label: &str| {
        let name = labels.get(label)?.trim();
        // The docker CLI puts the stack's name before those of its secrets, and leaves the labels as they are.
        let of_stack = labels.get(STACK_LABEL).and_then(|stack| view.secrets().named(&format!("{stack}_{name}")));
        let found = of_stack.or_else(|| view.secrets().named(name)).map(|secret| secret.id);
        Some(found.ok_or_else(|| format!("label {label} names the secret {name:?}, which does not exist")))
    };
    let [Some(chain), Some(key)] = SECRET_LABELS.map(find) else { return Ok(None) };
    Ok(Some([chain?, key?]))
}

/// Checks that the secrets of a spec have a valid certificate for each of its hosts.
pub(super) fn check(view: &Tables, spec: &ServiceSpec, now: Timestamp) -> Result<(), String> {
    let Some(secrets) = secrets(view, spec)? else { return Ok(()) };
    for https::Site { host, .. } in https::sites(&spec.annotations.labels) {
        let end = of_secrets(view, secrets, &host)?.not_after;
        if end <= now {
            return Err(format!("the certificate for {host} in the label {} has expired at {end}", SECRET_LABELS[0]));
        }
    }
    Ok(())
}

/// Refuses the removal of a secret from which a site has its certificate.
pub fn check_unused(view: &Tables, secret: SecretId) -> Result<(), Error> {
    let uses =
        |spec: &ServiceSpec| secrets(view, spec).is_ok_and(|found| found.is_some_and(|ids| ids.contains(&secret)));
    match view.services().by_key(Key::Site).find(|service| uses(&service.spec)) {
        None => Ok(()),
        Some(user) => {
            let name = &user.spec.annotations.name;
            Err(Error::invalid(format!("secret {secret} is in use by the sites of service {name}")))
        }
    }
}

/// The certificate for a host in these secrets.
pub fn of_secrets(view: &Tables, ids: [SecretId; 2], host: &Host) -> Result<Issued, String> {
    let [Some(chain), Some(key)] = ids.map(|id| view.secrets().get(id).map(|secret| &secret.spec)) else {
        return Err(format!("a secret with the certificate of {host} does not exist"));
    };
    read(Issuer::Secrets(ids), &chain.data.0, &key.data.0, host).map_err(|why| {
        format!("secrets {} and {} are no certificate for {host}: {why}", chain.annotations.name, key.annotations.name)
    })
}

/// Reads a chain and its key, both PEM, and writes them anew. So a proxy gets only what it can load, and no other text of those files.
pub fn read(issuer: Issuer, chain: &[u8], key: &[u8], host: &Host) -> Result<Issued, String> {
    let without_mark = |text: &[u8]| text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).to_vec();
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&without_mark(chain)).collect();
    let chain = chain.map_err(|error| format!("the chain is not PEM: {error}"))?;
    let first = chain.first().ok_or("the chain has no line BEGIN CERTIFICATE: it must be PEM, in UTF-8")?;
    let (_, leaf) =
        x509_parser::parse_x509_certificate(first).map_err(|error| format!("the certificate is damaged: {error}"))?;
    let names = leaf.subject_alternative_name().ok().flatten().into_iter().flat_map(|names| &names.value.general_names);
    let names =
        Vec::from_iter(names.filter_map(|name| if let GeneralName::DNSName(name) = name { Some(*name) } else { None }));
    if !names.iter().any(|name| host.is_covered_by(name)) {
        return Err(format!("the first certificate of the chain is for {names:?}"));
    }
    let key = PrivateKeyDer::from_pem_slice(&without_mark(key))
        .map_err(|_| "the key must be PEM, in UTF-8 and without a password")?;
    CertifiedKey::from_der(chain.clone(), key.clone_key(), &rustls::crypto::aws_lc_rs::default_provider())
        .map_err(|_| "the key is not that of the first certificate, or of a kind that TLS no longer allows")?;
    let key_tag = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    let encode = |tag: &str, der: &[u8]| pem::encode(&pem::Pem::new(tag, der));
    let [not_before, not_after] = [leaf.validity().not_before, leaf.validity().not_after]
        .map(|time| Timestamp::from_second(time.timestamp()).unwrap_or(Timestamp::MAX));
    Ok(Issued {
        issuer,
        chain: chain.iter().map(|certificate| encode("CERTIFICATE", certificate)).collect(),
        key: Payload(encode(key_tag, key.secret_der()).into_bytes()),
        not_before,
        not_after,
    })
}
