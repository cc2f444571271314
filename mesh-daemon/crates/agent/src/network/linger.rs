//! Keeps an exited task's links up while the kernel still sends data from its orphaned TCP sockets.

use std::path::PathBuf;
use std::time::Duration;

use mesh_runtime::netns;
use tokio::time::{Instant, sleep};

/// Maximum wait while clients keep reading.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between reads of the socket table.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// States of orphaned sockets with unacknowledged data: `FIN_WAIT1`, `LAST_ACK` and `CLOSING` (include/net/tcp_states.h).
const UNACKED_STATES: [&str; 3] = ["04", "09", "0B"];

/// Waits until the orphaned sockets of a network namespace have empty send queues.
pub(crate) async fn until_sent(space: PathBuf) {
    let began = Instant::now();
    let (mut least, mut since) = (u64::MAX, began);
    while began.elapsed() < LINGER_TIMEOUT {
        let space = space.clone();
        // A removed namespace has nothing left to send.
        let Ok(Ok(left)) = tokio::task::spawn_blocking(move || netns::enter(&space, unsent_here)).await else { return };
        if left < least {
            (least, since) = (left, Instant::now());
        }
        if left == 0 || since.elapsed() > STALL_TIMEOUT {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The bytes that the orphaned sockets of this thread's network namespace have yet to send.
fn unsent_here() -> u64 {
    let read = |file: &str| std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
    // A table takes milliseconds to read even if it is empty.
    let in_use =
        [("sockstat", "tcp"), ("sockstat6", "tcp6")].into_iter().filter(|(counts, _)| has_sockets(&read(counts)));
    in_use.map(|(_, table)| unsent(&read(table))).sum()
}

/// False if `/proc/net/sockstat` or `sockstat6` counts no TCP socket.
fn has_sockets(counts: &str) -> bool {
    !counts.lines().any(|line| line.starts_with("TCP") && line.split_whitespace().skip(1).take(2).eq(["inuse", "0"]))
}

/// Sums the send queues of orphaned sockets in `/proc/net/tcp`, in bytes. A FIN counts as one.
fn unsent(sockets: &str) -> u64 {
    let left = sockets.lines().filter_map(|line| {
        let mut words = line.split_whitespace().skip(3);
        let (state, queues) = (words.next()?, words.next()?);
        let (sending, _) = queues.split_once(':')?;
        UNACKED_STATES.contains(&state).then(|| u64::from_str_radix(sending, 16).ok())?
    });
    left.sum()
}

#[cfg(test)]
mod tests {
    use super::{has_sockets, unsent};

    #[test]
    fn only_a_count_of_zero_spares_the_table() {
        assert!(!has_sockets("sockets: used 9\nTCP: inuse 0 orphan 3 tw 2 alloc 40 mem 1\nUDP: inuse 1 mem 0\n"));
        assert!(!has_sockets("TCP6: inuse 0\nUDP6: inuse 1\n"));
        assert!(has_sockets("TCP6: inuse 1\nUDP6: inuse 0\n"));
        assert!(has_sockets(""));
    }

    #[test]
    fn what_waits_is_counted_of_sockets_without_a_program() {
        let sockets = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0900000A:0050 6500000A:C1F2 04 0002F001:00000000 01:00000014 00000000     0        0 0\n\
            1: 0900000A:0050 6500000A:C1F3 01 00000100:00000000 01:00000014 00000000     0        0 77\n\
            2: 0900000A:0050 6500000A:C1F4 09 00000001:00000000 01:00000014 00000000     0        0 0\n\
            3: 0900000A:0050 6500000A:C1F5 06 00000000:00000000 03:00000014 00000000     0        0 0\n";
        assert_eq!(unsent(sockets), 0x2f001 + 1);
        assert_eq!(unsent(""), 0);
    }
}
