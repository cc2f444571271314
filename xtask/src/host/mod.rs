//! cargo for the crates that run on the host. All commands that test them ask for the same crates by the same compiler, so
//! that nothing is compiled twice: clippy lints and rustdoc reads what is compiled, in passing (rustc.sh).

use crate::{command, workspace};
use anyhow::{Context as _, Result, bail};
use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

/// Extra lints of the style guide. They only warn, so that unfinished code can be tested.
const LINTS: [&str; 2] = ["-Wclippy::too_many_lines", "--cap-lints=warn"];

/// `cargo VERB`, for every crate of the host.
pub(crate) fn cargo(verb: &str) -> Command {
    let mut cargo = command::cargo();
    cargo.args([verb, "--workspace", "--exclude", "mesh-ebpf", "--features", "mesh-tests/bench"]);
    // Clippy's own separator.
    cargo.env("CLIPPY_ARGS", LINTS.map(|lint| format!("{lint}__CLIPPY_HACKERY__")).concat());
    cargo.env("RUSTC_WORKSPACE_WRAPPER", workspace::root().join("xtask/src/host/rustc.sh"));
    cargo
}

/// Compiles these targets and fails on any warning, including cached ones.
pub(crate) fn build_without_warnings(targets: &[&str]) -> Result<()> {
    let mut cargo = cargo("build");
    cargo.args(targets).args(["--keep-going", "--quiet", "--message-format=json-diagnostic-rendered-ansi"]);
    println!("  $ {}", command::shell_line(&cargo));
    let mut child = cargo.stdout(Stdio::piped()).spawn().context("start cargo")?;
    let output = child.stdout.take().context("cargo has no output")?;
    let mut warnings = 0;
    for line in BufReader::new(output).lines() {
        if let Some(printed) = diagnostic(&line.context("read cargo's output")?) {
            eprint!("{printed}");
            warnings += 1;
        }
    }
    command::expect_success(&cargo, child.wait().context("wait for cargo")?)?;
    if warnings > 0 {
        bail!("the compiler, clippy or rustdoc warned (see above)");
    }
    Ok(())
}

/// Extracts the compiler diagnostic from a line of cargo's JSON output.
fn diagnostic(line: &str) -> Option<String> {
    let told: Value = serde_json::from_str(line).ok()?;
    (told["reason"] == "compiler-message").then(|| told["message"]["rendered"].as_str().map(str::to_owned))?
}

#[cfg(test)]
mod tests {
    use super::diagnostic;

    #[test]
    fn a_diagnostic_is_distinguished_from_other_cargo_output() {
        let warning = r#"{"reason":"compiler-message","message":{"level":"warning","rendered":"warning: unused\n"}}"#;
        assert_eq!(diagnostic(warning).as_deref(), Some("warning: unused\n"));
        assert_eq!(diagnostic(r#"{"reason":"compiler-artifact","fresh":true}"#), None);
        assert_eq!(diagnostic("no JSON"), None);
    }
}
