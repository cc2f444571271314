//! What the steps that load one compose file share.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;

use super::ambiguity::Doubts;
use super::budget::Budget;
use super::diagnostics::Diagnostics;
use super::error::Span;

/// The user's environment.
pub(in crate::stack) type Environment = BTreeMap<String, String>;

/// The project directory, the user's environment, and where errors go.
#[derive(Clone, Copy)]
pub(super) struct LoadContext<'a> {
    pub(super) folder: &'a Path,
    pub(super) environment: &'a Environment,
    /// The variables that only the stack's `.env` sets.
    pub(super) unread: &'a Environment,
    pub(super) diagnostics: &'a Diagnostics,
    pub(super) doubts: &'a Doubts,
    pub(super) budget: &'a Budget,
    /// The number of ports so far.
    pub(super) ports: &'a Cell<usize>,
}

impl LoadContext<'_> {
    /// Spends from the budget, and reports if that has run out.
    pub(super) fn pays(&self, at: &Span, bytes: usize) -> bool {
        self.budget.spend(at, || bytes).map_err(|error| self.diagnostics.push(error)).is_ok()
    }

    pub(super) fn path(&self, text: &str) -> String {
        let home = self.environment.get("HOME");
        let text = match (text.strip_prefix('~'), home) {
            (Some(rest), Some(home)) => format!("{home}{rest}"),
            _ => text.to_owned(),
        };
        if text.starts_with('/') {
            return text;
        }
        let joined = self.folder.join(&text);
        // Remove `.` and `..` lexically, as the docker CLI does.
        let mut clean = std::path::PathBuf::new();
        for part in joined.components() {
            match part {
                std::path::Component::ParentDir => drop(clean.pop()),
                std::path::Component::CurDir => {}
                std::path::Component::RootDir | std::path::Component::Prefix(_) | std::path::Component::Normal(_) => {
                    clean.push(part)
                }
            }
        }
        clean.display().to_string()
    }
}
