//! Generates docs/reference/docker-api.md: the endpoints served, and how closely the docker CLI's output matches the
//! real Swarm's.

use std::fmt::Write as _;

use super::known_differences::EXPLAINED;

/// Endpoints and who answers them. `engine`: passed on where an engine runs the tasks, else as said.
const ENDPOINTS: &[(&str, &str)] = &[
    ("GET, HEAD /_ping", "served"),
    ("GET /version, /info", "served"),
    (
        "GET /events",
        "served: services, nodes, networks, secrets, configs; containers and images of this node, or the engine's",
    ),
    ("GET /system/df", "engine; else images, containers with their logs, and volumes of this node"),
    ("GET /distribution/{name}/json", "served"),
    ("GET /swarm, /swarm/unlockkey; POST /swarm/init, join, leave, update, unlock", "served"),
    ("GET /nodes, /nodes/{id}; POST /nodes/{id}/update; DELETE /nodes/{id}", "served"),
    ("GET /services, /services/{id}, /services/{id}/logs; POST create, update; DELETE", "served"),
    ("GET /tasks, /tasks/{id}, /tasks/{id}/logs", "served"),
    ("GET /networks, /networks/{id}; POST /networks/create; DELETE", "served: overlay; the engine's own are listed"),
    ("POST /networks/prune", "served"),
    ("POST /networks/{id}/connect, disconnect", "served, for standalone containers; engine, for its own"),
    ("GET /secrets, /secrets/{id}; POST create, update; DELETE", "served; secret drivers are refused"),
    ("GET /configs, /configs/{id}; POST create, update; DELETE", "served"),
    (
        "GET /containers/json, /containers/{id}/json, logs, top, stats; POST stop, kill, wait, attach, resize, prune; DELETE",
        "engine; else served, of this node's tasks; all but the list, at managers, of every node's",
    ),
    (
        "POST /containers/create, /containers/{id}/start, restart, rename, update (restart policy)",
        "served, of nodes in a swarm; engine, for its own networks",
    ),
    ("other acts on containers", "engine; else 501"),
    (
        "POST /containers/{id}/exec, /exec/{id}/start, resize; GET /exec/{id}/json",
        "engine; else served, with terminals and upgrades; at managers, of every node's tasks",
    ),
    ("GET /images/json, /images/{name}/json; POST /images/load, create (pull), prune; DELETE", "engine; else served"),
    ("GET /images/{name}/history, /images/{name}/get, /images/get", "engine; else served"),
    ("POST /images/{name}/tag", "engine; else served"),
    ("POST /images/{name}/push, /build, /commit; GET /images/search", "engine; else 501"),
    (
        "GET /volumes, /volumes/{name}; POST /volumes/create, prune; DELETE",
        "engine; else served, of this node: only the driver local",
    ),
    ("/plugins", "engine; else none"),
    ("GET /metrics", "served: mesh's own, for Prometheus (metrics.md)"),
    ("/mesh/.., /doctor, /health, /swarm/backup, /swarm/restore", "served: mesh's own, for meshctl"),
    ("POST /auth", "engine; else served"),
    ("/build, /commit, /session, /grpc", "engine; else 404"),
];

/// The page after these comparisons.
pub(super) fn page(compared: &[String]) -> String {
    let explained = EXPLAINED.iter().filter(|(name, _)| compared.iter().any(|other| other == name));
    let same = compared.len() - explained.count();
    let mut page = String::from(
        "# The Docker API\n\nWritten by the test `docker` of the layer cli; not edited by hand.\n\n\
         Versions 1.24 to 1.54. A path without a version gets 1.47.\n\n## Endpoints\n\n| endpoint | answer |\n|---|---|\n",
    );
    for (endpoint, answer) in ENDPOINTS {
        let _ = writeln!(page, "| `{endpoint}` | {answer} |");
    }
    let _ = write!(
        page,
        "\n## The docker CLI's output\n\nBeside recordings of dockerd 20.10.24, {same} of {} commands print the same against a manager with simulated tasks. \
         `tests/cli/docker/known_differences.rs` explains the others.\n",
        compared.len()
    );
    page + &super::fields::page()
}
