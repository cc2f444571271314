//! TLS for one registry, from a directory in Docker's layout: `*.crt` are CAs, `NAME.cert` and `NAME.key` a client certificate.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use x509_parser::parse_x509_certificate;

use super::options::Endpoint;
use crate::ImageError;

/// A registry is refused if its certificate files are larger in total.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// The content of a registry's certificate directory.
#[derive(Default, PartialEq, Eq)]
pub(super) struct CertFiles(BTreeMap<PathBuf, Vec<u8>>);

impl CertFiles {
    /// Reads the endpoint's directory, which need not exist. Blocks.
    pub(super) fn read(endpoint: &Endpoint) -> Result<Self, ImageError> {
        let mut files = Self::default();
        let mut found = 0;
        let Some(directory) = &endpoint.certs_dir else { return Ok(files) };
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(files),
            entries => entries.map_err(ImageError::file("list", directory))?,
        };
        for path in entries.flatten().map(|entry| entry.path()) {
            if !matches!(extension(&path), "crt" | "cert" | "key") {
                continue;
            }
            let mut bytes = Vec::new();
            let read = File::open(&path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
            found += read.map_err(ImageError::file("read", &path))? as u64;
            if found > MAX_FILE_BYTES {
                return Err(invalid(&path, format!("the directory exceeds the limit of {MAX_FILE_BYTES} bytes")));
            }
            files.0.insert(path, bytes);
        }
        Ok(files)
    }

    /// Builds the TLS configuration. The first call blocks to load the system's CAs.
    pub(super) fn client_config(&self, endpoint: &Endpoint) -> Result<ClientConfig, ImageError> {
        let mut listed = Vec::new();
        let mut identities = Vec::new();
        for (path, pem) in &self.0 {
            match extension(path) {
                "crt" => listed.extend(certificates(path, pem)?),
                "cert" => identities.push(self.identity(path, pem)?),
                _ => drop(self.sibling(path, "cert")?),
            }
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(listed.iter().cloned());
        let provider = aws_lc_rs::default_provider();
        let trust = (!endpoint.is_insecure).then(|| Trust {
            listed,
            roots,
            system: system_roots(),
            directory: endpoint.certs_dir.clone(),
        });
        let verifier = Arc::new(RegistryVerifier { trust, algorithms: provider.signature_verification_algorithms });
        let builder = ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| ImageError::Unsupported { what: "TLS", found: error.to_string() })?;
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        Ok(builder.with_client_cert_resolver(Arc::new(ClientCertificates(identities))))
    }

    fn identity(&self, path: &Path, pem: &[u8]) -> Result<Arc<CertifiedKey>, ImageError> {
        let (key_path, key) = self.sibling(path, "key")?;
        let key =
            PrivateKeyDer::from_pem_slice(key).map_err(|_| invalid(&key_path, "expected an unencrypted PEM key"))?;
        let key = aws_lc_rs::sign::any_supported_type(&key).map_err(|error| invalid(&key_path, error.to_string()))?;
        Ok(Arc::new(CertifiedKey::new(certificates(path, pem)?, key)))
    }

    /// The other file of a client certificate and its key.
    fn sibling(&self, path: &Path, extension: &str) -> Result<(PathBuf, &[u8]), ImageError> {
        let other = path.with_extension(extension);
        match self.0.get(&other) {
            Some(bytes) => Ok((other, bytes)),
            None => Err(invalid(path, format!("{} is missing (a CA needs the extension .crt)", other.display()))),
        }
    }
}

fn extension(path: &Path) -> &str {
    path.extension().and_then(|extension| extension.to_str()).unwrap_or_default()
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, ImageError> {
    let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| invalid(path, "expected PEM certificates"))
}

fn invalid(path: &Path, why: impl Into<String>) -> ImageError {
    ImageError::Certificate { path: path.to_owned(), why: why.into() }
}

fn system_roots() -> &'static RootCertStore {
    static ROOTS: OnceLock<RootCertStore> = OnceLock::new();
    static NONE: RootCertStore = RootCertStore { roots: Vec::new() };
    ROOTS.get().unwrap_or_else(|| {
        let mut roots = RootCertStore::empty();
        let loaded = rustls_native_certs::load_native_certs();
        roots.add_parsable_certificates(loaded.certs);
        if roots.is_empty() {
            // Not cached, so that installing them needs no restart.
            tracing::warn!(errors = ?loaded.errors, "registry client: the system has no CA certificates");
            return &NONE;
        }
        ROOTS.get_or_init(|| roots)
    })
}

#[derive(Debug)]
struct RegistryVerifier {
    /// What the server is verified against; None for an insecure registry.
    trust: Option<Trust>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct Trust {
    /// The certificates of the `*.crt` files.
    listed: Vec<CertificateDer<'static>>,
    /// The listed certificates as trust anchors.
    roots: RootCertStore,
    system: &'static RootCertStore,
    /// Where the `*.crt` files belong.
    directory: Option<PathBuf>,
}

impl Trust {
    /// Replaces webpki's codes for an unknown CA and a self-signed certificate by a message with the fix.
    fn explain(&self, certificate: &[u8], error: rustls::Error) -> rustls::Error {
        let is_self_signed = parse_x509_certificate(certificate)
            .is_ok_and(|(_, parsed)| parsed.issuer().as_raw() == parsed.subject().as_raw());
        let fix = match error {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
                "signed by an unknown authority: copy the CA certificate"
            }
            rustls::Error::InvalidCertificate(CertificateError::Other(_)) if is_self_signed => {
                "self-signed and not trusted: copy it"
            }
            // rustls has no variant for this error of webpki.
            rustls::Error::InvalidCertificate(CertificateError::Other(cause))
                if format!("{cause:?}").contains("CaUsedAsEndEntity") =>
            {
                "marked as a CA: reissue it with CA:FALSE, append it"
            }
            other => return other,
        };
        let path = self.directory.clone().unwrap_or_default().join("ca.crt");
        let text = format!("invalid peer certificate: {fix} to {}, or set --insecure-registry", path.display());
        rustls::Error::Other(rustls::OtherError(Arc::new(std::io::Error::other(text))))
    }
}

impl ServerCertVerifier for RegistryVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let verify =
            |roots| verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all);
        // `openssl req -x509` marks a self-signed certificate as a CA, and webpki refuses a CA as end entity.
        if trust.listed.iter().any(|listed| listed[..] == end_entity[..]) {
            verify_validity(end_entity, now)?;
        } else {
            verify(trust.system)
                .or_else(|error| if trust.roots.is_empty() { Err(error) } else { verify(&trust.roots) })
                .map_err(|error| trust.explain(end_entity, error))?;
        }
        verify_server_name(&parsed, server_name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match self.trust {
            Some(_) => rustls::crypto::verify_tls12_signature(message, cert, signed, &self.algorithms),
            // The signature of an unverified key proves nothing, and webpki cannot parse X.509 version 1.
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match self.trust {
            Some(_) => rustls::crypto::verify_tls13_signature(message, cert, signed, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn verify_validity(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    match now.as_secs().cast_signed() {
        now if now < parsed.validity().not_before.timestamp() => Err(CertificateError::NotValidYet),
        now if now > parsed.validity().not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

/// Presents the first certificate whose issuer the server accepts.
#[derive(Debug)]
struct ClientCertificates(Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for ClientCertificates {
    fn resolve(&self, issuers: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let is_accepted = |certificate: &CertificateDer<'_>| {
            parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| issuers.contains(&parsed.issuer().as_raw()))
        };
        self.0.iter().find(|identity| issuers.is_empty() || identity.cert.iter().any(is_accepted)).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}
