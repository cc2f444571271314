//! The rules of specs: defaults, validation, conversion, and what each change does to the store.
//!
//! Each rule is a function of a view or of a transaction. None knows HTTP, a clock or another node, so the API and the leader apply
//! the same ones. Their caller brings the time, random ids and what the nodes have answered, and runs a transaction with [`commit`].

pub mod access_rules;
pub mod convert;
pub mod deployments;
mod error;
mod find_object;
pub mod https;
pub mod ignored;
pub mod import;
pub mod one_off;
pub mod pushed_images;
pub mod revisions;
pub mod services;

use mesh_api_types as types;
use mesh_store::{Store, Tx};
use parking_lot::Mutex;

pub use self::error::{Code, Error};
pub use self::find_object::find;

/// Runs an atomic transaction, and waits until a quorum has committed it. With a `term`, only the leader of that term can commit it.
///
/// # Errors
///
/// The error of `run`, or else that of the store.
pub async fn commit<R, E: From<mesh_store::Error>>(
    store: &Store,
    term: Option<u64>,
    run: impl Fn(&mut Tx) -> Result<R, E>,
) -> Result<R, E> {
    let refusal = Mutex::new(None);
    let keep = |error| {
        *refusal.lock() = Some(error);
        mesh_store::Error::Refused(String::new())
    };
    let done = store.update_fenced(term, |tx| run(tx).map_err(keep)).await;
    done.map_err(|error| match (error, refusal.lock().take()) {
        (mesh_store::Error::Refused(_), Some(refusal)) => refusal,
        (error, _) => error.into(),
    })
}
