//! Work on the pieces of a file, on all cores while its writers wait.

use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// More threads than this only wait for the memory.
const MAX_THREADS: usize = 16;

/// The threads of a pass while the writers stand still.
#[must_use]
pub fn threads() -> usize {
    // The answer takes several files of the cgroup.
    static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get));
    MAX_THREADS.min(*CORES)
}

/// Cuts a range at each multiple of `len` from its start.
pub(crate) fn pieces(range: Range<u64>, len: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = std::iter::successors(Some(range.start), move |start| start.checked_add(len));
    starts.take_while(move |start| *start < range.end).map(move |start| start..start.saturating_add(len).min(range.end))
}

/// Joins the results of all pieces, in their order.
pub(crate) fn flat_map<T: Send>(
    pieces: &[Range<u64>],
    threads: usize,
    work: impl Fn(Range<u64>) -> io::Result<Vec<T>> + Sync,
) -> io::Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let share = || {
        let taken = std::iter::from_fn(|| pieces.get(next.fetch_add(1, Ordering::Relaxed)));
        taken.map(|piece| Ok((piece.start, work(piece.clone())?))).collect::<io::Result<Vec<_>>>()
    };
    let mut results = std::thread::scope(|scope| {
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, share);
        let helpers = (1..threads.min(pieces.len())).map(spawn).collect::<io::Result<Vec<_>>>()?;
        let mut results = share()?;
        for helper in helpers {
            results.extend(helper.join().map_err(|_| io::Error::other("a thread has panicked"))??);
        }
        io::Result::Ok(results)
    })?;
    results.sort_unstable_by_key(|(start, _)| *start);
    Ok(results.into_iter().flat_map(|(_, result)| result).collect())
}
