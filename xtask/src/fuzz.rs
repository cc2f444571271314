//! Runs fuzz targets under libFuzzer. A target is a test in a module named `fuzz`; tests/fuzz connects the two.
//!
//! Only the test program's own crate is instrumented, so dependencies are those of an ordinary build.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use nix::unistd::Uid;
use serde_json::Value;

use crate::{bpffs, command, setup, workspace};

/// Debian's libFuzzer, in any revision of this release, and its file. The major version is that of rustc's LLVM.
const LIBFUZZER: (&str, &str) = ("libfuzzer-22-dev=1:22.1.8-*", "usr/lib/llvm-22/lib/libFuzzer.a");

/// Edge counters and traced comparisons, and the entry point that tests/fuzz looks up.
const RUSTC_FLAGS: &[&str] = &[
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=3",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
    "-Clink-arg=-Wl,--undefined=LLVMFuzzerRunDriver,--export-dynamic-symbol=LLVMFuzzerRunDriver",
];

/// An input that takes longer than 30 seconds, or the process above 2 GiB, is a failure too.
const OPTIONS: &[&str] = &["-max_len=8192", "-timeout=30", "-rss_limit_mb=2048", "-print_funcs=0"];

/// The targets of the eBPF programs start with this. They need root.
const EBPF_PREFIX: &str = "ebpf_";
const EBPF_LAYER: &str = "datapath";

/// A test program with targets.
struct Program {
    /// The layer of `cargo xtask test` that has it.
    layer: &'static str,
    package: String,
    /// Selects it among the package's targets.
    selector: &'static str,
}

/// The programs that have the target, or any. Building one takes minutes, so the sources are searched.
fn programs(target: Option<&str>) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    if target.is_none_or(|target| target.starts_with(EBPF_PREFIX)) {
        programs.push(Program { layer: EBPF_LAYER, package: "mesh-tests".to_owned(), selector: "--test=datapath" });
    }
    let files = command::read(command::program("git").args(["ls-files", "mesh-daemon/crates/*/fuzz.rs"]))?;
    let declaration = target.map_or("#[test]".to_owned(), |target| format!("#[test]\nfn {target}("));
    for file in files.lines() {
        let source = fs::read_to_string(workspace::root().join(file)).with_context(|| format!("read {file}"))?;
        let package = format!("mesh-{}", file.split('/').nth(2).unwrap_or_default());
        if source.contains(&declaration) && programs.iter().all(|program| program.package != package) {
            programs.push(Program { layer: "unit", package, selector: "--lib" });
        }
    }
    ensure!(!programs.is_empty(), "no module named `fuzz` has a test \"{}\"", target.unwrap_or_default());
    Ok(programs)
}

/// Arguments of `cargo xtask fuzz`.
#[derive(Args)]
pub(crate) struct Fuzz {
    /// The target; all by default.
    target: Option<String>,
    /// Duration for each target.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
}

impl Fuzz {
    pub(crate) fn run(self) -> Result<()> {
        let programs = programs(self.target.as_deref())?;
        let loads_programs = programs.iter().any(|program| program.layer == EBPF_LAYER);
        if loads_programs && !Uid::effective().is_root() {
            bail!("the eBPF targets need root: `sudo -E env PATH=\"$PATH\" cargo xtask fuzz`");
        }
        setup::ensure(if loads_programs { setup::Purpose::Demo } else { setup::Purpose::Build })?;
        if loads_programs {
            bpffs::ensure()?;
        }
        let (library, mut failed) = (libfuzzer()?, Vec::new());
        for program in &programs {
            let executable = program.build(&library)?;
            let listed = command::read(command::program(&executable).arg("--list"))?;
            for (test, name) in select(&listed, self.target.as_deref())? {
                if !self.fuzz(program, &executable, test, name)? {
                    failed.push(name.to_owned());
                }
            }
        }
        ensure!(failed.is_empty(), "these targets failed: {}", failed.join(", "));
        Ok(())
    }

    /// Fuzzes one target and prints the result; returns whether it passed.
    fn fuzz(&self, program: &Program, executable: &Path, test: &str, name: &str) -> Result<bool> {
        let folder = workspace::target().join("fuzz").join(name);
        fs::create_dir_all(&folder).with_context(|| format!("make {}", folder.display()))?;
        let path = folder.join("log");
        let log = File::create(&path).with_context(|| format!("make {}", path.display()))?;
        let own = [format!("-max_total_time={}", self.seconds), format!("-artifact_prefix={}/", folder.display())];
        let mut fuzzer = command::program(executable);
        fuzzer.args(["--exact", test, "--nocapture", "--test-threads=1"]).stdout(log.try_clone()?).stderr(log);
        fuzzer.env("MESH_FUZZ_CORPUS", folder.join("corpus"));
        fuzzer.env("MESH_FUZZ_OPTIONS", [OPTIONS.join("\n"), own.join("\n")].join("\n"));
        let passed = fuzzer.status().with_context(|| format!("start {}", executable.display()))?.success();
        let log = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        let log = String::from_utf8_lossy(&log);
        println!("{name:<18} {}", progress(&log).unwrap_or_else(|| "did not get beyond its corpus".to_owned()));
        if !passed {
            println!("  failed: see {}", path.display());
        }
        if let Some((_, input)) = log.lines().find_map(|line| line.split_once("Test unit written to ")) {
            println!("  replay: MESH_FUZZ_INPUT={input} cargo xtask test {} -- {test}", program.layer);
        }
        Ok(passed)
    }
}

impl Program {
    /// Compiles the instrumented test program and returns its path.
    fn build(&self, library: &Path) -> Result<PathBuf> {
        let mut cargo = command::cargo();
        cargo.args(["rustc", "--profile=test", "--message-format=json-render-diagnostics"]);
        cargo.args(["--package", &self.package, self.selector]);
        cargo.arg("--").args(RUSTC_FLAGS).arg(format!("-Clink-arg={}", library.display())).arg("-Clink-arg=-lstdc++");
        println!("  $ {}", command::shell_line(&cargo));
        let messages = command::read(cargo.stderr(std::process::Stdio::inherit()))?;
        let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let mut tests = messages.filter(|message| message["profile"]["test"] == true);
        tests.find_map(|test| test["executable"].as_str().map(PathBuf::from)).context("cargo built no test program")
    }
}

/// Returns the static library, downloading it on first use. Installing the package would bring clang with it.
fn libfuzzer() -> Result<PathBuf> {
    let (package, file) = LIBFUZZER;
    let folder = workspace::target().join("fuzz/libfuzzer");
    if !folder.join(file).exists() {
        setup::extract(package, &folder)?;
    }
    Ok(folder.join(file))
}

/// The test and the name of each wanted target, from the output of `--list`.
fn select<'a>(listed: &'a str, wanted: Option<&str>) -> Result<Vec<(&'a str, &'a str)>> {
    let tests = listed.lines().filter_map(|line| line.strip_suffix(": test"));
    let target = |test: &'a str| {
        let (module, name) = test.rsplit_once("::")?;
        (module.rsplit("::").next() == Some("fuzz")).then_some((test, name))
    };
    let (selected, others): (Vec<_>, Vec<_>) =
        tests.filter_map(target).partition(|(_, name)| wanted.is_none_or(|wanted| wanted == *name));
    let others = Vec::from_iter(others.into_iter().map(|(_, name)| name)).join(", ");
    ensure!(!selected.is_empty(), "there is no target \"{}\"; there are {others}", wanted.unwrap_or_default());
    Ok(selected)
}

/// The executions and the growth of coverage, from libFuzzer's status lines.
fn progress(log: &str) -> Option<String> {
    fn status(line: &str) -> Option<(&str, &str, &str)> {
        let after = |key| line.split_whitespace().skip_while(|word| *word != key).nth(1);
        Some((line.strip_prefix('#')?.split_whitespace().next()?, after("cov:")?, after("ft:")?))
    }
    let (_, first_edges, first_features) = log.lines().filter(|line| line.contains("INITED")).find_map(status)?;
    let (executions, edges, features) = log.lines().rev().find_map(status)?;
    Some(format!("{executions:>9} executions, edges {first_edges} to {edges}, features {first_features} to {features}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_targets_are_the_tests_of_modules_named_fuzz() {
        let listed = "fuzz::a: test\ndns::fuzz::b: test\ndns::nofuzz::c: test\ndns::fuzz: test\n\n4 tests\n";
        assert_eq!(select(listed, None).unwrap(), [("fuzz::a", "a"), ("dns::fuzz::b", "b")]);
        assert_eq!(select(listed, Some("b")).unwrap(), [("dns::fuzz::b", "b")]);
        assert_eq!(select(listed, Some("c")).unwrap_err().to_string(), "there is no target \"c\"; there are a, b");
    }

    #[test]
    fn a_target_is_built_with_its_own_crate_only() {
        let packages = |target| Vec::from_iter(programs(target).unwrap().into_iter().map(|program| program.package));
        assert_eq!(packages(Some("dns_query")), ["mesh-dns"]);
        assert_eq!(packages(Some("ebpf_any")), ["mesh-tests"]);
        assert!(packages(None).contains(&"mesh-cluster".to_owned()));
        assert!(programs(Some("nosuch")).is_err());
    }

    #[test]
    fn progress_runs_from_the_corpus_to_the_last_status_line() {
        let log =
            "#4\tpulse  cov: 3 ft: 3\n#9\tINITED cov: 10 ft: 12 corp: 2/9b\n#70\tDONE   cov: 15 ft: 31\nDone 70 runs";
        assert_eq!(progress(log).unwrap().trim(), "70 executions, edges 10 to 15, features 12 to 31");
        assert_eq!(progress("panicked"), None);
    }
}
