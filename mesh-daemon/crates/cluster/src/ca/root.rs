//! The root CA: a P-256 key and a self-signed certificate. Signs node certificates and cross-signs other roots.
//!
//! Never authorises a request: `trust::authority` does.

use std::time::{Duration, SystemTime};

use aws_lc_rs::digest;
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::node::Role;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType,
};
use thiserror::Error;
use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::peer::{KeyId, time, unit};
use super::token::RootDigest;

/// The common name of the root, as in SwarmKit.
const ROOT_NAME: &str = "swarm-ca";
const ROOT_VALIDITY: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Certificates are backdated to tolerate clock skew.
const BACKDATED: Duration = Duration::from_secs(3600);
/// A P-256 CSR is under 1 KiB.
const MAX_CSR: usize = 16 * 1024;

/// Errors of creating, loading or using a root CA.
#[derive(Debug, Error)]
pub enum RootError {
    /// The certificate is invalid.
    #[error("root certificate: {0}")]
    Certificate(&'static str),
    /// The key is not a P-256 key.
    #[error("root key is not an ECDSA P-256 key in PEM format")]
    Key,
    /// Key and certificate do not belong together.
    #[error("root key does not belong to the root certificate")]
    Pair,
    /// The CSR is malformed, too long, or has an invalid signature.
    #[error("certificate signing request: {0}")]
    Request(&'static str),
    /// A name is not valid in a certificate.
    #[error("\"{0}\" is not a valid name in a certificate")]
    Name(String),
    /// Signing failed.
    #[error("sign {what}")]
    Sign {
        /// The kind of certificate.
        what: &'static str,
        /// The cause.
        #[source]
        source: rcgen::Error,
    },
}

/// The subject of a node certificate. The subject in the CSR is ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The node's id.
    pub node: NodeId,
    /// The node's role.
    pub role: Role,
    /// The cluster's id.
    pub cluster: ClusterId,
}

/// A root with its key.
#[derive(Debug)]
pub struct Root {
    certificate: String,
    key_id: KeyId,
    name: DistinguishedName,
    not_after: SystemTime,
    issuer: Issuer<'static, KeyPair>,
}

impl Root {
    /// Generates a root that is valid for 20 years.
    ///
    /// # Errors
    /// If key generation fails.
    pub fn create(now: SystemTime) -> Result<Self, RootError> {
        let sign = |source| RootError::Sign { what: "a new root", source };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(sign)?;
        let certificate = authority(now).self_signed(&key).map_err(sign)?.pem();
        Self::load(&certificate, &key.serialize_pem())
    }

    /// Reads certificate and key, both PEM.
    ///
    /// # Errors
    /// If either is invalid, or they do not match.
    pub fn load(certificate: &str, key: &str) -> Result<Self, RootError> {
        // PKCS #8, or as openssl's `ecparam -genkey` writes it.
        // `openssl ecparam` writes the curve's parameters first.
        let blocks = pem::parse_many(key).map_err(|_| RootError::Key)?;
        let key = blocks.iter().find(|block| block.tag().ends_with("PRIVATE KEY")).ok_or(RootError::Key)?;
        let key =
            KeyPair::from_pem_and_sign_algo(&pem::encode(key), &PKCS_ECDSA_P256_SHA256).map_err(|_| RootError::Key)?;
        let block = single(certificate)?;
        let (_, parsed) = X509Certificate::from_der(block.contents())
            .map_err(|_| RootError::Certificate("not an X.509 certificate"))?;
        if !parsed.is_ca() {
            return Err(RootError::Certificate("not a CA certificate"));
        }
        if *parsed.public_key().subject_public_key.data != *key.der_bytes() {
            return Err(RootError::Pair);
        }
        let key_id = key_id(&parsed).ok_or(RootError::Certificate("has no key identifier"))?;
        let name = name(&parsed).ok_or(RootError::Certificate("its subject cannot be re-encoded for cross-signing"))?;
        let not_after = time(parsed.validity().not_after.timestamp());
        let issuer = Issuer::from_ca_cert_der(&block.contents().into(), key)
            .map_err(|_| RootError::Certificate("not a CA certificate"))?;
        Ok(Self { certificate: canonical_pem(&[block]), key_id, name, not_after, issuer })
    }

    /// The certificate, PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// The private key, PEM. Its holder can impersonate any node.
    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// The authority key identifier of the certificates that this root signs.
    pub fn key_id(&self) -> &KeyId {
        &self.key_id
    }

    /// The expiry time.
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// The digest that join tokens carry.
    pub fn digest(&self) -> RootDigest {
        root_digest(&self.certificate)
    }

    /// Cross-signs another root, so that nodes that trust this root accept the other's certificates.
    ///
    /// # Errors
    /// If signing fails.
    pub fn cross_sign(&self, other: &Self, now: SystemTime) -> Result<String, RootError> {
        // Certificates refer to their issuer by subject and key identifier, so both must be preserved.
        let mut params = authority(now);
        params.distinguished_name = other.name.clone();
        params.key_identifier_method = KeyIdMethod::PreSpecified(other.key_id.0.clone());
        let signed = params
            .signed_by(other.issuer.key(), &self.issuer)
            .map_err(|source| RootError::Sign { what: "a cross-signed root", source })?;
        if subject_of(signed.der()) != subject_of(single(&other.certificate)?.contents()) {
            return Err(RootError::Certificate("its subject cannot be re-encoded for cross-signing"));
        }
        Ok(signed.pem())
    }

    /// Issues a node certificate (PEM) for the key in a CSR.
    ///
    /// # Errors
    /// If the CSR is invalid, its key is not P-256, or a subject name is invalid.
    pub fn issue(&self, csr: &str, to: &Subject, now: SystemTime, validity: Duration) -> Result<String, RootError> {
        if csr.len() > MAX_CSR {
            return Err(RootError::Request("too long"));
        }
        let mut request = CertificateSigningRequestParams::from_pem(csr)
            .map_err(|_| RootError::Request("malformed, or not signed by its own key"))?;
        if request.public_key.algorithm() != &PKCS_ECDSA_P256_SHA256 {
            return Err(RootError::Request("the key is not ECDSA P-256"));
        }
        request.params = node(to, now, validity)?;
        request
            .signed_by(&self.issuer)
            .map(|certificate| certificate.pem())
            .map_err(|source| RootError::Sign { what: "a node's certificate", source })
    }
}

/// The SHA-256 of a root's PEM text, as used in join tokens.
pub fn root_digest(pem: &str) -> RootDigest {
    let hash = digest::digest(&digest::SHA256, pem.as_bytes());
    let mut bytes = [0; 32];
    bytes.copy_from_slice(hash.as_ref());
    RootDigest(bytes)
}

/// Canonical PEM: lines of 64 characters with LF endings. Digests are computed over this form.
pub(super) fn canonical_pem(blocks: &[pem::Pem]) -> String {
    pem::encode_many_config(blocks, pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF))
}

/// Parses a PEM bundle; None if it is empty or contains anything but certificates.
pub(super) fn certificates(pem: &str) -> Option<Vec<pem::Pem>> {
    let blocks = pem::parse_many(pem).ok()?;
    let certificate =
        |block: &pem::Pem| block.tag() == "CERTIFICATE" && X509Certificate::from_der(block.contents()).is_ok();
    (!blocks.is_empty() && blocks.iter().all(certificate)).then_some(blocks)
}

pub(super) fn key_id(certificate: &X509Certificate<'_>) -> Option<KeyId> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(identifier) => Some(KeyId(identifier.0.to_vec())),
        _ => None,
    })
}

/// The one certificate of a PEM text.
fn single(pem: &str) -> Result<pem::Pem, RootError> {
    match <[pem::Pem; 1]>::try_from(pem::parse_many(pem).unwrap_or_default()) {
        Ok([block]) => Ok(block),
        Err(blocks) if blocks.is_empty() => Err(RootError::Certificate("not PEM")),
        Err(_) => Err(RootError::Certificate("more than one certificate, expected a single root")),
    }
}

fn subject_of(der: &[u8]) -> Option<Vec<u8>> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    Some(parsed.subject().as_raw().to_vec())
}

/// Copies a certificate's subject so that it re-encodes to the same bytes.
fn name(certificate: &X509Certificate<'_>) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for part in certificate.subject().iter_attributes() {
        let kind = DnType::CustomDnType(part.attr_type().iter()?.collect());
        let text = part.as_str().ok()?;
        let value = match part.attr_value().tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => return None,
        };
        name.push(kind, value);
    }
    Some(name)
}

fn authority(now: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, ROOT_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Nothing renews it, so it must not depend on a clock that may be ahead.
    params.not_before = SystemTime::UNIX_EPOCH.into();
    params.not_after = (now + ROOT_VALIDITY).into();
    params.use_authority_key_identifier_extension = true;
    params
}

/// Parameters of a node certificate. As in SwarmKit, the SANs are the role, the node id and, for managers, the CA name.
fn node(to: &Subject, now: SystemTime, validity: Duration) -> Result<CertificateParams, RootError> {
    let mut params = CertificateParams::default();
    let node = to.node.to_string();
    let mut names = vec![unit(to.role), &node];
    if to.role == Role::Manager {
        names.push(ROOT_NAME);
    }
    for name in names {
        let text = name.try_into().map_err(|_| RootError::Name(name.to_owned()))?;
        params.subject_alt_names.push(SanType::DnsName(text));
    }
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, to.cluster.to_string());
    params.distinguished_name.push(DnType::OrganizationalUnitName, unit(to.role));
    params.distinguished_name.push(DnType::CommonName, node);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = (now - BACKDATED).into();
    params.not_after = (now + validity).into();
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
