//! Collects the output of failed tests and repeats it at the end, so that the tail of a long log shows it.

/// How many lines of each test are shown: a message, and not the logs of all nodes that may follow it.
const SHOWN: usize = 30;

/// How many characters of the cause a line holds.
const BRIEF: usize = 320;

/// The line that tests/harness/timeout.rs prints after the panic that a timeout has caused.
const TIMEOUT_MARK: &str = "mesh-test: failed by a timeout";

/// Reads the output of test programs line by line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Failures {
    /// Between the two lines `failures:`; the second begins the list of names.
    is_inside: bool,
    tests: Vec<Failure>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Failure {
    name: String,
    lines: Vec<String>,
    /// Lines that are not kept.
    more: usize,
    /// The threads that have failed, and those of them that a timeout has ended.
    panics: usize,
    timeouts: usize,
}

impl Failures {
    pub(super) fn read(&mut self, line: &str) {
        if line == "failures:" {
            self.is_inside = !self.is_inside;
            return;
        }
        if !self.is_inside {
            return;
        }
        if let Some(name) = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" stdout ----")) {
            self.tests.push(Failure { name: name.to_owned(), ..Failure::default() });
        } else if let Some(failure) = self.tests.last_mut() {
            failure.read(line);
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.tests.extend(other.tests);
    }

    /// The tests that have failed by nothing but timeouts.
    pub(super) fn timed_out(&self) -> Vec<String> {
        let timed_out = self.tests.iter().filter(|failure| failure.timeouts >= failure.panics.max(1));
        timed_out.map(|failure| failure.name.clone()).collect()
    }

    /// Takes out the failure of one test.
    pub(super) fn take(&mut self, name: &str) -> Self {
        Self { is_inside: false, tests: self.tests.extract_if(.., |failure| failure.name == name).collect() }
    }

    /// A paragraph for each test.
    pub(super) fn shown(&self) -> String {
        let paragraph = |failure: &Failure| {
            let more = if failure.more > 0 { format!("[{} more lines]\n", failure.more) } else { String::new() };
            format!("\nFAILED {}\n{}\n{more}", failure.name, failure.lines.join("\n").trim_end())
        };
        self.tests.iter().map(paragraph).collect()
    }

    /// A line for each test.
    pub(super) fn brief(&self) -> Vec<String> {
        self.tests.iter().map(|failure| line(&failure.name, &failure.lines.join("\n"))).collect()
    }
}

/// What failed and why, in one line.
pub(super) fn line(what: &str, why: &str) -> String {
    let why = why.split_once(" panicked at ").map_or(why, |(_, rest)| rest);
    let words: Vec<_> = why.split_whitespace().collect();
    format!("{what}: {}", words.join(" ").chars().take(BRIEF).collect::<String>())
}

impl Failure {
    fn read(&mut self, line: &str) {
        let is_panic = line.starts_with("thread '") && line.contains(" panicked at ");
        self.panics += usize::from(is_panic);
        self.timeouts += usize::from(line == TIMEOUT_MARK);
        // What a test tells of its course stands before its panic.
        if is_panic && self.panics == 1 {
            self.lines.clear();
            self.more = 0;
        }
        if self.lines.len() < SHOWN {
            self.lines.push(line.to_owned());
        } else {
            self.more += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_beside_another_panic_is_no_timeout() {
        let panic = "thread 'a' (7) panicked at b.rs:3:5:";
        let mut output = vec!["failures:", "---- late stdout ----", panic, TIMEOUT_MARK];
        output.extend(["---- lost stdout ----", panic, "not within 60s", "---- silent stdout ----"]);
        output.extend(["---- both stdout ----", panic, "two writers", panic, TIMEOUT_MARK, "failures:"]);
        let mut failures = Failures::default();
        output.iter().for_each(|line| failures.read(line));
        assert_eq!(failures.timed_out(), ["late"]);
        assert!(include_str!("../../../tests/harness/timeout.rs").contains(&format!("{TIMEOUT_MARK:?}")));
    }

    #[test]
    fn a_failure_is_reported_from_its_panic_on_and_not_at_length() {
        let mut output = vec!["test a ... ok", "test b::c ... FAILED", "", "failures:", "", "---- b::c stdout ----"];
        output.extend(["it took 3 s", "", "thread 'b::c' (7) panicked at b.rs:3:5:", "not within 10 s"]);
        output.extend(["a log"; 40]);
        output.extend(["", "failures:", "    b::c", "", "test result: FAILED. 1 passed; 1 failed"]);
        let mut failures = Failures::default();
        output.iter().for_each(|line| failures.read(line));
        let shown = failures.shown();
        assert!(
            shown.starts_with("\nFAILED b::c\nthread 'b::c' (7) panicked at b.rs:3:5:\nnot within 10 s\na log\n"),
            "{shown}"
        );
        assert!(shown.ends_with("a log\n[13 more lines]\n"), "{shown}");
        let brief = failures.brief();
        assert!(brief[0].starts_with("b::c: b.rs:3:5: not within 10 s a log a log "), "{brief:?}");
        assert_eq!(line("b::c", &"a log\n".repeat(99)).len(), "b::c: ".len() + BRIEF);
    }
}
