//! Watches whether the engine answers. In Swarm a node is down with its engine, so it gets no tasks.

use std::time::Duration;

use bollard::Docker;
use mesh_base::report::chain;
use tokio::sync::watch;

const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Keeps in `failure` why the engine does not answer.
pub(super) async fn watch(docker: Docker, failure: watch::Sender<Option<String>>) {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        failure.send_replace(match tokio::time::timeout(PING_TIMEOUT, docker.ping()).await {
            Ok(answer) => answer.err().map(|error| chain(&error)),
            Err(_) => Some(format!("no answer within {} s", PING_TIMEOUT.as_secs())),
        });
    }
}
