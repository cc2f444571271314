//! Converts secrets and configs.

use mesh_model::meta::{Annotations, Meta};
use mesh_model::payload::{Config, Payload, PayloadSpec, Secret, Templating};

use super::{decode_original, encode_original, time, version};
use crate::{Error, types};

/// Converts the spec of a secret or config to the model.
pub fn payload_spec(spec: &types::PayloadSpec) -> Result<PayloadSpec, Error> {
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

fn data(text: &str) -> Result<Payload, Error> {
    types::base64::decode(text).map(Payload).ok_or_else(|| Error::bad("invalid JSON: Data is not base64"))
}

fn driver(driver: &types::Driver) -> Templating {
    Templating { name: driver.name.clone(), options: driver.options.clone() }
}

/// Converts a secret without its data, which only tasks receive.
pub fn secret(secret: &Secret) -> types::Payload {
    payload(secret.id.to_string(), &secret.meta, &secret.spec, &[])
}

/// Converts a config, including its data.
pub fn config(config: &Config) -> types::Payload {
    payload(config.id.to_string(), &config.meta, &config.spec, &config.spec.data.0)
}

fn payload(id: String, meta: &Meta, spec: &PayloadSpec, shown: &[u8]) -> types::Payload {
    types::Payload {
        id,
        version: version(meta.version),
        created_at: time(meta.created_at),
        updated_at: time(meta.updated_at),
        spec: types::PayloadSpec {
            name: spec.annotations.name.clone(),
            labels: spec.annotations.labels.clone(),
            data: types::base64::encode(shown),
            ..decode_original(spec.docker.as_ref()).unwrap_or_default()
        },
        ..types::Payload::default()
    }
}
