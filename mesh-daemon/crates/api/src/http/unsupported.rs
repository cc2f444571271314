//! Refusals of the Docker endpoints and options that only a Docker Engine serves. With an engine these requests are
//! proxied and do not arrive here.

use axum::http::{Method, StatusCode};
use mesh_runtime::ENGINE_HINT;

use super::error::Error;

/// A 501 error for an operation of the engine, such as "build images".
pub(crate) fn needs_engine(operation: &str) -> Error {
    let message = format!("the embedded runtime does not {operation}: {ENGINE_HINT}");
    Error::Refused { status: StatusCode::NOT_IMPLEMENTED, message }
}

/// The refusal for an endpoint that only the engine has; None for any other.
pub(crate) fn endpoint(method: &Method, path: &str) -> Option<Error> {
    let segments: Vec<_> = path.split('/').skip(1).collect();
    let operation = match (method.as_str(), segments.as_slice()) {
        ("POST", ["build" | "session" | "grpc"] | ["build", "cancel"]) => "build images",
        ("POST", ["commit"]) => "commit containers",
        ("GET", ["images", "search"]) => "search registries",
        ("POST", ["images", _, .., "push"]) => "push images",
        ("GET", ["containers", _, "changes"]) => "list the changed files of containers",
        ("GET", ["containers", _, "export"]) => "export containers",
        ("GET", ["containers", _, "attach", "ws"]) => "attach over WebSocket",
        (_, ["containers", _, "checkpoints", ..]) => "checkpoint containers",
        ("GET", ["plugins", "privileges"]) | ("POST" | "DELETE", ["plugins", _, ..]) => "run plugins",
        ("PUT", ["volumes", _]) => "update volumes",
        _ => return None,
    };
    Some(needs_engine(operation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_endpoints_are_refused_with_the_runtime_that_serves_them() {
        let refused = "POST /build,POST /build/cancel,POST /session,POST /grpc,POST /commit,GET /images/search,\
        POST /images/r.test/a/b/push,GET /containers/c/changes,GET /containers/c/export,GET /containers/c/attach/ws,\
        GET /containers/c/checkpoints,DELETE /containers/c/checkpoints/a,GET /plugins/privileges,POST /plugins/pull,\
        POST /plugins/a/b/enable,DELETE /plugins/a,PUT /volumes/v";
        let others = "POST /build/prune,GET /images/search/json,DELETE /images/search,GET /plugins/a/json,GET /nosuch";
        let parse =
            |line: &'static str| line.split_once(' ').map(|(method, path)| (method.parse::<Method>().unwrap(), path));
        for (method, path) in refused.split(',').filter_map(parse) {
            assert!(endpoint(&method, path).unwrap().to_string().contains("--runtime docker"), "{path}");
            assert!(crate::local::engine::is_engine_path(&method, path), "{path}");
        }
        for (method, path) in others.split(',').filter_map(parse) {
            assert_eq!(endpoint(&method, path), None, "{path}");
        }
    }
}
