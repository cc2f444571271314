//! The error of a wait that has run out. A busy machine can cause it, so `cargo xtask test` repeats a whole-swarm test that fails by it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, thread};

/// The line by which xtask learns that a [`Timeout`] has ended a test.
const MARK: &str = "mesh-test: failed by a timeout";

/// Something has not happened in time. Its absence breaks no invariant.
#[derive(Debug)]
pub(crate) struct Timeout {
    message: String,
    /// Tells the error that a panic quotes from one that a test holds, or that a destructor meets, while it fails otherwise.
    was_shown: AtomicBool,
    is_after_panic: bool,
}

impl Timeout {
    pub(crate) fn new(message: String) -> Self {
        Self { message, was_shown: AtomicBool::new(false), is_after_panic: thread::panicking() }
    }
}

impl fmt::Display for Timeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.was_shown.store(true, Ordering::Relaxed);
        f.write_str(&self.message)
    }
}

impl std::error::Error for Timeout {}

impl Drop for Timeout {
    #[expect(clippy::print_stdout, reason = "a test's output is its only way to xtask")]
    fn drop(&mut self) {
        if thread::panicking() && *self.was_shown.get_mut() && !self.is_after_panic {
            println!("{MARK}");
        }
    }
}

#[test]
fn only_the_timeout_that_a_test_fails_by_is_marked() {
    let late = || -> anyhow::Result<()> { Err(Timeout::new("late".to_owned()).into()) };
    match std::env::var("MESH_FAILURE").as_deref() {
        Ok("unwrapped") => anyhow::Context::context(late(), "at node1").unwrap(),
        Ok("quoted") => late().map_err(|error| anyhow::anyhow!("still open: {error}")).unwrap(),
        Ok(_) => {
            let held = late();
            assert!(held.is_ok(), "a row is lost");
        }
        Err(_) => {}
    }
    for (failure, is_marked) in [("unwrapped", true), ("quoted", false), ("held", false)] {
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        let output = test.arg("only_the_timeout").env("MESH_FAILURE", failure).output().unwrap();
        assert!(!output.status.success());
        assert_eq!(String::from_utf8_lossy(&output.stdout).lines().any(|line| line == MARK), is_marked, "{failure}");
    }
}
