//! Numbers like `1.10`, which Docker passes on by their value and meshctl as they were typed.

use mesh_deployment::difference::fields;

use super::super::spanned::Node;
use super::Judge;

/// The mappings whose values may be numbers.
const SECTIONS: [&[&str]; 5] =
    [&["environment"], &["labels"], &["sysctls"], &["deploy", "labels"], &["logging", "options"]];

impl Judge<'_> {
    /// Refuses to change a value that the service runs with. `tree` is the stack as its files have it.
    pub(super) fn numbers(&self, service: &Node, tree: &Node) {
        let mounts = service.get("volumes").into_iter().flat_map(Node::items);
        let options = mounts.filter_map(|mount| tree.below(&["volumes", mount.get("source")?.text()?, "driver_opts"]));
        let maps = SECTIONS.iter().filter_map(|path| service.below(path)).chain(options).filter_map(Node::map);
        let numbers =
            Vec::from_iter(maps.flatten().filter_map(|(key, node)| Some((key, node, node.literal.as_deref()?))));
        let Some(live) = self.live().filter(|_| !numbers.is_empty()).map(fields) else { return };
        for (key, node, running) in numbers {
            let (end, value, typed) = (format!(".{key}"), format!("\"{running}\""), node.text().unwrap_or_default());
            if live.iter().any(|(path, live)| path.ends_with(&end) && *live == value) {
                let ways = format!("write {value} to keep that, or \"{typed}\" to change it");
                let text = format!("service {}: {key} is the number {typed}, and runs as {running}: {ways}", self.key);
                self.context.diagnostics.error(&node.at, text);
            }
        }
    }
}
