//! Expands the short syntax of `ports`.

use super::super::super::ports::short;
use super::spanned::{ComposeError, Map, Node, Value};

/// Converts ports to the long syntax, with one entry per port of a range.
pub(super) fn expand(ports: &mut Node, path: &str) -> Result<(), ComposeError> {
    let Value::List(items) = &mut ports.value else { return Ok(()) };
    let mut long = Vec::with_capacity(items.len());
    for (index, item) in items.drain(..).enumerate() {
        let Some(text) = item.plain() else {
            long.push(item);
            continue;
        };
        let ports = short(&text).map_err(|why| ComposeError::at(&item.at, format!("{path}.{index}: {why}")))?;
        for (published, target, protocol) in ports {
            let mut map = Map::from([
                ("mode".to_owned(), item.with_text("ingress")),
                ("protocol".to_owned(), item.with_text(protocol)),
                ("target".to_owned(), item.with_value(Value::Integer(target.into()))),
            ]);
            if published != 0 {
                map.insert("published".to_owned(), item.with_value(Value::Integer(published.into())));
            }
            long.push(item.with_value(Value::Map(map)));
        }
    }
    *items = long;
    Ok(())
}
