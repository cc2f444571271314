//! Registry credentials of a service: sent with a request, stored with the spec, and never returned.

use axum::http::HeaderMap;
use mesh_model::payload::Payload;
use mesh_model::service::Service;
use mesh_runtime::images::Credentials;

use crate::http::error::Error;
use crate::http::query::Params;
use crate::local::images::registry_auth;

/// The credentials in a request; None if they are missing or anonymous.
pub(super) fn from_headers(headers: &HeaderMap) -> Result<Option<Payload>, Error> {
    registry_auth(headers)?.map_or(Ok(None), from_json)
}

pub(super) fn from_json(json: Vec<u8>) -> Result<Option<Payload>, Error> {
    let credentials = Credentials::of_docker(&json).map_err(|error| Error::bad(error.to_string()))?;
    Ok((credentials != Credentials::Anonymous).then_some(Payload(json)))
}

/// How a service update affects the stored credentials.
pub(super) enum AuthChange {
    /// Replace them.
    New(Payload),
    /// Keep those of the current spec.
    Keep,
    /// Use those of the previous spec.
    Previous,
}

impl AuthChange {
    pub(super) fn new(headers: &HeaderMap, params: &Params) -> Result<Self, Error> {
        if let Some(new) = from_headers(headers)? {
            return Ok(Self::New(new));
        }
        match params.get("registryAuthFrom").unwrap_or_default() {
            "" | "spec" => Ok(Self::Keep),
            "previous-spec" => Ok(Self::Previous),
            other => Err(Error::bad(format!("unsupported registryAuthFrom value: {other}"))),
        }
    }

    /// The credentials of `service` after the update.
    pub(super) fn of(&self, service: &Service) -> Option<Payload> {
        match self {
            Self::New(new) => Some(new.clone()),
            Self::Keep => service.spec.task.registry_auth.clone(),
            Self::Previous => service.previous_spec.as_ref().and_then(|previous| previous.task.registry_auth.clone()),
        }
    }
}
