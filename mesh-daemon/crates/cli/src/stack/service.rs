//! Converts a Compose service to the spec that the docker CLI would send.

use mesh_model::container::{Seccomp, SelinuxContext};
use serde_json::json;

use super::super::container_spec::{address_first, capabilities};
use super::super::payload::PayloadKind;
use super::builds::platform_name;
use super::compose::{ComposeError, Node, Value};
use super::field_reader::Fields;
use super::namespace::IMAGE;
use super::objects::{DEFAULT_NETWORK, HOST_NETWORK, payload_name};
use super::service_reader::Reader;
use super::{deploy_section, mounts};
use crate::types::{
    ConfigReference, ContainerSpec, DnsConfig, EndpointSpec, FileTarget, Healthcheck, LogDriver,
    NetworkAttachmentConfig, Platform, PortConfig, Privileges, ResourceRequirements, SecretReference, ServiceSpec,
    TaskSpec, Ulimit, base64, rules,
};

impl Reader<'_> {
    /// Builds the spec. References have names but no IDs yet.
    pub(super) fn spec(&self) -> ServiceSpec {
        let deploy = self.service.below("deploy");
        let image = self.image();
        if image.is_empty() {
            let fix = if self.node.get("build").is_some() { "; `--build` builds one" } else { "" };
            let text = format!("invalid image reference for service {}: no image specified{fix}", self.key);
            self.stack.diagnostics.error(self.node.at_field("image"), text);
        }
        let mut labels = self.name.label(deploy.labels("labels"));
        labels.insert(IMAGE.to_owned(), image);
        let path = format!("{}.deploy", self.path());
        let update = |key: &str| self.recover(deploy_section::update(deploy.below(key), &format!("{path}.{key}")));
        let mut resources =
            deploy_section::resources(deploy.below("resources"), &format!("{path}.resources"), &self.stack.diagnostics);
        self.recover(self.add_swap(&mut resources));
        let mut placement =
            self.recover(deploy_section::placement(deploy.below("placement"), &format!("{path}.placement")));
        placement.platforms.extend(self.platform());
        let restart = deploy_section::restart(self.service, deploy.below("restart_policy"), &path);
        ServiceSpec {
            name: self.recover(self.full_name()),
            labels,
            task_template: TaskSpec {
                container_spec: Some(self.container()),
                resources: Some(resources),
                restart_policy: self.recover(restart),
                placement: Some(placement),
                networks: self.networks(),
                log_driver: self.log_driver(),
                ..TaskSpec::default()
            },
            mode: self.recover(deploy_section::mode(deploy, &path)),
            update_config: update("update_config"),
            rollback_config: update("rollback_config"),
            endpoint_spec: Some(self.endpoint(deploy)),
            ..ServiceSpec::default()
        }
    }

    /// Compose counts memory and swap together.
    fn add_swap(&self, resources: &mut ResourceRequirements) -> Result<(), ComposeError> {
        resources
            .rest
            .extend(self.service.some_integer("mem_swappiness").map(|it| ("MemorySwappiness".to_owned(), it.into())));
        let Some((node, both)) = self.service.node("memswap_limit").zip(self.service.some_integer("memswap_limit"))
        else {
            return Ok(());
        };
        let swap = match (both, resources.limits.as_ref().map_or(0, |limits| limits.memory_bytes)) {
            (0, _) | (..0, 0) => return Ok(()),
            (..0, _) => -1,
            (_, memory) if (1..=both).contains(&memory) => both - memory,
            _ => {
                return Err(self.error_at(
                    node,
                    "memswap_limit includes the memory, and needs a memory limit that is not above it",
                ));
            }
        };
        resources.rest.insert("SwapBytes".to_owned(), swap.into());
        Ok(())
    }

    /// The platform of its nodes. An image that is built brings its own.
    fn platform(&self) -> Option<Platform> {
        let name = platform_name(&self.service.some_text("platform").filter(|_| !self.is_built())?);
        let mut parts = name.split('/').map(str::to_owned);
        Some(Platform { os: parts.next()?, architecture: parts.next()?, ..Platform::default() })
    }

    fn full_name(&self) -> Result<String, ComposeError> {
        let name = self.name.of(self.key);
        let Err(why) = rules::service_name(&name) else { return Ok(name) };
        let advice = "use at most 63 letters, digits and inner \"-\" or \"_\"";
        Err(self.error_at(self.node, format!("{why}: \"{name}\" ({} characters): {advice}", name.len())))
    }

    fn container(&self) -> ContainerSpec {
        let service = self.service;
        let (capability_add, capability_drop) = capabilities(&service.texts("cap_add"), &service.texts("cap_drop"));
        if let Some(node) = service.node("credential_spec") {
            self.stack
                .diagnostics
                .push(self.error_at(node, "credential_spec is not supported: it requires Windows nodes"));
        }
        ContainerSpec {
            image: self.image(),
            command: service.texts("entrypoint"),
            args: service.texts("command"),
            hostname: service.text("hostname"),
            hosts: service.texts("extra_hosts").iter().filter_map(|host| address_first(host)).collect(),
            dns_config: dns(service),
            healthcheck: self.recover(self.healthcheck()),
            env: service.entries("environment").map(|(name, value)| variable(name, value)).collect(),
            labels: self.name.label(service.labels("labels")),
            dir: service.text("working_dir"),
            user: service.text("user"),
            groups: service.texts("group_add"),
            mounts: mounts::all(self),
            stop_grace_period: service.some_duration("stop_grace_period"),
            stop_signal: service.text("stop_signal"),
            tty: service.bool("tty"),
            open_stdin: service.bool("stdin_open"),
            secrets: self.secrets(),
            configs: self.configs(),
            read_only: service.bool("read_only"),
            privileges: Some(privileges(&service.texts("security_opt"))),
            isolation: service.text("isolation"),
            init: service.some_bool("init"),
            sysctls: service.labels("sysctls"),
            capability_add,
            capability_drop,
            ulimits: service.entries("ulimits").map(|(name, limit)| ulimit(name, limit)).collect(),
            oom_score_adj: service.integer("oom_score_adj"),
            ..ContainerSpec::default()
        }
    }

    fn healthcheck(&self) -> Result<Option<Healthcheck>, ComposeError> {
        let Some(node) = self.service.node("healthcheck") else { return Ok(None) };
        let check = Fields::of(Some(node));
        let test = check.texts("test");
        if check.bool("disable") {
            if !test.is_empty() {
                return Err(self.error_at(node, "test and disable can't be set at the same time"));
            }
            return Ok(Some(Healthcheck { test: vec!["NONE".to_owned()], ..Healthcheck::default() }));
        }
        rules::health_test(&test).map_err(|why| self.error_at(node.get("test").unwrap_or(node), why))?;
        Ok(Some(Healthcheck {
            test,
            interval: check.duration("interval"),
            timeout: check.duration("timeout"),
            start_period: check.duration("start_period"),
            start_interval: check.duration("start_interval"),
            retries: check.integer("retries"),
            ..Healthcheck::default()
        }))
    }

    fn networks(&self) -> Vec<NetworkAttachmentConfig> {
        let mut networks: Vec<(&str, Option<&Node>)> =
            self.service.entries("networks").map(|(key, node)| (key.as_str(), Some(node))).collect();
        if networks.is_empty() && self.service.node("network_mode").is_none() {
            networks.push((DEFAULT_NETWORK, None));
        }
        let attachment = |(key, node): (&str, Option<&Node>)| {
            let declared = match node {
                Some(node) if key != DEFAULT_NETWORK => self.object("networks", key, node)?,
                _ => self.object("networks", key, self.node).unwrap_or(Fields(None)),
            };
            let used = Fields::of(node);
            if let Some(address) = used.node("ipv4_address").or_else(|| used.node("ipv6_address")) {
                return Err(self.error_at(address, "static addresses are not supported: use the service name"));
            }
            let mut aliases = used.texts("aliases");
            if declared.text("name") != HOST_NETWORK {
                aliases.push(self.key.to_owned());
            }
            Ok(NetworkAttachmentConfig {
                target: declared.some_text("name").unwrap_or_else(|| self.name.of(key)),
                aliases,
                driver_opts: used.labels("driver_opts"),
                ..NetworkAttachmentConfig::default()
            })
        };
        let mut networks: Vec<_> = networks.into_iter().map(|network| self.recover(attachment(network))).collect();
        networks.sort_by(|a, b| a.target.cmp(&b.target));
        networks
    }

    fn log_driver(&self) -> Option<LogDriver> {
        let logging = self.service.below("logging");
        logging.exists().then(|| LogDriver {
            name: logging.text("driver"),
            options: logging.labels("options"),
            ..LogDriver::default()
        })
    }

    fn endpoint(&self, deploy: Fields<'_>) -> EndpointSpec {
        let port = |port: Fields<'_>| PortConfig {
            name: port.text("name"),
            protocol: port.text("protocol"),
            target_port: port.integer("target").try_into().unwrap_or_default(),
            published_port: port.integer("published").try_into().unwrap_or_default(),
            publish_mode: port.text("mode"),
            ..PortConfig::default()
        };
        let mut ports: Vec<_> = self.service.items("ports").iter().map(|node| port(Fields::of(Some(node)))).collect();
        ports.sort_by_key(|port| (port.published_port, port.target_port, port.protocol.clone()));
        EndpointSpec { mode: deploy.text("endpoint_mode").to_lowercase(), ports, ..EndpointSpec::default() }
    }

    /// The object name and file target of each secret or config reference.
    fn files(&self, kind: PayloadKind) -> Vec<(String, FileTarget)> {
        let section = &format!("{kind}s");
        let mut files: Vec<(String, FileTarget)> = Vec::new();
        for (index, node) in self.service.items(section).iter().enumerate() {
            let used = Fields::of(Some(node));
            let source = used.text("source");
            if self.recover(self.object(section, &source, node.get("source").unwrap_or(node)).map(Some)).is_none() {
                continue;
            }
            let or = |name: &str, default: &str| used.some_text(name).unwrap_or_else(|| default.to_owned());
            let mode = self.recover(used.count("mode", &format!("{}.{section}.{index}", self.path()), 0o7777));
            let file = FileTarget {
                name: or("target", &source),
                uid: or("uid", "0"),
                gid: or("gid", "0"),
                mode: mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(0o444),
                ..FileTarget::default()
            };
            if let Some((other, _)) = files.iter().find(|(_, other)| other.name == file.name) {
                self.stack
                    .diagnostics
                    .push(self.error_at(node, format!("duplicate {kind} target for {other} not allowed")));
            }
            files.push((payload_name(self.stack, self.name, kind, &source), file));
        }
        // Sorted, so that reordering the file does not update the service.
        files.sort_by(|(a, _), (b, _)| a.cmp(b));
        files
    }

    fn secrets(&self) -> Vec<SecretReference> {
        let reference =
            |(secret_name, file)| SecretReference { file: Some(file), secret_name, ..SecretReference::default() };
        self.files(PayloadKind::Secret).into_iter().map(reference).collect()
    }

    fn configs(&self) -> Vec<ConfigReference> {
        let reference =
            |(config_name, file)| ConfigReference { file: Some(file), config_name, ..ConfigReference::default() };
        self.files(PayloadKind::Config).into_iter().map(reference).collect()
    }
}

/// The loader has left only the options that are supported.
fn privileges(options: &[String]) -> Privileges {
    let mut own = mesh_model::container::Privileges::default();
    options.iter().for_each(|option| _ = own.add_option(option));
    let selinux = |it: SelinuxContext| json!({"Disable": it.disable, "User": it.user, "Role": it.role, "Type": it.kind, "Level": it.level});
    Privileges {
        selinux_context: own.selinux.map(selinux),
        seccomp: match own.seccomp {
            Seccomp::Default => None,
            Seccomp::Unconfined => Some(json!({"Mode": "unconfined"})),
            Seccomp::Custom(profile) => Some(json!({"Mode": "custom", "Profile": base64::encode(profile.as_bytes())})),
        },
        apparmor: own.apparmor_disabled.then(|| json!({"Mode": "disabled"})),
        no_new_privileges: own.no_new_privileges,
        ..Privileges::default()
    }
}

fn variable(name: &str, value: &Node) -> String {
    match value.plain() {
        Some(value) => format!("{name}={value}"),
        None => name.to_owned(),
    }
}

fn dns(service: Fields<'_>) -> Option<DnsConfig> {
    let [nameservers, search, options] = ["dns", "dns_search", "dns_opt"].map(|key| service.texts(key));
    let any = !nameservers.is_empty() || !search.is_empty() || !options.is_empty();
    any.then(|| DnsConfig { nameservers, search, options, ..DnsConfig::default() })
}

fn ulimit(name: &str, limit: &Node) -> Ulimit {
    let both = Fields::of(Some(limit));
    let (soft, hard) = match &limit.value {
        Value::Integer(number) => (*number, *number),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Text(_) | Value::List(_) | Value::Map(_) => {
            (both.integer("soft"), both.integer("hard"))
        }
    };
    Ulimit { name: name.to_owned(), soft, hard, ..Ulimit::default() }
}
