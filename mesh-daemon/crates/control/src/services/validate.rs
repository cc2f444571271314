//! Validates service specs, with SwarmKit's checks, order and messages. Pure; checks against the store are in [`super::conflicts`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mesh_base::cidr::Cidr;
use mesh_model::firewall::{EGRESS_LABELS, MAX_SERVICE_RULES};
use mesh_model::home::{MAX_HOMES, POLICIES, VOLUMES_LABEL};
use mesh_model::service::{
    self, AFFINITY_LABEL, BALANCING_LABEL, BALANCINGS, NEW_FLOWS_LABEL, PORT_LABEL, REBALANCE_LABEL, RETURN_LABEL,
    RETURN_PATHS,
};
use oci_spec::distribution::Reference;

use crate::types::{
    ContainerSpec, EndpointSpec, Labels, Mount, Placement, ResourceRequirements, Resources, ServiceMode, ServiceSpec,
    TaskSpec, rules,
};
use crate::{Code, Error};

/// Maximum number of tasks per service: the capacity of a node's data path.
const MAX_TASKS: u64 = 131_072;

/// Maximum rebalance interval in seconds: a day.
const MAX_REBALANCE: u32 = 86_400;

/// Maximum idle timeout of session affinity in seconds: a week.
const MAX_AFFINITY: u32 = 604_800;

/// Maximum rate limit for new flows: more than a node can open in a second.
const MAX_NEW_FLOWS: u32 = 100_000_000;

/// Labels with a fixed set of values; see docs/reference/labels.md.
const ENUM_LABELS: [(&str, &[&str]); 3] =
    [(BALANCING_LABEL, BALANCINGS), (RETURN_LABEL, RETURN_PATHS), (VOLUMES_LABEL, POLICIES)];

/// Minimum memory reservation or limit.
const MIN_MEMORY: i64 = 4 << 20;

/// Minimum CPU reservation or limit: 0.001 CPUs.
const MIN_NANO_CPUS: i64 = 1_000_000;

pub(super) fn spec(spec: &ServiceSpec) -> Result<(), Error> {
    name(&spec.name)?;
    labels(&spec.labels)?;
    count(&spec.mode)?;
    homes(spec)?;
    task(&spec.task_template)?;
    if let Some(endpoint) = &spec.endpoint_spec {
        self::endpoint(endpoint)?;
    }
    Ok(())
}

/// Limits the task count, so that a typo cannot exhaust a manager's memory.
fn count(mode: &ServiceMode) -> Result<(), Error> {
    let replicas = mode.replicated.as_ref().and_then(|replicated| replicated.replicas);
    let job = mode.replicated_job.as_ref();
    let counts = [replicas, job.and_then(|job| job.max_concurrent), job.and_then(|job| job.total_completions)];
    match counts.into_iter().flatten().find(|count| *count > MAX_TASKS) {
        Some(count) => Err(Error::invalid(format!("a service can have at most {MAX_TASKS} tasks, not {count}"))),
        None => Ok(()),
    }
}

/// Refuses to promise a wait that the higher slots could not keep.
fn homes(spec: &ServiceSpec) -> Result<(), Error> {
    let replicas = spec.mode.replicated.as_ref().and_then(|replicated| replicated.replicas);
    let slots = replicas.or(spec.mode.replicated_job.as_ref().and_then(|job| job.total_completions));
    if spec.labels.get(VOLUMES_LABEL).is_some_and(|policy| policy == "wait") && slots > Some(MAX_HOMES) {
        return Err(Error::invalid(format!("label {VOLUMES_LABEL}=wait allows at most {MAX_HOMES} replicas")));
    }
    Ok(())
}

/// Rejects invalid values of `mesh.*` labels, because an ignored label would go unnoticed.
fn labels(labels: &Labels) -> Result<(), Error> {
    for (label, words) in ENUM_LABELS {
        if let Some(word) = labels.get(label).filter(|word| !words.contains(&word.as_str())) {
            return Err(Error::invalid(format!("label {label} must be one of {}, not {word:?}", words.join(", "))));
        }
    }
    for (label, least, most) in [
        (REBALANCE_LABEL, 0, MAX_REBALANCE),
        (AFFINITY_LABEL, 1, MAX_AFFINITY),
        (NEW_FLOWS_LABEL, 1, MAX_NEW_FLOWS),
        (service::DISCOVERY_LABEL, 0, service::MAX_DISCOVERY_SECONDS as u32),
    ] {
        if labels.get(label).is_some_and(|text| !text.parse().is_ok_and(|number| (least..=most).contains(&number))) {
            return Err(Error::invalid(format!("label {label} must be from {least} to {most}")));
        }
    }
    for (label, value) in labels.iter().filter(|(label, _)| label.starts_with("mesh.egress.")) {
        egress_label(label, value).map_err(|problem| Error::invalid(format!("label {label} {problem}")))?;
    }
    for (label, value) in labels.iter().filter(|(label, _)| label.starts_with(PORT_LABEL)) {
        port_label(labels, label, value).map_err(|problem| Error::invalid(format!("label {label} {problem}")))?;
    }
    Ok(())
}

/// Validates a `mesh.egress.*` label.
fn egress_label(label: &str, value: &str) -> Result<(), String> {
    if !EGRESS_LABELS.contains(&label) {
        return Err(format!("is invalid: the labels for egress are {}", EGRESS_LABELS.join(" and ")));
    }
    if value.split(',').count() > MAX_SERVICE_RULES {
        return Err(format!("can name at most {MAX_SERVICE_RULES} addresses and subnets"));
    }
    let wrong = value.split(',').map(str::trim).find(|part| Cidr::or_host(part).is_none());
    wrong.map_or(Ok(()), |part| Err(format!("must name addresses and subnets like 10.0.9.0/24, not {part:?}")))
}

/// Validates a `mesh.port.*` label.
fn port_label(labels: &Labels, label: &str, value: &str) -> Result<(), String> {
    let about = label.trim_start_matches(PORT_LABEL).split_once('.');
    let (port, what) = about.and_then(|(port, what)| Some((port.parse::<u16>().ok()?, what))).unwrap_or_default();
    // Nodes look the label up by name, and would ignore another spelling of the number.
    if port == 0 || !["allow", "deny", "bind"].contains(&what) || label != service::port_label(port, what) {
        return Err("is invalid: port labels look like mesh.port.8080.allow, .deny and .bind".to_owned());
    }
    if value.split(',').any(|part| part.trim().is_empty()) {
        return Err("must be a comma-separated list without empty items".to_owned());
    }
    if what == "bind" {
        let is_name =
            |part: &str| part.len() < 16 && part.contains(char::is_alphabetic) && !part.contains(['/', ':', '*', ' ']);
        let wrong = value.split(',').map(str::trim).find(|part| Cidr::or_host(part).is_none() && !is_name(part));
        return wrong.map_or(Ok(()), |part| Err(format!("must name addresses, subnets and interfaces, not {part:?}")));
    }
    let networks = |text: &str| -> Vec<Option<Cidr>> {
        text.split(',').map(|part| Cidr::or_host(part.trim()).map(Cidr::network)).collect()
    };
    let named = networks(value);
    if named.contains(&None) {
        return Err(format!("must name addresses and subnets like 10.0.9.0/24, not {value:?}"));
    }
    let denied = labels.get(&service::port_label(port, "deny")).map(|text| networks(text)).unwrap_or_default();
    match named.iter().flatten().find(|network| what == "allow" && denied.contains(&Some(**network))) {
        Some(network) => Err(format!("allows {network}, which is also denied")),
        None => Ok(()),
    }
}

fn name(name: &str) -> Result<(), Error> {
    if name.is_empty() {
        return Err(Error::invalid("meta: name must be provided"));
    }
    rules::service_name(name).map_err(Error::invalid)
}

/// Checks a health test unless it is the `stored` service's own, so that every stored service can be scaled.
pub(super) fn health_test(spec: &service::ServiceSpec, stored: Option<&service::Service>) -> Result<(), Error> {
    let Some(check) = &spec.task.container.healthcheck else { return Ok(()) };
    let before = stored.and_then(|service| service.spec.task.container.healthcheck.as_ref());
    if before.is_some_and(|before| before.test == check.test) {
        return Ok(());
    }
    rules::health_test(&check.test).map_err(|why| Error::invalid(format!("ContainerSpec: {why}")))
}

fn task(task: &TaskSpec) -> Result<(), Error> {
    if let Some(resources) = &task.resources {
        self::resources(resources)?;
    }
    if let Some(placement) = &task.placement {
        constraints(placement)?;
    }
    match &task.container_spec {
        Some(container) => self::container(container),
        None => Err(Error::invalid("TaskSpec: missing runtime")),
    }
}

fn resources(requirements: &ResourceRequirements) -> Result<(), Error> {
    for resources in [&requirements.limits, &requirements.reservations].into_iter().flatten() {
        let Resources { nano_cpus, memory_bytes, .. } = resources;
        if *memory_bytes != 0 && *memory_bytes < MIN_MEMORY {
            return Err(Error::invalid(format!("invalid memory value {memory_bytes}: Must be at least 4MiB")));
        }
        if *nano_cpus != 0 && *nano_cpus < MIN_NANO_CPUS {
            #[expect(clippy::cast_precision_loss, reason = "below a million, for people")]
            let cpus = *nano_cpus as f64 / 1e9;
            return Err(Error::invalid(format!("invalid cpu value {cpus}: Must be at least 0.001")));
        }
    }
    Ok(())
}

/// Constraint keys other than labels.
const KEYS: [&str; 6] = ["node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch"];

/// Checks the syntax of constraints and that they can match at all. The scheduler evaluates them.
fn constraints(placement: &Placement) -> Result<(), Error> {
    let wrong = |desc: String| Err(Error::Rpc { code: Code::Unknown, desc });
    for constraint in &placement.constraints {
        let Some((key, value)) = constraint.split_once("==").or_else(|| constraint.split_once("!=")) else {
            return wrong("constraint expected one operator from ==, !=".to_owned());
        };
        let key = key.trim();
        let value = value.trim();
        let first = key.bytes().next();
        let is_key = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        if key.len() < 2 || !key.bytes().all(is_key) || !first.is_some_and(|c| c.is_ascii_alphabetic() || c == b'_') {
            return wrong(format!("key '{key}' is invalid"));
        }
        let is_value = |letter: char| {
            letter.is_ascii_alphanumeric() || letter.is_whitespace() || ":-_.*()?+[]\\^$|/".contains(letter)
        };
        if value.is_empty() || !value.chars().all(is_value) {
            return wrong(format!("value '{value}' is invalid"));
        }
        let lower = key.to_lowercase();
        let is_label = ["node.labels.", "engine.labels."].iter().any(|labels| lower.starts_with(labels));
        if !is_label && !KEYS.contains(&lower.as_str()) {
            let known = KEYS.join(", ");
            let known = format!("valid keys are {known}, node.labels.NAME and engine.labels.NAME");
            return Err(Error::invalid(format!("unknown constraint key '{key}': {known}")));
        }
        if lower == "node.ip" && Cidr::or_host(value).is_none() {
            return Err(Error::invalid(format!("value '{value}' of node.ip is neither an address nor a subnet")));
        }
    }
    Ok(())
}

fn container(container: &ContainerSpec) -> Result<(), Error> {
    let image = &container.image;
    if image.is_empty() {
        return Err(Error::invalid("ContainerSpec: image reference must be provided"));
    }
    if image.parse::<Reference>().is_err() {
        return Err(Error::invalid(format!("ContainerSpec: \"{image}\" is not a valid repository/tag")));
    }
    mounts(&container.mounts)?;
    mesh_model::signal::check_optional(&container.stop_signal)
        .map_err(|error| Error::invalid(format!("ContainerSpec: {error}")))?;
    for server in container.dns_config.iter().flat_map(|dns| &dns.nameservers) {
        if server.parse::<std::net::IpAddr>().is_err() {
            return Err(Error::invalid(format!("ContainerSpec: {server} is not an ip address")));
        }
    }
    let secrets = container.secrets.iter().filter_map(|secret| Some((&secret.secret_name, secret.file.as_ref()?)));
    targets("secret", secrets.map(|(name, file)| (name.as_str(), file.name.as_str())))?;
    let configs = container.configs.iter().filter_map(|config| Some((&config.config_name, config.file.as_ref()?)));
    targets("config", configs.map(|(name, file)| (name.as_str(), file.name.as_str())))
}

fn mounts(mounts: &[Mount]) -> Result<(), Error> {
    let mut seen = BTreeSet::new();
    for mount in mounts {
        if !seen.insert(Path::new(&mount.target)) {
            return Err(Error::invalid(format!("ContainerSpec: duplicate mount point: {}", mount.target)));
        }
        // No runtime supports these, so no task of the service would ever start.
        if matches!(mount.kind.as_str(), "npipe" | "cluster") {
            return Err(Error::invalid(format!(
                "ContainerSpec: mounts of type {} are not supported: use volume, bind or tmpfs at {}",
                mount.kind, mount.target
            )));
        }
    }
    Ok(())
}

fn targets<'a>(what: &str, files: impl Iterator<Item = (&'a str, &'a str)>) -> Result<(), Error> {
    let mut seen = BTreeMap::new();
    for (name, target) in files {
        if target.is_empty() {
            return Err(Error::invalid(format!("malformed {what} reference, no target provided")));
        }
        if let Some(other) = seen.insert(target, name) {
            let desc = format!("{what} references '{other}' and '{name}' have a conflicting target: '{target}'");
            return Err(Error::invalid(desc));
        }
    }
    Ok(())
}

fn endpoint(endpoint: &EndpointSpec) -> Result<(), Error> {
    let mut seen = BTreeSet::new();
    for port in &endpoint.ports {
        let ingress = port.publish_mode != "host";
        if ingress && endpoint.mode == "dnsrr" {
            let desc = "EndpointSpec: port published with ingress mode can't be used with dnsrr mode";
            return Err(Error::invalid(desc));
        }
        if port.target_port == 0 {
            return Err(Error::invalid("EndpointSpec: a port needs a target port"));
        }
        let protocol = if port.protocol.is_empty() { "tcp" } else { &port.protocol };
        // The data path would never serve this port.
        if protocol == "sctp" {
            return Err(Error::invalid("EndpointSpec: sctp ports are not supported by this version"));
        }
        if port.published_port != 0 && !seen.insert((port.published_port, protocol)) {
            return Err(Error::invalid("EndpointSpec: duplicate published ports provided"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Checks a good spec with members replaced, each named by a JSON pointer.
    #[track_caller]
    fn check(changes: &[(&str, Value)], expected: Result<(), &str>) {
        let mut body = json!({
            "Name": "web",
            "TaskTemplate": {"ContainerSpec": {"Image": "nginx", "Mounts": [], "Secrets": []},
                "Resources": {"Limits": {}}, "Placement": {"Constraints": []}},
            "EndpointSpec": {"Mode": "vip", "Ports": []},
        });
        for (pointer, value) in changes {
            *body.pointer_mut(pointer).unwrap() = value.clone();
        }
        let spec = self::spec(&serde_json::from_value(body).unwrap()).map_err(|error| error.to_string());
        let expected = expected.map_err(|text| match text.strip_prefix("Unknown: ") {
            Some(text) => format!("rpc error: code = Unknown desc = {text}"),
            None => format!("rpc error: code = InvalidArgument desc = {text}"),
        });
        assert_eq!(spec, expected);
    }

    #[test]
    fn names_are_names_in_dns() {
        for name in ["web", "a", "test_web", "a--b", "0web"] {
            check(&[("/Name", json!(name))], Ok(()));
        }
        for name in ["bad name", "-web", "web_", "wéb", "a.b"] {
            check(&[("/Name", json!(name))], Err("name must be valid as a DNS name component"));
        }
        check(&[("/Name", json!(""))], Err("meta: name must be provided"));
        check(&[("/Name", json!("a".repeat(64)))], Err("name must be 63 characters or fewer"));
    }

    #[test]
    fn a_service_has_no_more_tasks_than_there_are_slots_for() {
        let with =
            |mode: Value| json!({"Name": "web", "Mode": mode, "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
        check(&[("", with(json!({"Replicated": {"Replicas": 131_072}})))], Ok(()));
        let error = "a service can have at most 131072 tasks, not 70000000000";
        check(&[("", with(json!({"Replicated": {"Replicas": 70_000_000_000_u64}})))], Err(error));
        for count in ["MaxConcurrent", "TotalCompletions"] {
            check(&[("", with(json!({"ReplicatedJob": {count: 70_000_000_000_u64}})))], Err(error));
        }
    }

    #[test]
    fn an_image_is_a_reference() {
        let image = "/TaskTemplate/ContainerSpec/Image";
        let digest = format!("10.77.0.1:5000/web:1@sha256:{}", "0".repeat(64));
        for reference in ["nginx", "a.b:5000/c/d:e", "10.77.0.1:5000/web:1", &digest] {
            check(&[(image, json!(reference))], Ok(()));
        }
        check(&[(image, json!(""))], Err("ContainerSpec: image reference must be provided"));
        check(&[(image, json!("UPPER:::x"))], Err(r#"ContainerSpec: "UPPER:::x" is not a valid repository/tag"#));
    }

    #[test]
    fn constraints_have_a_key_an_operator_and_a_value() {
        let constraints = "/TaskTemplate/Placement/Constraints";
        for good in ["node.role==worker", "node.labels.a != b", "Node.Platform.OS==linux", "node.ip==10.0.0.0/8"] {
            check(&[(constraints, json!([good]))], Ok(()));
        }
        check(&[(constraints, json!(["foo"]))], Err("Unknown: constraint expected one operator from ==, !="));
        check(&[(constraints, json!(["a b==c"]))], Err("Unknown: key 'a b' is invalid"));
        check(&[(constraints, json!(["node.role=="]))], Err("Unknown: value '' is invalid"));
        let unknown = "unknown constraint key 'node.foo': valid keys are node.id, node.hostname, node.ip, node.role, \
                       node.platform.os, node.platform.arch, node.labels.NAME and engine.labels.NAME";
        check(&[(constraints, json!(["node.foo==1"]))], Err(unknown));
        let address = "value '10.0.0.0/99' of node.ip is neither an address nor a subnet";
        check(&[(constraints, json!(["node.ip==10.0.0.0/99"]))], Err(address));
    }

    #[test]
    fn resources_have_a_least() {
        let limits = "/TaskTemplate/Resources/Limits";
        let memory = json!({"MemoryBytes": 1_048_576});
        check(&[(limits, memory)], Err("invalid memory value 1048576: Must be at least 4MiB"));
        check(&[(limits, json!({"NanoCPUs": 1000}))], Err("invalid cpu value 0.000001: Must be at least 0.001"));
    }

    #[test]
    fn mounts_and_files_do_not_share_a_target() {
        let mounts = json!([{"Type": "volume", "Target": "/a"}, {"Type": "bind", "Source": "/b", "Target": "/a"}]);
        check(&[("/TaskTemplate/ContainerSpec/Mounts", mounts)], Err("ContainerSpec: duplicate mount point: /a"));
        let mounts = json!([{"Type": "volume", "Target": "/a"}, {"Type": "bind", "Source": "/b", "Target": "/a/"}]);
        check(&[("/TaskTemplate/ContainerSpec/Mounts", mounts)], Err("ContainerSpec: duplicate mount point: /a/"));
        let secret = |name| json!({"SecretID": "x", "SecretName": name, "File": {"Name": "t"}});
        check(
            &[("/TaskTemplate/ContainerSpec/Secrets", json!([secret("a"), secret("b")]))],
            Err("secret references 'a' and 'b' have a conflicting target: 't'"),
        );
    }

    #[test]
    fn a_rest_between_moves_is_a_number_of_seconds() {
        let label = |value: &str| {
            json!({"Name": "web", "Labels": {"mesh.rebalance-seconds": value},
            "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}})
        };
        check(&[("", label("30"))], Ok(()));
        check(&[("", label("0"))], Ok(()));
        for value in ["true", "-1", "86401", ""] {
            check(&[("", label(value))], Err("label mesh.rebalance-seconds must be from 0 to 86400"));
        }
    }

    #[test]
    fn a_label_that_mesh_reads_has_a_value_that_it_understands() {
        let with = |label: &str, value: &str| {
            json!({"Name": "web", "Labels": {label: value, "my.own": "anything"},
            "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}})
        };
        for (label, value) in [
            ("mesh.balancing", "round-robin"),
            ("mesh.balancing", "maglev"),
            ("mesh.balancing", "client-ip"),
            ("mesh.return-path", "direct"),
            ("mesh.return-path", "dsr"),
            ("mesh.affinity-seconds", "604800"),
            ("mesh.new-flows-per-second", "500"),
            ("mesh.port.8080.allow", "10.0.0.0/8, 192.0.2.7,fd00::/8"),
            ("mesh.port.8080.bind", "eth1"),
        ] {
            check(&[("", with(label, value))], Ok(()));
        }
        for (label, value, error) in [
            (
                "mesh.balancing",
                "roundrobin",
                "label mesh.balancing must be one of adaptive, maglev, round-robin, least-connections, client, client-ip, prefer-local, not \"roundrobin\"",
            ),
            ("mesh.return-path", "", "label mesh.return-path must be one of tunnel, direct, dsr, not \"\""),
            ("mesh.new-flows-per-second", "0", "label mesh.new-flows-per-second must be from 1 to 100000000"),
            ("mesh.affinity-seconds", "0", "label mesh.affinity-seconds must be from 1 to 604800"),
            (
                "mesh.port.http.allow",
                "10.0.0.0/8",
                "label mesh.port.http.allow is invalid: port labels look like mesh.port.8080.allow, .deny and .bind",
            ),
            (
                "mesh.port.80.deny",
                "office",
                "label mesh.port.80.deny must name addresses and subnets like 10.0.9.0/24, not \"office\"",
            ),
            (
                "mesh.port.80.bind",
                "eth*",
                "label mesh.port.80.bind must name addresses, subnets and interfaces, not \"eth*\"",
            ),
            (
                "mesh.port.080.allow",
                "10.0.0.0/8",
                "label mesh.port.080.allow is invalid: port labels look like mesh.port.8080.allow, .deny and .bind",
            ),
            ("mesh.port.80.bind", "", "label mesh.port.80.bind must be a comma-separated list without empty items"),
        ] {
            check(&[("", with(label, value))], Err(error));
        }
    }

    #[test]
    fn what_no_node_carries_is_refused() {
        for kind in ["npipe", "cluster"] {
            let mounts = json!([{"Type": kind, "Source": "a", "Target": "/a"}]);
            let message =
                format!("ContainerSpec: mounts of type {kind} are not supported: use volume, bind or tmpfs at /a");
            check(&[("/TaskTemplate/ContainerSpec/Mounts", mounts)], Err(&message));
        }
        let container = |servers| json!({"Image": "nginx", "DNSConfig": {"Nameservers": servers}});
        check(&[("/TaskTemplate/ContainerSpec", container(json!(["10.0.0.53", "::1"])))], Ok(()));
        check(
            &[("/TaskTemplate/ContainerSpec", container(json!(["dns.example"])))],
            Err("ContainerSpec: dns.example is not an ip address"),
        );
    }

    #[test]
    fn ports_are_published_once_and_not_by_round_robin_names() {
        let port = json!({"TargetPort": 80, "PublishedPort": 8090, "PublishMode": "ingress"});
        check(&[("/EndpointSpec/Ports", json!([port]))], Ok(()));
        check(
            &[("/EndpointSpec/Ports", json!([port])), ("/EndpointSpec/Mode", json!("dnsrr"))],
            Err("EndpointSpec: port published with ingress mode can't be used with dnsrr mode"),
        );
        check(&[("/EndpointSpec/Ports", json!([port, port]))], Err("EndpointSpec: duplicate published ports provided"));
        let sctp = json!({"TargetPort": 80, "Protocol": "sctp"});
        check(
            &[("/EndpointSpec/Ports", json!([sctp]))],
            Err("EndpointSpec: sctp ports are not supported by this version"),
        );
    }
}
