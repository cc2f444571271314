//! Converts secrets and configs.

use super::{decode_original, encode_original, time, version};
use crate::api::error::Error;
use crate::api::types;
use crate::model::meta::Annotations;
use crate::model::payload::{Config, Payload, PayloadSpec, Secret, Templating};

/// Converts a secret spec to the model.
pub(in crate::api) fn payload_of_secret(spec: &types::SecretSpec) -> Result<PayloadSpec, Error> {
    let mut original = spec.clone();
    // Only the model holds the data, because it keeps the data secret.
    original.data.clear();
    Ok(PayloadSpec {
        annotations: Annotations { name: spec.name.clone(), labels: spec.labels.clone() },
        data: data(&spec.data)?,
        templating: spec.templating.as_ref().map(driver),
        driver: spec.driver.as_ref().map(driver),
        docker: encode_original(&original)?,
    })
}

/// Converts a config spec to the model.
pub(in crate::api) fn payload_of_config(spec: &types::ConfigSpec) -> Result<PayloadSpec, Error> {
    let mut original = spec.clone();
    original.data.clear();
    Ok(PayloadSpec {
        annotations: Annotations { name: spec.name.clone(), labels: spec.labels.clone() },
        data: data(&spec.data)?,
        templating: spec.templating.as_ref().map(driver),
        driver: None,
        docker: encode_original(&original)?,
    })
}

fn data(text: &str) -> Result<Payload, Error> {
    types::base64::decode(text).map(Payload).ok_or_else(|| Error::bad("invalid JSON: Data is not base64"))
}

fn driver(driver: &types::Driver) -> Templating {
    Templating { name: driver.name.clone(), options: driver.options.clone() }
}

/// Converts a secret without its data, which only tasks receive.
pub(in crate::api) fn secret(secret: &Secret) -> types::Secret {
    types::Secret {
        id: secret.id.to_string(),
        version: version(secret.meta.version),
        created_at: time(secret.meta.created_at),
        updated_at: time(secret.meta.updated_at),
        spec: secret_spec(&secret.spec),
        ..types::Secret::default()
    }
}

fn secret_spec(spec: &PayloadSpec) -> types::SecretSpec {
    let sent: types::SecretSpec = decode_original(spec.docker.as_ref()).unwrap_or_default();
    types::SecretSpec {
        name: spec.annotations.name.clone(),
        labels: spec.annotations.labels.clone(),
        data: String::new(),
        ..sent
    }
}

/// Converts a config, including its data.
pub(in crate::api) fn config(config: &Config) -> types::Config {
    types::Config {
        id: config.id.to_string(),
        version: version(config.meta.version),
        created_at: time(config.meta.created_at),
        updated_at: time(config.meta.updated_at),
        spec: config_spec(&config.spec),
        ..types::Config::default()
    }
}

fn config_spec(spec: &PayloadSpec) -> types::ConfigSpec {
    let sent: types::ConfigSpec = decode_original(spec.docker.as_ref()).unwrap_or_default();
    types::ConfigSpec {
        name: spec.annotations.name.clone(),
        labels: spec.annotations.labels.clone(),
        data: types::base64::encode(&spec.data.0),
        ..sent
    }
}
