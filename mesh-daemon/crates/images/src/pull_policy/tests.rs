use futures_util::future::join_all;

use super::*;

const PULL_MS: u64 = 60_000;

/// The name `slow.test` resolves at the second DNS server, `dead.test` never, and any other at once.
fn checks() -> TagChecks {
    fn resolves(registry: String) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            match registry.as_str() {
                "slow.test" => sleep(Duration::from_secs(5)).await,
                "dead.test" => std::future::pending().await,
                _ => {}
            }
            true
        })
    }
    TagChecks { resolves, ..TagChecks::default() }
}

/// Starts tasks together at a registry that answers after `delay_ms`, or fails with None. Returns the simulated milliseconds.
async fn start(checks: &TagChecks, tasks: usize, image: &str, delay_ms: u64, has_moved: Option<bool>) -> u64 {
    let (begun, reference) = (Instant::now(), image.parse().unwrap());
    let task = async |_| {
        let check = async move {
            sleep(Duration::from_millis(delay_ms)).await;
            has_moved.ok_or(std::fmt::Error)
        };
        let pull = async {
            sleep(Duration::from_millis(PULL_MS)).await;
            Ok(())
        };
        checks.refresh(&reference, &Credentials::Anonymous, Box::pin(check), Box::pin(pull)).await;
    };
    join_all((0..tasks).map(task)).await;
    begun.elapsed().as_millis().try_into().unwrap()
}

#[tokio::test(start_paused = true)]
async fn concurrent_tasks_share_checks_and_a_later_task_sees_a_moved_tag() {
    let checks = checks();
    assert_eq!(start(&checks, 100, "a.test/web", 100, Some(false)).await, 200);
    assert_eq!(start(&checks, 1, "a.test/web", 100, None).await, 100);
    assert_eq!(start(&checks, 1, "a.test/web", 100, Some(true)).await, 100 + PULL_MS);
    assert_eq!(start(&checks, 1, &format!("a.test/web@sha256:{:064}", 0), 100, Some(true)).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_silent_registry_delays_tasks_once_per_backoff() {
    let checks = checks();
    assert_eq!(start(&checks, 100, "a.test/web", 99_000, None).await, 5000);
    assert_eq!(start(&checks, 100, "a.test/db", 99_000, None).await, 0);
    assert_eq!(start(&checks, 100, "b.test/web", 3000, None).await, 3000);
    assert_eq!(start(&checks, 1, "b.test/db", 100, Some(false)).await, 100);
    sleep(FAILURE_BACKOFF).await;
    assert_eq!(start(&checks, 1, "a.test/web", 100, Some(true)).await, 100 + PULL_MS);
}

#[tokio::test(start_paused = true)]
async fn a_silent_first_dns_server_does_not_hide_a_moved_tag() {
    let checks = checks();
    assert_eq!(start(&checks, 1, "slow.test/web", 10_100, Some(true)).await, 10_100 + PULL_MS);
    assert_eq!(start(&checks, 1, "slow.test/web", 99_000, None).await, 20_000);
    assert_eq!(start(&checks, 1, "dead.test/web", 99_000, None).await, 11_000);
}

#[test]
fn only_a_local_name_without_a_registry_is_never_checked() {
    for (name, origin, expected) in
        [("web:1", Origin::Local, true), ("web:1", Origin::Registry, false), ("a.test/web:1", Origin::Local, false)]
    {
        assert_eq!(is_local_build(&name.parse().unwrap(), origin), expected, "{name} {origin:?}");
    }
}
