//! Commands on several objects: tries each, reports every error, and fails if any object failed.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use super::client::{ApiError, Client};
use super::columns::{json, line};

/// Makes meshctl exit silently with this code, such as that of a command it ran for the user.
#[derive(Debug)]
pub struct ProgramExit(pub u8);

impl fmt::Display for ProgramExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "exit code {}", self.0)
    }
}

impl std::error::Error for ProgramExit {}

/// Several errors, printed one per line.
#[derive(Debug)]
struct Failures(Vec<anyhow::Error>);

impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> = self.0.iter().map(|error| format!("{error:#}")).collect();
        f.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for Failures {}

/// Whether an error is in the docker CLI's format, and so printed without the program name.
pub(super) fn is_bare(error: &anyhow::Error) -> bool {
    error.is::<ApiError>() || error.is::<Failures>()
}

/// The names of the objects that a command acts on.
pub(super) struct Batch<'a> {
    names: &'a [String],
}

impl<'a> Batch<'a> {
    pub(super) fn new(names: &'a [String]) -> Self {
        Self { names }
    }

    /// Calls `act` for each name, and prints the name on success.
    pub(super) fn for_each_printing(&self, act: impl Fn(&str) -> Result<()>) -> Result<()> {
        for_each(self.names, |name| {
            act(name)?;
            line(name)
        })
    }
}

/// Calls `act` for each name and collects the errors.
pub(super) fn for_each(names: &[String], mut act: impl FnMut(&str) -> Result<()>) -> Result<()> {
    let failures: Vec<_> = names.iter().filter_map(|name| act(name).err()).collect();
    if failures.is_empty() { Ok(()) } else { Err(Failures(failures).into()) }
}

/// Maximum concurrent requests. Each waits for a disk write on the managers, which batch concurrent writes.
const MAX_IN_FLIGHT: usize = 16;

/// Applies changes concurrently. `begin` prepares the items serially and in order; `end` executes them in parallel.
/// Results keep the input order. No new item starts after a failure.
pub(super) fn in_parallel<T, W, D: Send>(
    items: impl IntoIterator<Item = T, IntoIter: Send>,
    begin: impl FnMut(T) -> Result<W> + Send,
    end: impl Fn(W) -> Result<D> + Sync,
) -> Result<Vec<D>> {
    fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
        shared.lock()
    }
    let (todo, done) = (Mutex::new((items.into_iter().enumerate(), begin)), Mutex::new(Vec::new()));
    let has_failed = AtomicBool::new(false);
    let next = || {
        let (items, begin) = &mut *lock(&todo);
        let (at, item) = items.next().filter(|_| !has_failed.load(Ordering::Relaxed))?;
        Some((at, begin(item)))
    };
    let work = || {
        while let Some((at, begun)) = next() {
            let ended = begun.and_then(&end);
            has_failed.fetch_or(ended.is_err(), Ordering::Relaxed);
            lock(&done).push((at, ended));
        }
    };
    std::thread::scope(|scope| (0..MAX_IN_FLIGHT).for_each(|_| drop(scope.spawn(work))));
    let mut done = done.into_inner();
    done.sort_by_key(|(at, _)| *at);
    let (done, mut failures): (Vec<_>, Vec<_>) = done.into_iter().map(|(_, done)| done).partition(Result::is_ok);
    match failures.len() {
        0 => done.into_iter().collect(),
        1 => failures.remove(0).map(|_| Vec::new()),
        _ => Err(Failures(failures.into_iter().filter_map(Result::err).collect()).into()),
    }
}

/// Options shared by all `inspect` commands.
#[derive(clap::Args)]
pub(super) struct InspectOpts {
    /// Names or IDs.
    #[arg(required = true)]
    pub(super) names: Vec<String>,
    /// Output format.
    #[arg(short, long, value_parser = ["json"], default_value = "json")]
    output: String,
}

/// Prints the objects unmodified, as one JSON array.
pub(super) fn inspect(client: &Client, names: &[String], path: impl Fn(&str) -> String) -> Result<()> {
    let mut found: Vec<Value> = Vec::new();
    let looked = for_each(names, |name| {
        found.push(client.get(&path(name))?);
        Ok(())
    });
    json(&found)?;
    looked
}

/// Creates an error that is printed without the program name.
pub(super) fn bare(text: impl Into<String>) -> anyhow::Error {
    Failures(vec![anyhow::Error::msg(text.into())]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_begun_in_order_and_made_beside_each_other() {
        let mut begun = Vec::new();
        // Serial execution would deadlock on this barrier.
        let all = std::sync::Barrier::new(MAX_IN_FLIGHT);
        let begin = |number| {
            begun.push(number);
            Ok(number)
        };
        let end = |number| {
            all.wait();
            Ok(number * 2)
        };
        let numbers = 0..MAX_IN_FLIGHT * 3;
        assert_eq!(
            in_parallel(numbers.clone(), begin, end).unwrap(),
            numbers.clone().map(|at| at * 2).collect::<Vec<_>>()
        );
        assert_eq!(begun, numbers.collect::<Vec<_>>());
    }

    #[test]
    fn after_a_failure_nothing_more_starts_and_all_failures_are_reported() {
        let all = std::sync::Barrier::new(MAX_IN_FLIGHT);
        let fail = |number: usize| {
            if number < MAX_IN_FLIGHT {
                all.wait();
            }
            if [3, 11].contains(&number) { Err(bare(format!("no {number}"))) } else { Ok(()) }
        };
        let error = in_parallel(0.., Ok, fail).unwrap_err();
        assert_eq!(format!("{error:#}"), "no 3\nno 11");
        let one = in_parallel([1], |_| Err::<(), _>(bare("why")), Ok).unwrap_err();
        assert!(is_bare(&one) && one.to_string() == "why");
    }
}
