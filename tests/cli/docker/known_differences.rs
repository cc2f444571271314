//! Where our answers differ on purpose, and why.

/// Why a recording's outcome is another here; None: it is the same.
pub(super) fn reason(name: &str) -> Option<&'static str> {
    EXPLAINED.iter().find(|(of, _)| *of == name).map(|(_, reason)| *reason)
}

/// The recordings with `start-first` and a writable volume. They are the same after a first line that warns of it.
pub(super) const WARNED: &[&str] = &["service-create-full", "stack-deploy-full-again"];

/// In the order of the page.
pub(super) const EXPLAINED: &[(&str, &str)] = &[
    ("accepts-service-bad-constraint-key", "no node could ever meet it, so it is refused"),
    ("info-no-swarm", "names this product, this machine and its runtime"),
    ("info-swarm-manager", "names this product, this machine and its runtime"),
    ("info-swarm-worker", "names this product, this machine and its runtime"),
    ("network-inspect-ingress", "there is no sandbox on a bridge, so it is not among the network's containers"),
    ("network-ls", "`docker_gwbridge` is not needed: there is no sandbox to lead out of"),
    ("network-ls-no-swarm", "`docker_gwbridge` is not needed: there is no sandbox to lead out of"),
    ("node-ls-format-json", "the nodes of the test have certificates of no root"),
    ("service-logs-no-task-ids", "the tasks of the test wrote other lines"),
    ("service-logs-raw-ts", "the tasks of the test wrote other lines"),
    ("service-ps", "a port of a node is named once, not once a family"),
    ("service-ps-filter", "which replica is on node2 is chance; a port of a node is named once, not once a family"),
];
