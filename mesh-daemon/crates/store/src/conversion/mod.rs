//! Converts the objects that versions up to 0.3 have stored. No other code knows their forms.
//!
//! A log must replay as it did when it was written, and on every manager alike. So loading changes no object: the fields that the model has
//! dropped stay among its [unknown](mesh_model::unknown) ones. [`convert`] then rewrites the objects by ordinary transactions. A leader calls
//! it before it starts its controllers, and a recovery before it edits the state.

mod homes;
#[cfg(test)]
mod tests;

use mesh_model::cluster::Cluster;

use super::{Error, Store, Tables};

/// The format of a converted swarm. It is the first with volumes.
const CONVERTED: u32 = 8;

/// Whether [`convert`] has anything to do.
#[must_use]
pub fn is_due(view: &Tables) -> bool {
    view.cluster().is_some_and(|cluster| cluster.format < CONVERTED) || homes::exist(view)
}

/// Converts all objects. Each step finds its work in the objects, so the next call completes an interrupted one.
///
/// # Errors
///
/// If an old field cannot be decoded, or a write fails.
pub async fn convert(store: &Store, term: Option<u64>) -> Result<(), Error> {
    let raise = store.update_fenced(term, |tx| {
        let Some(id) = tx.cluster().filter(|cluster| cluster.format < CONVERTED).map(|cluster| cluster.id) else {
            return Ok(());
        };
        tx.modify::<Cluster>(id, |cluster| cluster.raise(CONVERTED))
    });
    raise.await?;
    homes::convert(store, term).await
}
