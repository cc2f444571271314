//! Operations on the cluster's CA state: root rotation, join tokens, and the choice of the signing root.
//!
//! Pure: the caller reads [`RootCa`] from the store and writes the result back.
//!
//! A rotation has these steps:
//!
//! 1. The transaction that requests the rotation also starts it. The docker CLI checks right after its request, and would take a
//!    later start for completion.
//! 2. The old root cross-signs the new one. Both are trusted, and new certificates come from the new root.
//! 3. Sessions tell the nodes to renew. Each node confirms its new certificate itself, since the manager's answer may be lost.
//! 4. When all unexpired nodes have confirmed, the leader removes the old root and issues new join tokens. It waits for absent
//!    nodes, because they could never learn the new root afterwards.
//! 5. Connections that depend on the old root close within a second, and reconnect.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use mesh_model::cluster::{JoinTokens, RootCa, RootRotation};
use mesh_model::node::{Role, TlsDescription};
use mesh_model::payload::Payload;
use thiserror::Error;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::cipher::CipherError;
use super::peer::{KeyId, Peer};
use super::root::{self, Root, RootError, Subject, certificates, root_digest};
use super::token::JoinToken;

/// Reasons to reject a requested rotation.
#[derive(Debug, Error)]
pub enum RotationError {
    /// A key was supplied without a certificate.
    #[error("if a signing CA key is provided, the signing CA cert must also be provided")]
    NoCertificate,
    /// A certificate was supplied without a key, for which Swarm would use an external CA.
    #[error("the signing CA cert needs its key: signing by an external CA is not supported")]
    NoKey,
    /// An external CA was configured.
    #[error(
        "external CAs are not supported: give the root and its key (`swarm ca --rotate --ca-cert FILE --ca-key FILE`)"
    )]
    External,
    /// The certificate expires within a year.
    #[error("CA certificate expires too soon")]
    Ends,
    /// Certificate and key do not form a valid root.
    #[error("the signing CA cert and key cannot be used")]
    Root(#[source] RootError),
}

/// Errors of operations on the CA state.
#[derive(Debug, Error)]
pub enum TrustError {
    /// The root cannot be loaded or fails to sign.
    #[error("the cluster's root CA")]
    Root(#[source] RootError),
    /// The new root of a rotation is unusable.
    #[error("the new root CA")]
    NewRoot(#[source] RootError),
    /// The random number generator failed.
    #[error("generate a join token")]
    Token(#[source] CipherError),
    /// The requested rotation is invalid.
    #[error(transparent)]
    InvalidRotation(#[from] RotationError),
    /// The root's private key is missing.
    #[error("the cluster does not have the key of its root CA")]
    NoKey,
    /// There is no rotation to finish.
    #[error("no root CA rotation is in progress")]
    NoRotation,
    /// The time is before 1970 or after 9999.
    #[error("the clock of this machine is out of range")]
    Time,
}

/// Generates the root and join tokens of a new cluster.
///
/// # Errors
/// If key generation fails.
pub fn bootstrap(now: SystemTime) -> Result<RootCa, TrustError> {
    with_root(&Root::create(now).map_err(TrustError::Root)?)
}

fn with_root(root: &Root) -> Result<RootCa, TrustError> {
    let token = || JoinToken::generate(root.digest()).map(|token| token.to_string()).map_err(TrustError::Token);
    Ok(RootCa {
        certificate: root.certificate().to_owned(),
        key: Payload(root.key().into_bytes()),
        digest: format!("sha256:{}", root.digest()),
        join_tokens: JoinTokens { worker: token()?, manager: token()? },
        rotation: None,
        last_forced_rotation: 0,
    })
}

/// All trusted roots, PEM: the current root, then the new one during a rotation.
pub fn roots(ca: &RootCa) -> String {
    let new = ca.rotation.as_ref().map_or("", |rotation| &rotation.certificate);
    format!("{}{new}", ca.certificate)
}

/// Replaces the join token of a role. Nodes that have joined are not affected.
///
/// # Errors
/// If the random number generator fails.
pub fn rotate_token(ca: &mut RootCa, role: Role) -> Result<(), TrustError> {
    let token = JoinToken::generate(root_digest(&ca.certificate)).map_err(TrustError::Token)?.to_string();
    match role {
        Role::Worker => ca.join_tokens.worker = token,
        Role::Manager => ca.join_tokens.manager = token,
    }
    Ok(())
}

/// The role that a token grants; None if it is not valid for this cluster.
pub fn role_of_token(ca: &RootCa, token: &JoinToken) -> Option<Role> {
    let is = |own: &str| own.parse::<JoinToken>().is_ok_and(|own| own.is(token));
    // Always compare both, to avoid a timing side channel.
    let (worker, manager) = (is(&ca.join_tokens.worker), is(&ca.join_tokens.manager));
    if manager { Some(Role::Manager) } else { worker.then_some(Role::Worker) }
}

/// Signs a node's CSR and returns the chain, PEM.
///
/// # Errors
/// If the root is unusable or lacks its key, or the CSR is invalid.
pub fn issue(ca: &RootCa, csr: &str, to: &Subject, now: SystemTime, validity: Duration) -> Result<String, TrustError> {
    let Some(rotation) = &ca.rotation else {
        return load(&ca.certificate, &ca.key)?.issue(csr, to, now, validity).map_err(TrustError::Root);
    };
    let new = load(&rotation.certificate, &rotation.key)?;
    let leaf = new.issue(csr, to, now, validity).map_err(TrustError::NewRoot)?;
    Ok(format!("{leaf}{}", rotation.cross_signed))
}

fn load(certificate: &str, key: &Payload) -> Result<Root, TrustError> {
    if key.0.is_empty() {
        return Err(TrustError::NoKey);
    }
    let key = std::str::from_utf8(&key.0).map_err(|_| TrustError::Root(RootError::Key))?;
    Root::load(certificate, key).map_err(TrustError::Root)
}

/// Starts a rotation to the given root, or to a generated one. Replaces any rotation in progress.
///
/// # Errors
/// If the new root is invalid, the current root's key is missing, or signing fails.
pub fn begin_rotation(ca: &mut RootCa, given: Option<Root>, now: SystemTime) -> Result<(), TrustError> {
    let old = load(&ca.certificate, &ca.key)?;
    let new = match given {
        Some(root) => root,
        None => Root::create(now).map_err(TrustError::NewRoot)?,
    };
    let cross_signed = old.cross_sign(&new, now).map_err(TrustError::NewRoot)?;
    ca.rotation = Some(RootRotation {
        certificate: new.certificate().to_owned(),
        key: Payload(new.key().into_bytes()),
        cross_signed,
        started_at: Some(Timestamp::try_from(now).map_err(|_| TrustError::Time)?),
    });
    Ok(())
}

/// Whether the newest root issued a node's certificate. A rotation is complete when this holds for all nodes.
pub fn has_renewed(ca: &RootCa, node: &TlsDescription) -> bool {
    let staying = ca.rotation.as_ref().map_or(&ca.certificate, |rotation| &rotation.certificate);
    public_key(staying).is_some_and(|key| key == node.cert_issuer_public_key)
}

/// Whether the newest root issued a peer's certificate. If not, the peer should renew.
pub fn is_current(ca: &RootCa, peer: &Peer) -> bool {
    let staying = ca.rotation.as_ref().map_or(&ca.certificate, |rotation| &rotation.certificate);
    key_id(staying).is_some_and(|key| key == peer.issuer)
}

/// Drops the old root and generates new join tokens.
///
/// # Errors
/// If there is no rotation, or its root does not load.
pub fn finish_rotation(ca: &mut RootCa) -> Result<(), TrustError> {
    let rotation = ca.rotation.as_ref().ok_or(TrustError::NoRotation)?;
    let new = load(&rotation.certificate, &rotation.key)?;
    *ca = RootCa { last_forced_rotation: ca.last_forced_rotation, ..with_root(&new)? };
    Ok(())
}

/// The TLS description that a node reports. None if its issuer is in neither `chain` nor `roots`.
pub fn issuer_of(chain: &str, roots: &str) -> Option<TlsDescription> {
    let chain = certificates(chain)?;
    let own = Peer::from_certificate(chain.first()?.contents()).ok()?;
    let known = certificates(roots)?;
    known.iter().chain(chain.iter().skip(1)).find_map(|block| {
        let (_, issuer) = X509Certificate::from_der(block.contents()).ok()?;
        (root::key_id(&issuer)? == own.issuer).then(|| TlsDescription {
            trust_root: roots.to_owned(),
            cert_issuer_subject: STANDARD.encode(issuer.subject().as_raw()),
            cert_issuer_public_key: STANDARD.encode(issuer.public_key().raw),
        })
    })
}

/// The subject key identifier of a root.
fn key_id(certificate: &str) -> Option<KeyId> {
    let block = pem::parse(certificate).ok()?;
    let (_, parsed) = X509Certificate::from_der(block.contents()).ok()?;
    root::key_id(&parsed)
}

/// The public key of a certificate, as [`TlsDescription`] has it.
fn public_key(certificate: &str) -> Option<String> {
    let block = pem::parse(certificate).ok()?;
    let (_, parsed) = X509Certificate::from_der(block.contents()).ok()?;
    Some(STANDARD.encode(parsed.public_key().raw))
}
