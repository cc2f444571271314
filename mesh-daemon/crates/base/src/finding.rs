//! The results of diagnostics, as the API sends them.

use serde::{Deserialize, Serialize};

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// The check passed.
    Ok,
    /// The node is degraded, or the check could not run.
    Warning,
    /// The check failed.
    Broken,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Hostname of the node; empty for the local host.
    #[serde(default)]
    pub node: String,
    /// Name of the check.
    pub check: String,
    /// Severity.
    pub level: Level,
    /// The observed state.
    pub found: String,
    /// Suggested fix; may be empty.
    #[serde(default)]
    pub fix: String,
    /// The id of a node whose absence would explain it. If that node is down, its own finding takes the place of this one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cause: String,
}

impl Finding {
    /// Creates the finding of a passed check.
    pub fn ok(check: &str, found: impl Into<String>) -> Self {
        Self::new(check, Level::Ok, found, "")
    }

    /// Creates a warning.
    pub fn warning(check: &str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(check, Level::Warning, found, fix)
    }

    /// Creates the finding of a failed check.
    pub fn broken(check: &str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(check, Level::Broken, found, fix)
    }

    /// Sets the [cause](Self::cause).
    #[must_use]
    pub fn because_of(self, node: impl ToString) -> Self {
        Self { cause: node.to_string(), ..self }
    }

    fn new(check: &str, level: Level, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            node: String::new(),
            check: check.to_owned(),
            level,
            found: found.into(),
            fix: fix.into(),
            cause: String::new(),
        }
    }
}
