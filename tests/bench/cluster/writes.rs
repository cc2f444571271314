//! How many writes a second one manager takes on one core, each of them on disk before it is answered.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::client::write;

/// Clients that write at once: a log writes together what comes together.
const CLIENTS: usize = 64;
/// How long they write.
const WRITE_DURATION: Duration = Duration::from_secs(3);

/// Pins a process, with all its threads, to these processors.
fn pin(pid: u32, processors: &str) -> Result<()> {
    let pid = pid.to_string();
    let done = std::process::Command::new("taskset").args(["-a", "-c", "-p", processors, &pid]).output()?;
    anyhow::ensure!(done.status.success(), "taskset: {}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}

/// Writes a second, on the first processor; who writes has the others.
pub(super) fn a_second(manager: u32, socket: &Path, round: usize) -> Result<f64> {
    let last = std::thread::available_parallelism()?.get() - 1;
    let all = format!("0-{last}");
    pin(manager, "0")?;
    pin(std::process::id(), &format!("{}-{last}", last.min(1)))?;
    let (done, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let begun = Instant::now();
    std::thread::scope(|scope| -> Result<()> {
        let client = |client: usize| {
            let (done, stop, socket) = (&done, &stop, socket);
            scope.spawn(move || -> Result<()> {
                let mut number = 0;
                while !stop.load(Ordering::Relaxed) {
                    write(socket, &format!("w{round}-{client}-{number}"))?;
                    number += 1;
                    done.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            })
        };
        let clients: Vec<_> = (0..CLIENTS).map(client).collect();
        std::thread::sleep(WRITE_DURATION);
        stop.store(true, Ordering::Relaxed);
        clients
            .into_iter()
            .try_for_each(|client| client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    let took = begun.elapsed();
    pin(manager, &all)?;
    pin(std::process::id(), &all)?;
    #[expect(clippy::cast_precision_loss, reason = "thousands")]
    Ok(done.load(Ordering::Relaxed) as f64 / took.as_secs_f64())
}
