//! The keys that confine a task, or open its host to it.

use mesh_model::container::Privileges;

use super::super::diagnostics::Diagnostics;
use super::super::schema::Shape;
use super::super::spanned::{Map, Node, Value};
use super::super::validator::cast;
use super::{Judge, entries, take};
use crate::input;

/// The key under which a stack gets the network `host`. No file can have it.
pub(super) const HOST_KEY: &str = "(host)";

/// Keys whose loss would remove a limit or a sandbox, with the values that are the default.
const LIMITS: [(&str, &[&str], &str); 5] = [
    ("blkio_config", &[], "mesh does not limit a task's disk traffic"),
    ("cgroup_parent", &[], "only meshd.toml sets the parent cgroup, for all tasks of a node"),
    (
        "runtime",
        &["runc", "crun", "io.containerd.runc.v2"],
        "only meshd.toml sets the OCI runtime, for all tasks of a node",
    ),
    ("storage_opt", &[], "mesh does not limit a task's writable layer"),
    ("userns_mode", &["host"], "tasks have no user namespace of their own"),
];

impl Judge<'_> {
    pub(super) fn confinement(&mut self, service: &mut Node) {
        for (name, defaults, why) in LIMITS {
            match take(service, name).filter(|node| !node.text().is_some_and(|text| defaults.contains(&text))) {
                Some(node) if node.text() == Some("nvidia") => self.drop(name, &node, why),
                Some(node) => self.fail(name, &node, why),
                None => {}
            }
        }
        self.security_options(service);
        self.network_mode(service);
        self.namespaces(service);
        if let Some(node) = take(service, "privileged") {
            match cast(&node, &Shape::Bool) {
                Some(Value::Bool(true)) => _ = self.extend(service, "privileged", &node, "true"),
                Some(_) => {}
                None => self.drop("privileged", &node, "it must be a boolean"),
            }
        }
        for name in ["devices", "device_cgroup_rules"] {
            let Some(node) = take(service, name) else { continue };
            let list = Vec::from_iter(entries(&node).iter().map(short_device)).join(",");
            self.extend(service, name, &node, &list);
        }
    }

    fn namespaces(&mut self, service: &mut Node) {
        for (key, name) in
            [("pid", "pid"), ("ipc", "ipc"), ("uts", "uts"), ("cgroupns_mode", "cgroup"), ("cgroup", "cgroup")]
        {
            let Some(node) = take(service, key) else { continue };
            match (name, node.plain().unwrap_or_default().as_str()) {
                ("ipc", "private" | "shareable") | ("pid" | "uts", "private") => {}
                ("ipc", "none") => self.fail("ipc: none", &node, "every task has a /dev/shm"),
                (_, mode) if mode.contains(':') => self.drop(key, &node, "a task cannot join another's namespace"),
                (_, mode) => _ = self.extend(service, name, &node, mode),
            }
        }
    }

    /// `none` stays in the tree, so that the service gets no default network.
    fn network_mode(&mut self, service: &mut Node) {
        const NAME: &str = "network_mode";
        let Some(node) = take(service, NAME) else { return };
        let has_networks = service.get("networks").and_then(Node::map).is_some_and(|all| !all.is_empty());
        let mode = node.plain().unwrap_or_default();
        match mode.as_str() {
            "bridge" | "default" => {}
            "none" if has_networks => self.fail(NAME, &node, "it excludes `networks`"),
            "host" if has_networks => self.drop(NAME, &node, "it excludes `networks`"),
            "none" if !self.insists(NAME, &node) => {}
            "none" | "host" => {
                if !self.extend(service, NAME, &node, &mode) {
                    return;
                }
                take(service, "ports").iter().for_each(|ports| self.drop("ports", ports, &format!("{NAME} is {mode}")));
                match mode.as_str() {
                    "host" => service.set(
                        &["networks"],
                        node.with_value(Value::Map(Map::from([(HOST_KEY.to_owned(), node.with_value(Value::Null))]))),
                    ),
                    _ => service.set(&[NAME], node),
                }
            }
            _ if mode.contains(':') || node.text().is_none() => self.fail(
                NAME,
                &node,
                "a task cannot join another's network namespace, and would reach the outside on its own",
            ),
            _ => self.fail(NAME, &node, "name a network under `networks`"),
        }
    }

    /// What is applied stays in the tree, with the content of a seccomp profile in place of its path.
    fn security_options(&mut self, service: &mut Node) {
        const NAME: &str = "security_opt";
        let Some(node) = take(service, NAME) else { return };
        for entry in entries(&node) {
            // With a space after its colon, YAML reads an option as a mapping.
            let mapped = entry
                .map()
                .into_iter()
                .flatten()
                .map(|(key, value)| format!("{key}:{}", value.plain().unwrap_or_default()));
            for typed in entry.plain().into_iter().chain(mapped) {
                let (name, mut privileges) = (format!("{NAME} {typed}"), Privileges::default());
                if !self.context.pays(&entry.at, 0) {
                    return;
                }
                match self.with_profile(typed.trim().replacen(": ", ":", 1)) {
                    Ok(option) if !self.context.pays(&entry.at, option.len()) => {}
                    Ok(option) if privileges.add_option(&option) => {
                        let confines = !option.ends_with("unconfined") && !option.ends_with("disable");
                        if privileges == Privileges::default() && service.get(NAME).is_none()
                            || confines && !self.insists(&name, entry)
                            || !self.honours(&name, entry)
                        {
                            continue;
                        }
                        service.push(&[NAME], entry.with_text(option));
                    }
                    Ok(option) if option.ends_with("unconfined") || option.starts_with("writable-cgroups") => {
                        self.drop(&name, entry, "only `privileged` lifts that");
                    }
                    Ok(_) => {
                        self.fail(&name, entry, "mesh knows no-new-privileges, seccomp, label and apparmor=unconfined")
                    }
                    Err(why) => self.fail(&name, entry, &why),
                }
            }
        }
    }

    fn with_profile(&self, option: String) -> Result<String, String> {
        let path = match option.split_once(['=', ':']) {
            Some(("seccomp", path)) if !["unconfined", "builtin"].contains(&path) && !path.starts_with('{') => {
                self.context.path(path)
            }
            _ => return Ok(option),
        };
        let text =
            input::read_file(&path).and_then(|bytes| input::decode(&bytes)).map_err(|why| format!("{path}: {why}"))?;
        let profile: serde_json::Value = serde_json::from_str(&text).map_err(|why| format!("{path}: {why}"))?;
        Ok(format!("seccomp={profile}"))
    }
}

/// Refuses the options by which a bridge confines its containers. An overlay network has none of them.
pub(super) fn refuse_bridge_options(tree: &Node, diagnostics: &Diagnostics) {
    for (key, network) in tree.get("networks").and_then(Node::map).into_iter().flatten() {
        for (name, node) in network.get("driver_opts").and_then(Node::map).into_iter().flatten() {
            let value = node.plain().unwrap_or_default().to_lowercase();
            let is_off = ["false", "f", "0"].contains(&value.as_str());
            let advice = match name.strip_prefix("com.docker.network.bridge.") {
                Some("enable_icc") if is_off => "give the network the label mesh.allow-from",
                Some("enable_ip_masquerade") if is_off => "set `internal: true`",
                Some("host_binding_ipv4") if !["", "0.0.0.0", "::"].contains(&value.as_str()) => {
                    "give each port that address"
                }
                _ => continue,
            };
            diagnostics.error(&node.at, format!("network {key}: {name} cannot be applied: {advice}"));
        }
    }
}

/// Declares the network that `network_mode: host` has given to services.
pub(super) fn declare_host_network(tree: &mut Node) {
    tree.set(&["networks", HOST_KEY, "name"], tree.with_text("host"));
    tree.set(&["networks", HOST_KEY, "external"], tree.with_value(Value::Bool(true)));
}

/// As `SOURCE:TARGET:ACCESS`, also for the long syntax.
fn short_device(entry: &Node) -> String {
    let parts = ["source", "target", "permissions"].into_iter().filter_map(|key| entry.get(key)?.plain());
    entry.plain().unwrap_or_else(|| Vec::from_iter(parts).join(":"))
}
