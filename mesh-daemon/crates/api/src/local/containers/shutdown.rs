//! Stops a container, for `docker stop` and `restart`.

use std::time::Duration;

use mesh_model::signal;
use mesh_runtime::{ContainerId, Status};

use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, runtime_error};

/// Stands in for an unlimited grace period.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// The exit code of a container that was removed before it ran.
pub(super) const REMOVED_CODE: i32 = 137;

/// The parameter that overrides the container's stop signal.
pub(super) fn stop_signal(params: &Params) -> Result<Option<&str>, Error> {
    let name = params.get("signal").unwrap_or_default();
    signal::check_optional(name).map_err(|error| Error::bad(error.to_string()))?;
    Ok(Some(name).filter(|name| !name.is_empty()))
}

/// Stops a container. Signal and grace period default to its own.
pub(super) async fn shutdown(
    api: &ApiContext,
    container: &Status,
    signal: Option<&str>,
    mut grace: Option<Duration>,
) -> Result<(), Error> {
    // If the signal cannot be sent, the container has exited or gets its own.
    if let Some(signal) = signal
        && api.runtime().kill(&container.id, signal).await.is_ok()
    {
        let spec =
            container.task.and_then(|task| api.agent.local_task(task)).map(|task| task.spec.container.stop_grace());
        let period = grace.or(spec).unwrap_or(mesh_model::container::STOP_GRACE);
        if tokio::time::timeout(period, code(api, &container.id)).await.is_ok() {
            return Ok(());
        }
        grace = Some(Duration::ZERO);
    }
    api.runtime().shutdown(&container.id, grace).await.map(drop).map_err(|error| runtime_error(&error))
}

pub(super) fn grace(text: &str) -> Result<Duration, Error> {
    let seconds: i64 = text
        .parse()
        .map_err(|_| Error::bad(format!("invalid stop timeout \"{text}\": expected a number of seconds")))?;
    Ok(u64::try_from(seconds).map_or(MAX_TIMEOUT, |seconds| Duration::from_secs(seconds).min(MAX_TIMEOUT)))
}

pub(super) async fn code(api: &ApiContext, id: &ContainerId) -> i32 {
    api.runtime().wait(id).await.map_or(REMOVED_CODE, |exit| exit.code)
}

#[test]
fn a_grace_is_in_seconds_and_less_than_none_is_for_ever() {
    assert_eq!(grace("3").ok(), Some(Duration::from_secs(3)));
    assert_eq!(grace("-1").ok(), Some(MAX_TIMEOUT));
    assert_eq!(grace("99999999999").ok(), Some(MAX_TIMEOUT));
    assert!(grace("soon").is_err());
}
