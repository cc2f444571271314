//! Long forms of published ports in the place of short ones.

use super::super::super::ports::short;
use super::spanned::{Map, Node, Value, Wrong};

/// Makes ports long: a range becomes several.
pub(super) fn lengthen(ports: &mut Node, path: &str) -> Result<(), Wrong> {
    let Value::List(items) = &mut ports.value else { return Ok(()) };
    let mut long = Vec::with_capacity(items.len());
    for (index, item) in items.drain(..).enumerate() {
        let Some(text) = item.plain() else {
            long.push(item);
            continue;
        };
        let ports = short(&text).map_err(|why| Wrong::at(&item.at, format!("{path}.{index}: {why}")))?;
        for (published, target, protocol) in ports {
            let mut map = Map::from([
                ("mode".to_owned(), item.text_beside("ingress")),
                ("protocol".to_owned(), item.text_beside(protocol)),
                ("target".to_owned(), item.beside(Value::Integer(target.into()))),
            ]);
            if published != 0 {
                map.insert("published".to_owned(), item.beside(Value::Integer(published.into())));
            }
            long.push(item.beside(Value::Map(map)));
        }
    }
    *items = long;
    Ok(())
}
