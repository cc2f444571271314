//! Runs one test command: shows its output as it comes, keeps the counts of the test programs
//! and how long each test took, and ends the whole process group when its time is over.

use super::failures::Failures;
use crate::command;
use crate::steps::Step;
use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

const SHOW: &str = "print the test output";

/// Test counts, durations and failure output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) passed: u64,
    pub(super) failed: u64,
    pub(super) ignored: u64,
    pub(super) tests: Vec<Step>,
    pub(super) failures: Failures,
    /// The first runs of the tests that have passed only when repeated.
    pub(super) flaky: Failures,
}

impl Summary {
    pub(super) fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
        self.tests.extend(other.tests);
        self.failures.add(other.failures);
        self.flaky.add(other.flaky);
    }

    /// Takes in the second run of a failed test.
    pub(super) fn add_repetition(&mut self, name: &str, second: Self) {
        if (second.passed, second.failed) == (1, 0) {
            self.flaky.add(self.failures.take(name));
            (self.passed, self.failed) = (self.passed + 1, self.failed.saturating_sub(1));
        }
        self.failures.add(second.failures);
    }

    /// Parses an output line if it is a summary or a test's duration.
    fn read(&mut self, line: &str) {
        self.tests.extend(timed(line));
        self.failures.read(line);
        let Some(counts) = line.strip_prefix("test result: ") else {
            return;
        };
        let count = |what: &str| {
            let part = counts.split([';', '.']).map(str::trim).find_map(|part| part.strip_suffix(what));
            part.and_then(|number| number.trim().parse::<u64>().ok()).unwrap_or(0)
        };
        self.passed += count(" passed");
        self.failed += count(" failed");
        self.ignored += count(" ignored");
    }
}

/// A test and its time, of `test NAME ... ok <1.234s>`.
fn timed(line: &str) -> Option<Step> {
    let (name, rest) = line.strip_prefix("test ")?.split_once(" ... ")?;
    let seconds = rest.rsplit_once('<')?.1.strip_suffix("s>")?.parse().ok()?;
    Some(Step { name: name.to_owned(), took: Duration::try_from_secs_f64(seconds).ok()? })
}

/// Runs the command to its end or for `limit`; an error if it failed or ran out of time.
pub(super) fn run(mut command: Command, limit: Duration, out: &mut impl Write, summary: &mut Summary) -> Result<()> {
    writeln!(out, "  $ {}", command::shell_line(&command)).context(SHOW)?;
    // A group of its own: a test that hangs is ended together with the daemons it started.
    let mut child = command
        .stdout(Stdio::piped())
        .process_group(0)
        .spawn()
        .with_context(|| format!("start `{}`", command::shell_line(&command)))?;
    let lines = child.stdout.take().map(lines_of).context("the test command has no output")?;
    let status = follow(&mut child, &lines, limit, out, summary)?;
    match status {
        Some(status) => command::expect_success(&command, status),
        None => bail!("`{}` did not end within {} s and was killed", command::shell_line(&command), limit.as_secs()),
    }
}

/// Shows lines until the child ends; kills it at the limit and then returns no status.
fn follow(
    child: &mut Child,
    lines: &Receiver<String>,
    limit: Duration,
    out: &mut impl Write,
    summary: &mut Summary,
) -> Result<Option<ExitStatus>> {
    let deadline = Instant::now() + limit;
    let mut show = |line: String| {
        summary.read(&line);
        writeln!(out, "{line}").context(SHOW)
    };
    loop {
        match lines.recv_timeout(Duration::from_millis(50)) {
            Ok(line) => show(line)?,
            // Not the end of the pipe: a daemon that outlives its test keeps it open.
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                if let Some(status) = child.try_wait().context("wait for the test command")? {
                    while let Ok(line) = lines.recv_timeout(Duration::from_millis(50)) {
                        show(line)?;
                    }
                    return Ok(Some(status));
                }
            }
        }
        if Instant::now() > deadline {
            kill_group(child).context("kill a hung test command")?;
            return Ok(None);
        }
    }
}

fn kill_group(child: &mut Child) -> Result<()> {
    let group = i32::try_from(child.id()).context("invalid process id")?;
    killpg(Pid::from_raw(group), Signal::SIGKILL)?;
    child.wait()?;
    Ok(())
}

fn lines_of(output: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
            if sender.send(String::from_utf8_lossy(&line).into_owned()).is_err() {
                return;
            }
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn the_lines_that_sum_up_are_counted() {
        let line = "test result: FAILED. 12 passed; 2 failed; 3 ignored; 0 measured; 4 filtered out; finished in 0.31s";
        let mut summary = Summary::default();
        let script = format!("echo 'test a::b ... ok <1.500s>'; echo 'test c ... ignored'; echo '{line}'");
        run(shell(&script), Duration::from_secs(20), &mut io::sink(), &mut summary).unwrap();
        let tests = vec![Step { name: "a::b".to_owned(), took: Duration::from_millis(1500) }];
        assert_eq!(summary, Summary { passed: 12, failed: 2, ignored: 3, tests, ..Summary::default() });
    }

    #[test]
    fn a_command_that_fails_is_an_error_and_its_lines_count() {
        let mut summary = Summary::default();
        let script = "echo 'test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured'; exit 101";
        let error = run(shell(script), Duration::from_secs(20), &mut io::sink(), &mut summary).unwrap_err();
        assert!(error.to_string().contains("101"), "{error}");
        assert_eq!(summary.failed, 1);
    }

    #[test]
    fn a_test_is_flaky_only_if_its_second_run_passes() {
        for (passed, failed, expected) in [(1, 0, (0, 1)), (0, 1, (1, 0)), (0, 0, (1, 0))] {
            let mut summary = Summary { failed: 1, ..Summary::default() };
            ["failures:", "---- a stdout ----", "failures:"].iter().for_each(|line| summary.read(line));
            summary.add_repetition("a", Summary { passed, failed, ..Summary::default() });
            assert_eq!((summary.failed, summary.flaky.brief().len()), expected);
        }
    }

    #[test]
    fn a_command_that_hangs_is_killed_with_its_children() {
        let (script, limit) = ("sleep 600 & sleep 600", Duration::from_millis(200));
        let error = run(shell(script), limit, &mut io::sink(), &mut Summary::default()).unwrap_err();
        assert!(error.to_string().contains("did not end"), "{error}");
    }

    #[test]
    fn a_process_left_behind_does_not_hold_the_runner() {
        let start = Instant::now();
        run(shell("sleep 15 &"), Duration::from_secs(20), &mut io::sink(), &mut Summary::default()).unwrap();
        assert!(start.elapsed() < Duration::from_secs(10));
    }
}
