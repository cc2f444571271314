//! The rules of a service's spec, and the changes that store one.

pub mod auth;
mod autoscale;
mod check;
pub(crate) mod conflicts;
mod create;
mod data;
pub mod defaults;
mod extensions;
pub mod labels;
pub mod plan;
pub mod previous_spec;
pub mod put;
mod rejection;
pub(crate) mod resolve;
mod schedule;
mod update;
mod validate;
mod volumes;
mod warnings;

use mesh_model::service::Service;
use mesh_store::Tx;

pub use self::check::{check, check_alone};
pub use self::create::{complete, create};
pub use self::resolve::is_host;
pub use self::update::{Intent, RuleChange, Update, Updated};
pub use self::volumes::sought_volumes;
pub use self::warnings::{shadowed, warnings};
use crate::{Error, find};

/// Removes a service. The orchestrator removes its tasks.
pub fn remove(tx: &mut Tx, name: &str) -> Result<(), Error> {
    let service = find::<Service>(tx, name)?;
    crate::https::proxy::check_removal(tx, &service)?;
    Ok(tx.remove::<Service>(service.id)?)
}
