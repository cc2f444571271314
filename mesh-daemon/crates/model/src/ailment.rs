//! What the node of a task has found wrong with it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The state of a sick task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sickness {
    /// What is wrong.
    pub ailment: Ailment,
    /// Whether it gets no new clients. It keeps them if most of its service is in trouble.
    pub is_ejected: bool,
}

/// A fault at one TCP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ailment {
    /// What clients meet.
    pub kind: AilmentKind,
    /// The port in the task.
    pub port: u16,
}

/// What the clients of a sick task meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AilmentKind {
    /// Nothing listens.
    Refuses,
    /// The listener's queue does not shrink.
    AcceptsNothing,
    /// An HTTP server answers neither its clients nor the node.
    AnswersNothing,
}

impl fmt::Display for Ailment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.kind {
            AilmentKind::Refuses => "refuses connections",
            AilmentKind::AcceptsNothing => "accepts no connection",
            AilmentKind::AnswersNothing => "answers no request",
        };
        write!(f, "{what} at {}/tcp", self.port)
    }
}
