//! `cargo xtask test mutants`: shows that the simulation of managers can fail. Each rule of `manager::leader::roles` is taken out
//! of a copy of the sources in `target/mutants`, and the simulation must name that rule.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::{command, setup, workspace};

/// A mutant survives if this many seeds pass.
const SEEDS: &str = "20";

/// A file below `mesh-daemon`, a text that occurs once in it, and the replacement.
type Edit = (&'static str, &'static str, &'static str);

/// By the number of the rule, from 1.
const MUTANTS: [&[Edit]; 5] = [
    &[
        ("crates/manager/src/leader/roles.rs", "!has_vote && how == ReplicationState::Current", "!has_vote"),
        ("crates/cluster/src/raft/members.rs", "None if self.missing(", "None if false && self.missing("),
        ("crates/cluster/src/raft/members.rs", "matched.is_some_and(|matched| matched >= target)", "true"),
        ("crates/cluster/src/raft/members.rs", "Ok(true) if self.missing(", "Ok(true) if false && self.missing("),
    ],
    &[("crates/manager/src/dispatcher/supervision.rs", ".filter(|last_seen| *last_seen >= since)", "")],
    &[(
        "crates/cluster/src/trust/authority.rs",
        "if self.is_ahead_of_records(peer)",
        "if self.registry.trusted().is_err()",
    )],
    &[("crates/manager/src/lib.rs", "match store.commit_noop(term).await", "match Ok::<_, Error>(())")],
    &[("crates/cluster/src/raft/members.rs", "total - missing.len() < needed", "false")],
];

pub(super) fn run(rules: &[u8]) -> Result<()> {
    setup::ensure(setup::Purpose::Build)?;
    let copy = workspace::target().join("mutants");
    let files =
        command::read(command::program("git").args(["ls-files", "--cached", "--others", "--exclude-standard"]))?;
    fs::create_dir_all(&copy).with_context(|| format!("make {}", copy.display()))?;
    let mut survivors = Vec::new();
    for (rule, edits) in (1..).zip(MUTANTS).filter(|(rule, _)| rules.is_empty() || rules.contains(rule)) {
        command::read(command::program("cp").args(["--parents", "--preserve", "-t"]).arg(&copy).args(files.lines()))?;
        for edit in edits {
            let file = copy.join("mesh-daemon").join(edit.0);
            fs::write(&file, mutated(&copy, edit)?).with_context(|| format!("write {}", file.display()))?;
        }
        let mut cargo = command::cargo();
        cargo.current_dir(&copy).env("CARGO_TARGET_DIR", workspace::target()).env("MESH_SEEDS", SEEDS);
        // A setting of its own keeps a mutant from taking the place of the real build; dependencies are shared.
        cargo.arg("test");
        for package in ["mesh-cluster", "mesh-manager", "mesh-daemon"] {
            cargo.args(["--config", &format!("profile.dev.package.{package}.codegen-units=255")]);
        }
        let output =
            cargo.args(["--package", "mesh-daemon", "--lib", "node::simulation"]).output().context("start cargo")?;
        let printed = String::from_utf8_lossy(&output.stdout);
        let step = printed.lines().rfind(|line| line.starts_with("MESH_SEED="));
        if let (Some(step), Some(broken)) =
            (step, printed.lines().find(|line| line.starts_with(&format!("rule {rule}:"))))
        {
            println!("{broken}\n  {step}");
        } else {
            println!("rule {rule} is not found:\n{printed}{}", String::from_utf8_lossy(&output.stderr));
            survivors.push(rule);
        }
    }
    ensure!(survivors.is_empty(), "the mutants of rules {survivors:?} survived the simulation");
    Ok(())
}

/// The text of a file with an edit made.
fn mutated(root: &Path, (file, old, new): &Edit) -> Result<String> {
    let text = fs::read_to_string(root.join("mesh-daemon").join(file)).with_context(|| format!("read {file}"))?;
    ensure!(text.matches(old).count() == 1, "{file} does not have `{old}` exactly once");
    Ok(text.replace(old, new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_fits_the_code_of_today() {
        for edit in MUTANTS.concat() {
            mutated(&workspace::root(), &edit).unwrap();
        }
    }
}
