//! The way to the leader through a follower. Without it, a node that is cut off from the leader alone would be marked down, although all
//! others reach its tasks.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_cluster::rpc::ManagerClient;

use super::managers::Managers;

/// The time without a session before a node looks for a detour. It is longer than an election, so a change of leader causes none.
pub(super) const DELAY: Duration = Duration::from_secs(2);
/// Timeout of a check of the leader, by either way.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before each check of the direct way.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The first of these followers that forwards a call to a leader, and the link through it.
pub(super) async fn find<'a>(managers: &dyn Managers, followers: &[&'a str]) -> Option<(&'a str, ManagerClient)> {
    let check = |follower: &&'a str| {
        let (follower, link) = (*follower, managers.link(follower));
        async move {
            let link = link.ok()?.to_leader();
            link.check(CHECK_TIMEOUT).await.ok()?.serving.then_some((follower, link))
        }
    };
    let mut checks = FuturesUnordered::from_iter(followers.iter().map(check));
    while let Some(checked) = checks.next().await {
        if checked.is_some() {
            return checked;
        }
    }
    None
}

/// Waits until the leader answers directly.
pub(super) async fn until_needless(managers: Arc<dyn Managers>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Some(Ok(link)) = managers.known().first().map(|leader| managers.link(leader))
            && link.check(CHECK_TIMEOUT).await.is_ok()
        {
            return;
        }
    }
}
