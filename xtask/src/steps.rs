//! Times the steps of a long command, to show the slowest.

use std::time::{Duration, Instant};

/// How many are shown.
const SHOWN: usize = 10;

/// A timed step or test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) name: String,
    pub(crate) took: Duration,
}

impl Step {
    pub(crate) fn since(start: Instant, name: impl Into<String>) -> Self {
        Self { name: name.into(), took: start.elapsed() }
    }
}

/// The slowest of them, a line each.
pub(crate) fn slowest(mut steps: Vec<Step>) -> String {
    steps.sort_by_key(|step| std::cmp::Reverse(step.took));
    steps.iter().take(SHOWN).map(|step| format!("{:>8.1} s  {}\n", step.took.as_secs_f64(), step.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_are_shown_the_slowest_first() {
        let steps: Vec<_> =
            (0..12).map(|s| Step { name: format!("step {s}"), took: Duration::from_millis(s * 1500) }).collect();
        let shown = slowest(steps);
        assert_eq!(shown.lines().count(), 10);
        assert!(shown.starts_with("    16.5 s  step 11\n    15.0 s  step 10\n"), "{shown}");
    }
}
