//! Mutual TLS 1.3 between nodes, with certificates that can be replaced at run time.
//!
//! Resumption, tickets and early data are disabled: a resumed session keeps its original identity, so a removed node
//! would keep its access.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use mesh_model::clock::Clock;
use mesh_model::id::ClusterId;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use thiserror::Error;
use tokio::sync::watch;

use crate::ca::{Keys, Peer, PeerError};

/// The only ALPN protocol: HTTP/2.
const PROTOCOL: &[u8] = b"h2";

/// Errors of building the TLS configuration.
#[derive(Debug, Error)]
pub enum TlsError {
    /// The roots are not certificates.
    #[error("trusted roots: not PEM certificates")]
    Roots,
    /// No root is usable as a trust anchor.
    #[error("load the trusted roots")]
    Verifier(#[source] rustls::client::VerifierBuilderError),
    /// The chain or the key is not PEM.
    #[error("this node's {0} is not PEM")]
    Pem(&'static str),
    /// The certificate is not a node certificate.
    #[error("this node's certificate")]
    Own(#[source] PeerError),
    /// rustls rejects the certificate or key.
    #[error("this node's certificate and key")]
    Tls(#[source] rustls::Error),
}

/// The node's TLS identity and trusted roots, shared by all connections. Updated on renewal or a change of roots; open
/// connections keep their old configuration.
#[derive(Debug)]
pub struct Credentials {
    clock: Clock,
    live: ArcSwap<ActiveConfig>,
    changed: watch::Sender<u64>,
}

/// The current TLS configuration.
#[derive(Debug)]
pub(super) struct ActiveConfig {
    pub(super) own: Peer,
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    roots: String,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Credentials {
    /// Creates credentials from the node's keys and trusted roots (PEM).
    ///
    /// # Errors
    /// If the keys or roots are invalid.
    pub fn new(keys: &Keys, roots: &str, clock: Clock) -> Result<Self, TlsError> {
        let live = ActiveConfig::new(keys, roots, &clock)?;
        Ok(Self { clock, live: ArcSwap::from_pointee(live), changed: watch::Sender::new(0) })
    }

    /// Replaces the keys and roots for new connections.
    ///
    /// # Errors
    /// If they are invalid; the old ones stay in use.
    pub fn install(&self, keys: &Keys, roots: &str) -> Result<(), TlsError> {
        self.live.store(Arc::new(ActiveConfig::new(keys, roots, &self.clock)?));
        self.changed.send_modify(|generation| *generation += 1);
        Ok(())
    }

    /// The identity in the current certificate.
    pub fn identity(&self) -> Peer {
        self.live.load().own.clone()
    }

    /// The roots that are trusted now, PEM.
    pub fn roots(&self) -> String {
        self.live.load().roots.clone()
    }

    /// Watches a counter that increases with each replacement.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Whether a chain presented earlier still verifies against the current roots.
    pub(super) fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, rest)) = chain.split_first() else { return false };
        let since = self.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.live.load().verifier.verify_client_cert(leaf, rest, UnixTime::since_unix_epoch(since)).is_ok()
    }

    pub(super) fn generation(&self) -> u64 {
        *self.changed.borrow()
    }

    pub(super) fn live(&self) -> Arc<ActiveConfig> {
        self.live.load_full()
    }

    pub(super) fn now(&self) -> SystemTime {
        self.clock.system_time()
    }
}

impl ActiveConfig {
    fn new(keys: &Keys, roots: &str, clock: &Clock) -> Result<Self, TlsError> {
        let store = Arc::new(store(roots)?);
        let provider = Arc::new(default_provider());
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(keys.chain.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| TlsError::Pem("certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(keys.key.as_bytes()).map_err(|_| TlsError::Pem("key"))?;
        let verifier = WebPkiClientVerifier::builder_with_provider(store.clone(), provider.clone())
            .allow_unauthenticated()
            .build()
            .map_err(TlsError::Verifier)?;
        let mut server = ServerConfig::builder_with_details(provider.clone(), Arc::new(Time(clock.clone())))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Tls)?
            .with_client_cert_verifier(Arc::new(AnyPeriodVerifier(verifier.clone())))
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(TlsError::Tls)?;
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        let own = keys.identity().map_err(TlsError::Own)?;
        let roots_of = WebPkiServerVerifier::builder_with_provider(store, provider.clone());
        let by_root = roots_of.build().map_err(TlsError::Verifier)?;
        let client = ClientConfig::builder_with_details(provider, Arc::new(Time(clock.clone())))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Tls)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(SwarmVerifier { cluster: own.cluster, by_root }))
            .with_client_auth_cert(chain, key)
            .map_err(TlsError::Tls)?;
        Ok(Self { own, server: Arc::new(server), client: Arc::new(finish(client)), roots: roots.to_owned(), verifier })
    }
}

/// Client configuration for a node that knows the roots (PEM) but has no certificate yet.
pub(super) fn anonymous(roots: &str, clock: &Clock) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = Arc::new(default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(store(roots)?), provider.clone())
        .build()
        .map_err(TlsError::Verifier)?;
    unauthenticated(provider, clock, verifier)
}

/// Client configuration without server verification, for fetching roots that are then checked against a join token.
/// Never send secrets over such a connection.
pub(super) fn insecure(clock: &Clock) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = Arc::new(default_provider());
    unauthenticated(provider.clone(), clock, Arc::new(InsecureVerifier(provider)))
}

fn unauthenticated(
    provider: Arc<CryptoProvider>,
    clock: &Clock,
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let client = ClientConfig::builder_with_details(provider, Arc::new(Time(clock.clone())))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(TlsError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    Ok(Arc::new(finish(client)))
}

fn finish(mut client: ClientConfig) -> ClientConfig {
    client.alpn_protocols = vec![PROTOCOL.to_vec()];
    client.resumption = Resumption::disabled();
    client.enable_early_data = false;
    client
}

fn store(roots: &str) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(roots.as_bytes()) {
        store.add(root.map_err(|_| TlsError::Roots)?).map_err(|_| TlsError::Roots)?;
    }
    Ok(store)
}

/// The node's clock, for rustls.
#[derive(Debug)]
struct Time(Clock);

impl TimeProvider for Time {
    fn current_time(&self) -> Option<UnixTime> {
        self.0.system_time().duration_since(SystemTime::UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}

/// Also accepts a certificate outside its validity period, if it is valid at the nearest time within. The server allows such a client only to renew.
#[derive(Debug)]
struct AnyPeriodVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for AnyPeriodVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let unix = |time: SystemTime| {
            UnixTime::since_unix_epoch(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
        };
        let nearest = Peer::from_certificate(end_entity)
            .map_or(now, |peer| now.max(unix(peer.not_before)).min(unix(peer.not_after)));
        self.0.verify_client_cert(end_entity, intermediates, nearest)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// Verifies against the roots. On failure, distinguishes a manager of another swarm (`ApplicationVerificationFailure`)
/// from one of this swarm whose root was rotated.
#[derive(Debug)]
struct SwarmVerifier {
    cluster: ClusterId,
    by_root: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for SwarmVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified = self.by_root.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        let is_of_another = || Peer::from_certificate(end_entity).is_ok_and(|peer| peer.cluster != self.cluster);
        match verified {
            Err(rustls::Error::InvalidCertificate(_)) if is_of_another() => {
                Err(CertificateError::ApplicationVerificationFailure.into())
            }
            other => other,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.by_root.verify_tls12_signature(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.by_root.verify_tls13_signature(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_root.supported_verify_schemes()
    }
}

/// Accepts any certificate whose private key the server holds.
#[derive(Debug)]
struct InsecureVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, cert, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
