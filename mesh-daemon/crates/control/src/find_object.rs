//! Looks up store objects by full id, name or id prefix, in this order.

use std::sync::Arc;

use mesh_store::{Object, Tables};

use crate::Error;

/// Finds the object that `name` refers to.
///
/// # Errors
/// No object matches, or several do.
pub fn find<T: Object>(tables: &Tables, name: &str) -> Result<Arc<T>, Error>
where
    T::Id: std::str::FromStr,
{
    let table = T::table(tables);
    if let Some(object) = name.parse().ok().and_then(|id| table.get(id)) {
        return Ok(Arc::clone(object));
    }
    let what = T::KIND.as_str();
    let named: Vec<_> = table.by_name(name).collect();
    match named.as_slice() {
        [object] => return Ok(Arc::clone(object)),
        [] => {}
        // Two nodes may have the same hostname.
        several => return Err(Error::Ambiguous { what, name: name.to_owned(), matches: several.len() }),
    }
    if name.is_empty() {
        return Err(Error::not_found(what, name));
    }
    let mut candidates = table.by_id_prefix(name);
    match (candidates.next(), candidates.count()) {
        (Some(object), 0) => Ok(Arc::clone(object)),
        (Some(_), more) => Err(Error::Ambiguous { what, name: name.to_owned(), matches: more + 1 }),
        (None, _) => Err(Error::not_found(what, name)),
    }
}
