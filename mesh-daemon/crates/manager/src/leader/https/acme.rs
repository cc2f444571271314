//! Orders one certificate by ACME (RFC 8555), with the challenge `http-01`.
//!
//! The answer to a challenge is its token and the thumbprint of the account key. Every proxy has that from its start, so none is told of an order.

use std::time::Duration;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Error, Identifier, Key, NewOrder, Order, OrderStatus, RetryPolicy,
};
use mesh_model::https::certificate::HttpsKeys;
use mesh_model::https::{CHALLENGE_PATH, Host};
use mesh_model::payload::Payload;
use rustls::pki_types::PrivatePkcs8KeyDer;

/// The time for an order, with all its requests.
const ORDER_TIMEOUT: Duration = Duration::from_secs(90);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The characters of an authority's message that are kept.
const MAX_MESSAGE_LEN: usize = 400;

/// Why an order has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum OrderError {
    #[error("the authority has not found the swarm at port 80 of that name: check its DNS records ({0})")]
    Validation(String),
    #[error("the authority has refused the order ({0})")]
    Refused(String),
    #[error("the authority offers no challenge by HTTP")]
    NoChallenge,
    #[error("the authority has not finished the order within {} s", ORDER_TIMEOUT.as_secs())]
    Timeout,
    #[error("failed to talk to the authority")]
    Exchange(#[source] Error),
}

impl From<Error> for OrderError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => Self::Refused(detail(&problem)),
            Error::Timeout(_) => Self::Timeout,
            other => Self::Exchange(other),
        }
    }
}

/// An authority quotes what the name's present server has answered, which may be anything.
fn detail(problem: &instant_acme::Problem) -> String {
    let text = problem.detail.as_deref().or(problem.r#type.as_deref()).unwrap_or("no reason given");
    text.chars().take(MAX_MESSAGE_LEN).map(|sign| if sign.is_control() { ' ' } else { sign }).collect()
}

/// A key, and its thumbprint (RFC 7638). The library tells that only of an account, which a swarm with private names never opens.
pub(super) fn new_account_key() -> Result<(Payload, String), Error> {
    let (_, pkcs8) = Key::generate_pkcs8()?;
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.secret_pkcs8_der());
    let point = pair.map_err(|_| Error::KeyRejected)?.public_key().as_ref().to_vec();
    // SEC 1 section 2.3.3: one byte for the form, and then both coordinates.
    let coordinates = point.get(1..).unwrap_or_default();
    let [x, y] = <[&[u8]; 2]>::from(coordinates.split_at(coordinates.len() / 2)).map(|it| URL_SAFE_NO_PAD.encode(it));
    let jwk = format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#);
    let thumbprint = URL_SAFE_NO_PAD.encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, jwk.as_bytes()));
    Ok((Payload(pkcs8.secret_pkcs8_der().to_vec()), thumbprint))
}

/// Opens the account of the swarm's key, or finds it again. That accepts the authority's terms.
pub(super) async fn account(keys: &HttpsKeys, directory: &str) -> Result<Account, OrderError> {
    let pkcs8 = PrivatePkcs8KeyDer::from(keys.account_key.0.clone());
    let key = (Key::from_pkcs8_der(pkcs8.clone_key())?, pkcs8.into());
    let opened = tokio::time::timeout(ORDER_TIMEOUT, Account::builder()?.create_from_key(key, directory.to_owned()));
    Ok(opened.await.map_err(|_| OrderError::Timeout)??.0)
}

/// A chain and its key, both PEM.
pub(super) async fn order(account: &Account, host: &Host) -> Result<[String; 2], OrderError> {
    let retries = RetryPolicy::new().backoff(1.5).timeout(ORDER_TIMEOUT);
    let ordered = async {
        let mut order = account.new_order(&NewOrder::new(&[Identifier::Dns(host.to_string())])).await?;
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending {
                authorization.challenge(ChallengeType::Http01).ok_or(OrderError::NoChallenge)?.set_ready().await?;
            }
        }
        match order.poll_ready(&retries).await {
            Ok(OrderStatus::Ready) => {}
            Ok(_) | Err(Error::Api(_)) => return Err(OrderError::Validation(failed_challenge(&mut order).await?)),
            Err(error) => return Err(error.into()),
        }
        let key = order.finalize().await?;
        Ok([order.poll_certificate(&retries).await?, key])
    };
    tokio::time::timeout(ORDER_TIMEOUT, ordered).await.map_err(|_| OrderError::Timeout)?
}

async fn failed_challenge(order: &mut Order) -> Result<String, Error> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(String::new()) };
    let challenges = &authorization.refresh().await?.challenges;
    Ok(challenges.iter().find_map(|challenge| challenge.error.as_ref()).map(detail).unwrap_or_default())
}

/// Whether a name leads from here to a proxy of this swarm. An authority may see it otherwise, so this only chooses the time of an order.
pub(super) async fn is_reached(keys: &HttpsKeys, host: &Host) -> bool {
    let token = rand::random::<u64>();
    let probe = async {
        let client =
            reqwest::Client::builder().timeout(PROBE_TIMEOUT).redirect(reqwest::redirect::Policy::none()).build()?;
        // The name may still lead to a stranger, who could send without end.
        client.get(format!("http://{host}{CHALLENGE_PATH}{token}")).send().await?.chunk().await
    };
    probe.await.is_ok_and(|answer| answer.is_some_and(|body| body == format!("{token}.{}", keys.thumbprint)))
}
