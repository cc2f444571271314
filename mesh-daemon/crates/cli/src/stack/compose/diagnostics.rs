//! Collects the errors and warnings of Compose files, so that one run reports all of them.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::error::{ComposeError, Span};
use super::spanned::{Node, Value};

/// Maximum number of errors in a report; a last line tells of the others.
const MAX_REPORTED: usize = 100;
/// Further errors and warnings are dropped.
const MAX_KEPT: usize = 2000;

/// The errors and warnings so far. Every stage continues after an error, with a zero value in place of the wrong one.
#[derive(Default)]
pub(in crate::stack) struct Diagnostics {
    errors: RefCell<BTreeSet<ComposeError>>,
    /// Positions of rejected values. A later error there is only a consequence.
    rejected: RefCell<BTreeSet<Span>>,
    warnings: RefCell<Vec<String>>,
}

impl Diagnostics {
    pub(in crate::stack) fn push(&self, error: ComposeError) {
        if self.errors.borrow().len() < MAX_KEPT && !error.at.as_ref().is_some_and(|at| self.is_rejected(at)) {
            self.errors.borrow_mut().insert(error);
        }
    }

    pub(in crate::stack) fn error(&self, at: &Span, text: impl Into<String>) {
        self.push(ComposeError::at(at, text));
    }

    /// Returns the value, or records the error and returns the zero value.
    pub(in crate::stack) fn recover<T: Default>(&self, result: Result<T, ComposeError>) -> T {
        result.map_err(|error| self.push(error)).unwrap_or_default()
    }

    /// Records an error and replaces the value by null.
    pub(super) fn reject(&self, node: &mut Node, text: String) {
        self.error(&node.at, text);
        self.rejected.borrow_mut().insert(node.at.clone());
        node.value = Value::Null;
    }

    pub(super) fn is_rejected(&self, at: &Span) -> bool {
        self.rejected.borrow().contains(at)
    }

    pub(super) fn warn(&self, text: String) {
        let mut warnings = self.warnings.borrow_mut();
        match warnings.len() {
            ..MAX_KEPT => warnings.push(text),
            MAX_KEPT => warnings.push("further warnings are left out".to_owned()),
            _ => {}
        }
    }

    pub(in crate::stack) fn take_warnings(&self) -> Vec<String> {
        self.warnings.take()
    }

    /// Fails with one line per error, ordered by position.
    pub(in crate::stack) fn check(&self) -> Result<(), String> {
        let errors = self.errors.borrow();
        let mut lines: Vec<_> = errors.iter().take(MAX_REPORTED).map(ToString::to_string).collect();
        if errors.len() > MAX_REPORTED {
            lines.push("and more errors".to_owned());
        }
        if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
    }
}
