//! Registry credentials of a service: sent with a request, stored with the spec, and never returned.

use mesh_images::Credentials;
use mesh_model::payload::Payload;
use mesh_model::service::Service;

use crate::Error;

/// The credentials to store for the JSON that a client has sent. None if they are anonymous.
pub fn from_json(json: Vec<u8>) -> Result<Option<Payload>, Error> {
    let credentials = Credentials::of_docker(&json).map_err(|error| Error::bad(error.to_string()))?;
    Ok((credentials != Credentials::Anonymous).then_some(Payload(json)))
}

/// How a service update affects the stored credentials.
pub enum AuthChange {
    /// Replace them.
    New(Payload),
    /// Keep those of the current spec.
    Keep,
    /// Use those of the previous spec.
    Previous,
}

impl AuthChange {
    /// The credentials of `service` after the update.
    pub(super) fn of(&self, service: &Service) -> Option<Payload> {
        match self {
            Self::New(new) => Some(new.clone()),
            Self::Keep => service.spec.task.registry_auth.clone(),
            Self::Previous => service.previous_spec.as_ref().and_then(|previous| previous.task.registry_auth.clone()),
        }
    }
}
