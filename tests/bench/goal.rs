//! The goal of a row, and whether its figures meet it. Every table of the control plane has these two columns.

/// What a figure should be.
#[derive(Clone, Copy)]
pub(crate) enum Goal {
    /// Less than this.
    Below(f64),
    /// This or less.
    AtMost(f64),
    /// More than this.
    Above(f64),
}

/// A figure beside its goal.
pub(crate) struct Verdict {
    /// Empty where a row has only one figure.
    subject: &'static str,
    goal: String,
    is_met: bool,
}

impl Goal {
    /// Compares the figure that `subject` names with this goal.
    pub(crate) fn judge(self, subject: &'static str, seen: f64) -> Verdict {
        let (goal, is_met) = match self {
            Self::Below(limit) => (format!("< {limit}"), seen < limit),
            Self::AtMost(limit) => (format!("≤ {limit}"), seen <= limit),
            Self::Above(limit) => (format!("> {limit}"), seen > limit),
        };
        Verdict { subject, goal, is_met }
    }
}

/// The two cells of a row: its goals, and `met` or `missed`. A row with several goals names those that it has missed.
pub(crate) fn cells(verdicts: &[Verdict]) -> String {
    let goals = Vec::from_iter(verdicts.iter().map(|it| format!("{} {}", it.subject, it.goal).trim().to_owned()));
    let missed = Vec::from_iter(verdicts.iter().filter(|it| !it.is_met).map(|it| it.subject));
    let outcome = match (missed.len(), verdicts.len()) {
        (0, _) => "met".to_owned(),
        (_, 1) => "missed".to_owned(),
        _ => format!("missed: {}", missed.join(", ")),
    };
    format!("{} | {outcome}", goals.join(", "))
}
