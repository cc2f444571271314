//! Reads `steps.txt`, whose head describes the format.

use anyhow::{Context as _, Result, bail};

/// When a step is taken, and whether it has a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Once, before the rounds.
    Setup,
    /// Timed, and about one object or a fixed number of them.
    One,
    /// Timed, and about all objects of a kind that grows with the swarm.
    All,
    /// In each round, for the sake of other steps.
    Also,
    /// In each round, and again until its answer contains the detail.
    Until,
    /// Left out, for the reason in the detail.
    Never,
}

/// A line of the script.
pub(super) struct Step {
    pub(super) kind: Kind,
    /// A command of meshctl, or the method and the path of a request.
    pub(super) action: String,
    /// The body of a request or the input of a command, unless the kind says otherwise.
    pub(super) detail: String,
    /// Variables, each with the JSON pointer to its new value in the answer.
    pub(super) keeps: Vec<(String, String)>,
}

pub(super) fn parse(text: &str) -> Result<Vec<Step>> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| step(line).with_context(|| format!("step {line:?}"))).collect()
}

fn step(line: &str) -> Result<Step> {
    let (kind, rest) = line.split_once(' ').context("it has no action")?;
    let kind = match kind {
        "setup" => Kind::Setup,
        "one" => Kind::One,
        "all" => Kind::All,
        "also" => Kind::Also,
        "until" => Kind::Until,
        "never" => Kind::Never,
        other => bail!("no kind {other:?}"),
    };
    let (rest, keeps) = rest.split_once(" => ").unwrap_or((rest, ""));
    let (action, detail) = rest.split_once(" :: ").unwrap_or((rest, ""));
    let keep = |text: &str| text.split_once('=').map(|(name, pointer)| (name.to_owned(), pointer.to_owned()));
    let keeps = keeps.split_whitespace().map(keep).collect::<Option<Vec<_>>>().context("a variable has no pointer")?;
    Ok(Step { kind, action: action.trim().to_owned(), detail: detail.to_owned(), keeps })
}
