//! Compares the facts of both sides, and prints each kind of difference once.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::Result;

use crate::case::Case;
use crate::known;
use crate::side::Facts;

/// Examples printed for a key.
const MAX_EXAMPLES: usize = 3;

/// One fact on which the two disagree. A side that lacks the fact has an empty text.
pub(crate) struct Difference<'a> {
    pub(crate) case: &'a Case,
    pub(crate) key: &'a str,
    pub(crate) docker: &'a str,
    pub(crate) mesh: &'a str,
}

#[derive(Default)]
pub(crate) struct Report {
    /// The cases by their outcome under Docker.
    outcomes: BTreeMap<String, usize>,
    facts: usize,
    /// The seeds by reason.
    known: BTreeMap<&'static str, BTreeSet<u64>>,
    /// The seeds by key and both values.
    unknown: BTreeMap<String, BTreeMap<String, Vec<u64>>>,
    last: String,
}

impl Report {
    pub(crate) fn add(&mut self, case: &Case, docker: Result<Facts>, mesh: Result<Facts>) {
        let failed = |error| Facts::from([("outcome".to_owned(), format!("the test failed: {error:#}"))]);
        let (docker, mesh) = (docker.unwrap_or_else(failed), mesh.unwrap_or_else(failed));
        let value = |facts: &Facts, key: &str| facts.get(key).cloned().unwrap_or_default();
        let outcomes = [&docker, &mesh].map(|facts| value(facts, "outcome"));
        *self.outcomes.entry(outcomes[0].clone()).or_default() += 1;
        self.last = case.spec.to_string();
        let both_run = outcomes == ["runs", "runs"];
        let keys = docker.keys().chain(mesh.keys()).filter(|key| both_run || *key == "outcome");
        for key in keys.collect::<BTreeSet<_>>() {
            self.facts += 1;
            let difference = Difference { case, key, docker: &value(&docker, key), mesh: &value(&mesh, key) };
            if docker.get(key) == mesh.get(key) && !difference.docker.starts_with("the test failed") {
                continue;
            }
            if let Some(reason) = known::reason(&difference) {
                self.known.entry(reason).or_default().insert(case.seed);
                continue;
            }
            let shown = |facts: &Facts| format!("{} {}", facts.get(key).map_or("(none)", |it| it), value(facts, "why"));
            let key = case.odd.as_ref().filter(|_| !both_run).unwrap_or(key).clone();
            let values = format!("    Docker: {}\n    mesh:   {}", shown(&docker), shown(&mesh));
            self.unknown.entry(key).or_default().entry(values).or_default().push(case.seed);
        }
    }

    pub(crate) fn print(&self) -> ExitCode {
        let cases: usize = self.outcomes.values().sum();
        if cases == 1 {
            println!("{}", self.last);
        }
        for (key, examples) in &self.unknown {
            println!("{key}: differs in {} cases", examples.values().map(Vec::len).sum::<usize>());
            for (values, seeds) in examples.iter().take(MAX_EXAMPLES) {
                println!("  seed {}\n{values}", seeds[0]);
            }
        }
        println!("{cases} cases, {} facts; under Docker: {:?}", self.facts, self.outcomes);
        for (reason, seeds) in &self.known {
            println!("{:>6}  {reason}", seeds.len());
        }
        println!("unlisted differences: {}", self.unknown.len());
        if self.unknown.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}
