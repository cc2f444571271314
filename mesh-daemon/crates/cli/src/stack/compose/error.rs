//! An error at a place in a compose file.

use std::fmt;
use std::sync::Arc;

/// A source position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::stack) struct Span {
    pub(super) file: Arc<str>,
    pub(super) line: u64,
    pub(super) column: u64,
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.file, self.line, self.column)
    }
}

/// An error in a Compose file, with its position if known.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::stack) struct ComposeError {
    pub(super) at: Option<Span>,
    text: String,
}

impl ComposeError {
    pub(in crate::stack) fn at(at: &Span, text: impl Into<String>) -> Self {
        Self { at: Some(at.clone()), text: text.into() }
    }

    /// Creates an error without a position.
    pub(in crate::stack) fn anywhere(text: impl Into<String>) -> Self {
        Self { at: None, text: text.into() }
    }
}

impl fmt::Display for ComposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.at {
            Some(at) => write!(f, "{at}: {}", self.text),
            None => f.write_str(&self.text),
        }
    }
}
