//! The access rule of every endpoint: whether readers may use it, and whether the audit log records it.
//!
//! An endpoint without a line here is closed to readers and recorded. A test fails until every route of the router has
//! its line.

use Rule::{Audited, AuditedWithBody, Closed, Events, Logs, Open, Redacted, Survey};
use axum::http::Method;

/// Who may use an endpoint, and what is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Open to readers. The response has no free-form text but names and labels.
    Open,
    /// Open to readers, who get a [redacted](super::redact) document.
    Redacted,
    /// As `Redacted`, but one request at a time, because it gives every node work.
    Survey,
    /// Open to readers, who get redacted events.
    Events,
    /// Open to readers if the operator allows logs.
    Logs,
    /// Closed to readers and not recorded: it changes nothing and returns no key or file.
    Closed,
    /// Closed to readers and recorded.
    Audited,
    /// As `Audited`, with the fields of its JSON body that identify the object.
    AuditedWithBody,
}

/// Method and path, action in the audit log, and rule. `*` is one segment, `**` one or more. The first match counts.
const ROUTES: &[(&str, &str, Rule)] = &[
    ("GET /_ping", "system.ping", Open),
    ("GET /version", "system.version", Open),
    ("GET /info", "system.info", Redacted),
    ("GET /events", "system.events", Events),
    ("GET /health", "system.health", Open),
    ("GET /metrics", "system.metrics", Open),
    ("GET /system/df", "system.df", Redacted),
    ("GET /doctor", "system.doctor", Survey),
    ("POST /auth", "registry.login", Audited),
    // The daemon connects to the registry that the client names.
    ("GET /distribution/**", "registry.inspect", Closed),
    // It returns the join tokens. `/info` has the rest.
    ("GET /swarm", "swarm.tokens", Audited),
    ("GET /swarm/unlockkey", "swarm.unlock-key", Audited),
    ("GET /swarm/backup", "swarm.backup", Audited),
    ("POST /swarm/init", "swarm.init", Audited),
    ("POST /swarm/join", "swarm.join", Audited),
    ("POST /swarm/leave", "swarm.leave", Audited),
    ("POST /swarm/update", "swarm.update", AuditedWithBody),
    ("POST /swarm/unlock", "swarm.unlock", Audited),
    ("POST /swarm/restore", "swarm.restore", Audited),
    ("GET /nodes", "node.list", Open),
    ("GET /nodes/*", "node.inspect", Open),
    ("DELETE /nodes/*", "node.remove", Audited),
    ("POST /nodes/*/update", "node.update", AuditedWithBody),
    ("GET /mesh/nodes/*/shutdown", "node.check-shutdown", Open),
    ("POST /mesh/notifications", "swarm.notify", Audited),
    ("GET /services", "service.list", Redacted),
    ("GET /services/*", "service.inspect", Redacted),
    ("GET /services/*/logs", "service.logs", Logs),
    ("POST /services/create", "service.create", AuditedWithBody),
    ("POST /services/*/update", "service.update", AuditedWithBody),
    ("DELETE /services/*", "service.remove", Audited),
    ("POST /mesh/services/*/restart", "service.restart", Audited),
    ("POST /mesh/services/*/run", "service.run", AuditedWithBody),
    ("POST /mesh/runs/*", "run.renew", Closed),
    ("DELETE /mesh/runs/*", "run.remove", Closed),
    ("GET /mesh/stacks/*/logs", "stack.logs", Logs),
    ("GET /tasks", "task.list", Redacted),
    ("GET /tasks/*", "task.inspect", Redacted),
    ("GET /tasks/*/logs", "task.logs", Logs),
    ("GET /secrets", "secret.list", Redacted),
    ("GET /secrets/*", "secret.inspect", Redacted),
    ("POST /secrets/create", "secret.create", AuditedWithBody),
    ("POST /secrets/*/update", "secret.update", AuditedWithBody),
    ("DELETE /secrets/*", "secret.remove", Audited),
    ("GET /configs", "config.list", Redacted),
    ("GET /configs/*", "config.inspect", Redacted),
    ("POST /configs/create", "config.create", AuditedWithBody),
    ("POST /configs/*/update", "config.update", AuditedWithBody),
    ("DELETE /configs/*", "config.remove", Audited),
    ("GET /networks", "network.list", Open),
    ("GET /networks/*", "network.inspect", Open),
    ("POST /networks/create", "network.create", AuditedWithBody),
    ("POST /networks/prune", "network.prune", Audited),
    ("POST /networks/*/connect", "network.connect", AuditedWithBody),
    ("POST /networks/*/disconnect", "network.disconnect", AuditedWithBody),
    ("POST /mesh/networks/*/labels", "network.update", AuditedWithBody),
    ("DELETE /networks/*", "network.remove", Audited),
    ("GET /mesh/format", "swarm.format", Open),
    ("POST /mesh/validate/service", "service.validate", Closed),
    ("POST /mesh/validate/stack", "stack.validate", Closed),
    ("POST /mesh/validate/image", "image.validate", Closed),
    ("POST /mesh/validate/network", "network.validate", Closed),
    ("POST /mesh/validate/secret", "secret.validate", Closed),
    ("POST /mesh/validate/config", "config.validate", Closed),
    ("POST /mesh/blobs", "image.missing-blobs", Closed),
    ("POST /mesh/blobs/*", "image.push-blob", Audited),
    ("GET /mesh/images", "image.list-pushed", Open),
    ("POST /mesh/images", "image.push", AuditedWithBody),
    ("DELETE /mesh/images/**", "image.remove-pushed", Audited),
    ("GET /mesh/stacks/*/revisions", "revision.list", Open),
    ("POST /mesh/stacks/*/revisions", "revision.create", Audited),
    ("DELETE /mesh/stacks/*/revisions", "revision.remove", Audited),
    // It has the environments of services.
    ("GET /mesh/stacks/*/revisions/*", "revision.inspect", Closed),
    ("POST /mesh/stacks/*/revisions/*", "revision.finish", Audited),
    // They tell whether a guess of the content is right.
    ("POST /mesh/versions/secret", "secret.version", Closed),
    ("POST /mesh/versions/config", "config.version", Closed),
    ("POST /mesh/stacks/*/deployments", "stack.deploy", Audited),
    ("GET /mesh/deployments", "deployment.list", Open),
    // Its log quotes the errors of tasks.
    ("GET /mesh/deployments/*", "deployment.inspect", Closed),
    ("POST /mesh/deployments/*/cancel", "deployment.cancel", Audited),
    ("GET /mesh/usage", "service.usage", Open),
    ("GET /mesh/flows", "flow.list", Open),
    ("GET /mesh/sites", "site.list", Open),
    ("GET /mesh/sites/root", "site.root", Open),
    ("GET /mesh/names", "system.names", Open),
    ("GET /mesh/explain", "service.explain", Survey),
    ("GET /mesh/audit", "audit.list", Closed),
    ("GET /mesh/firewall", "firewall.list", Open),
    ("POST /mesh/firewall", "firewall.change", AuditedWithBody),
    ("GET /mesh/firewall/egress", "firewall.egress.list", Open),
    ("POST /mesh/firewall/egress", "firewall.egress.change", AuditedWithBody),
    ("GET /mesh/addresses", "address.list", Open),
    ("POST /mesh/addresses", "address.add", AuditedWithBody),
    ("DELETE /mesh/addresses/*", "address.remove", Audited),
    ("POST /mesh/drain", "node.drain", Audited),
    ("DELETE /mesh/drain", "node.undrain", Audited),
    ("GET /containers/json", "container.list", Redacted),
    ("GET /containers/*/json", "container.inspect", Redacted),
    ("GET /containers/*/stats", "container.stats", Open),
    ("GET /containers/*/logs", "container.logs", Logs),
    // It shows command lines.
    ("GET /containers/*/top", "container.top", Closed),
    ("GET /containers/*/archive", "container.copy-from", Audited),
    ("PUT /containers/*/archive", "container.copy-to", Audited),
    ("GET /containers/*/export", "container.export", Audited),
    ("GET /containers/*/attach/ws", "container.attach", Audited),
    ("POST /containers/create", "container.create", AuditedWithBody),
    ("POST /containers/prune", "container.prune", Audited),
    ("DELETE /containers/*", "container.remove", Audited),
    ("POST /containers/*/start", "container.start", Audited),
    ("POST /containers/*/stop", "container.stop", Audited),
    ("POST /containers/*/restart", "container.restart", Audited),
    ("POST /containers/*/rename", "container.rename", Audited),
    ("POST /containers/*/update", "container.update", Audited),
    ("POST /containers/*/kill", "container.kill", Audited),
    ("POST /containers/*/pause", "container.pause", Audited),
    ("POST /containers/*/unpause", "container.unpause", Audited),
    ("POST /containers/*/wait", "container.wait", Closed),
    ("POST /containers/*/resize", "container.resize", Closed),
    ("POST /containers/*/attach", "container.attach", Audited),
    ("POST /containers/*/forward", "container.forward", Audited),
    ("POST /containers/*/exec", "container.exec", AuditedWithBody),
    ("POST /containers/*/*", "container.change", Audited),
    ("POST /exec/*/start", "exec.start", Audited),
    ("POST /exec/*/resize", "exec.resize", Closed),
    ("GET /exec/*/json", "exec.inspect", Closed),
    ("GET /images/json", "image.list", Open),
    ("GET /images/**/json", "image.inspect", Redacted),
    // It shows build arguments.
    ("GET /images/**/history", "image.history", Closed),
    ("GET /images/get", "image.save", Audited),
    ("GET /images/**/get", "image.save", Audited),
    ("POST /images/load", "image.load", Audited),
    ("POST /images/prune", "image.prune", Audited),
    ("POST /images/create", "image.pull", Audited),
    ("POST /images/**/tag", "image.tag", Audited),
    ("POST /images/**/push", "image.push", Audited),
    ("DELETE /images/**", "image.remove", Audited),
    ("POST /build/prune", "build.prune", Audited),
    ("GET /volumes", "volume.list", Redacted),
    ("GET /volumes/*", "volume.inspect", Redacted),
    ("POST /volumes/create", "volume.create", AuditedWithBody),
    ("POST /volumes/prune", "volume.prune", Audited),
    ("DELETE /volumes/*", "volume.remove", Audited),
    ("GET /mesh/volumes", "volume.list", Survey),
    ("GET /mesh/import", "import.inspect", Closed),
    ("POST /mesh/import", "import.submit", Audited),
    // The leader polls these two.
    ("GET /mesh/import/nodes/*/docker/tasks", "import.docker", Closed),
    ("GET /mesh/import/nodes/*/docker/containers/json", "import.docker", Closed),
    ("GET /mesh/import/nodes/*/**", "import.docker", Audited),
    ("POST /mesh/import/nodes/*/**", "import.step", Audited),
    ("POST /mesh/volumes/*/move", "volume.move", Audited),
    ("GET /mesh/volume-moves", "volume.list", Redacted),
    ("GET /mesh/volume-moves/*", "volume.inspect", Closed),
    ("POST /mesh/volume-moves/*/cancel", "volume.cancel-move", Audited),
    ("POST /mesh/services/*/choose-volumes", "volume.choose", Audited),
    ("DELETE /mesh/nodes/*/volumes/*", "volume.remove", Audited),
    ("GET /mesh/nodes/*/volumes/*/archive", "volume.export", Audited),
    ("PUT /mesh/nodes/*/volumes/*/archive", "volume.import", Audited),
    // The settings of a plugin may hold credentials.
    ("GET /plugins", "plugin.list", Closed),
    ("GET /plugins/**", "plugin.inspect", Closed),
];

/// The line that a request matches.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) action: String,
    /// What the wildcards matched; the whole path if the endpoint has no line.
    pub(super) object: String,
    pub(super) rule: Rule,
}

/// Looks up a path without its version prefix.
pub(super) fn find(method: &Method, path: &str) -> Route {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    let segments: Vec<_> = path.split('/').skip(1).collect();
    // A Docker Engine decodes and cleans a path before it routes it, and could reach another endpoint.
    let is_plain = |segment: &&str| {
        let segment = segment.to_ascii_lowercase().replace("%2e", ".");
        !matches!(segment.as_str(), "" | "." | "..") && !segment.contains("%2f")
    };
    let lines = if segments.iter().all(is_plain) { ROUTES } else { &[] };
    let found = lines.iter().find_map(|(line, action, rule)| {
        let pattern = line.strip_prefix(method)?.strip_prefix(" /")?;
        Some(Route { action: (*action).to_owned(), object: matches(pattern, &segments)?, rule: *rule })
    });
    found.unwrap_or_else(|| Route { action: method.to_owned(), object: path.to_owned(), rule: Audited })
}

/// The segments that the wildcards match, if the pattern matches.
fn matches(pattern: &str, mut segments: &[&str]) -> Option<String> {
    let (mut left, mut object) = (pattern.split('/').count(), Vec::new());
    for part in pattern.split('/') {
        left -= 1;
        let count = if part == "**" { segments.len().saturating_sub(left).max(1) } else { 1 };
        let taken;
        (taken, segments) = segments.split_at_checked(count)?;
        if part.starts_with('*') {
            object.extend_from_slice(taken);
        } else if taken != [part] {
            return None;
        }
    }
    segments.is_empty().then(|| object.join("/"))
}

#[cfg(test)]
mod tests {
    use regex::Regex;

    use super::*;

    /// axum cannot list its routes, so this reads them from the source.
    #[test]
    fn every_route_of_the_router_has_a_rule() {
        let regex = |text| Regex::new(text).unwrap();
        let (methods, tail, segment) =
            (regex(r"\b(get|head|post|put|patch|delete|any|on)\("), regex(r"\{\*\w+\}"), regex(r"\{\w+\}"));
        let routes: Vec<_> = include_str!("../router.rs").split(".route(").skip(1).collect();
        assert!(routes.len() > 70, "the routes have moved");
        for route in routes {
            let route = route.split("\n}").next().unwrap();
            let path = route.split('"').nth(1).unwrap();
            let pattern = segment.replace_all(&tail.replace(path, "**"), "*").into_owned();
            assert!(methods.is_match(route), "{path} has no method");
            for method in methods.captures_iter(route) {
                let wanted = format!("{} {pattern}", method[1].replace("head", "get").to_uppercase());
                let is_its = |line: &str| line == wanted || (wanted.ends_with("**") && line.starts_with(&wanted));
                assert!(ROUTES.iter().any(|(line, ..)| is_its(line)), "add `{wanted}` to api/access/routes.rs");
            }
        }
    }

    #[test]
    fn no_line_hides_another_and_readers_only_get() {
        for (line, action, rule) in ROUTES {
            let (method, pattern) = line.split_once(' ').unwrap();
            let found = find(&method.parse().unwrap(), &pattern.replace("**", "a/b").replace('*', "c"));
            assert_eq!((found.action.as_str(), found.rule), (*action, *rule), "{line}");
            assert!(method == "GET" || matches!(rule, Closed | Audited | AuditedWithBody), "{line}");
        }
    }

    #[test]
    fn a_path_names_its_object_and_an_unusual_one_is_closed() {
        let found = find(&Method::HEAD, "/images/r.test/a/json/json");
        assert_eq!((found.object.as_str(), found.rule), ("r.test/a/json", Redacted));
        for path in [
            "/containers/a/changes",
            "/containers/a/%65xport",
            "/containers/a%2Fexport/json",
            "/images/../containers/a/json",
            "/images/%2e%2E/a/json",
            "//info",
            "/info/",
            "/v1.41/info",
            "/",
        ] {
            assert_eq!(find(&Method::GET, path), Route { action: "GET".into(), object: path.into(), rule: Audited });
        }
    }
}
