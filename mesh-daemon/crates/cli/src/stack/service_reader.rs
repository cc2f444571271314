//! The context for converting one Compose service: its fields, its stack and the top-level objects.

use super::compose::{Builds, ComposeError, Node, Stack};
use super::field_reader::Fields;
use super::namespace::Namespace;

/// Converter for one service of a stack.
pub(super) struct Reader<'a> {
    pub(super) stack: &'a Stack,
    pub(super) name: &'a Namespace<'a>,
    pub(super) key: &'a str,
    pub(super) service: Fields<'a>,
    /// The service's node, for error positions.
    pub(super) node: &'a Node,
}

impl<'a> Reader<'a> {
    /// Creates an error about this service at the position of `node`.
    pub(super) fn error_at(&self, node: &Node, text: impl std::fmt::Display) -> ComposeError {
        ComposeError::at(&node.at, format!("service {}: {text}", self.key))
    }

    /// Returns the value, or records the error and returns the zero value.
    pub(super) fn recover<T: Default>(&self, result: Result<T, ComposeError>) -> T {
        self.stack.diagnostics.recover(result)
    }

    /// Whether this command builds its image.
    pub(super) fn is_built(&self) -> bool {
        self.stack.builds == Builds::Run && self.service.node("build").is_some()
    }

    /// Its image. One that is built needs no name of its own.
    pub(super) fn image(&self) -> String {
        let default = || self.is_built().then(|| self.name.of(self.key).to_lowercase());
        self.service.some_text("image").or_else(default).unwrap_or_default()
    }

    pub(super) fn path(&self) -> String {
        format!("services.{}", self.key)
    }

    /// Looks up a top-level object, and fails if it is undefined.
    pub(super) fn object(&self, section: &str, key: &str, from: &Node) -> Result<Fields<'a>, ComposeError> {
        match Fields::of(Some(&self.stack.tree)).below(section).node(key) {
            Some(node) => {
                // Each use copies the declaration, except for the content of a secret or config.
                let bytes = || node.bytes() - node.get("content").map_or(0, Node::bytes);
                self.stack.budget.spend(&from.at, bytes).map(|()| Fields::of(Some(node)))
            }
            None => Err(self.error_at(from, format!("undefined {} \"{key}\"", section.trim_end_matches('s')))),
        }
    }
}
