//! The prefixes that a call's path has on its way through a follower to the leader.

use hyper::Request;

/// From a node to a follower.
pub(super) const TO_LEADER: &str = "/leader";
/// From that follower to the leader.
pub(super) const FORWARDED: &str = "/forwarded";

pub(super) fn add_prefix<B>(request: &mut Request<B>, prefix: &str) {
    let path = format!("{prefix}{}", request.uri().path());
    set_path(request, &path);
}

/// Returns whether the path had the prefix.
pub(super) fn remove_prefix<B>(request: &mut Request<B>, prefix: &str) -> bool {
    let rest = request.uri().path().strip_prefix(prefix).filter(|rest| rest.starts_with('/')).map(str::to_owned);
    rest.inspect(|rest| set_path(request, rest)).is_some()
}

/// A channel adds scheme and authority, and no service reads them. A path that has grown too long becomes `/`, which is no call.
fn set_path<B>(request: &mut Request<B>, path: &str) {
    *request.uri_mut() = path.parse().unwrap_or_default();
}
