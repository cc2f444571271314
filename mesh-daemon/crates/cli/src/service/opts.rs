//! Applies the options of `service create` and `service update` to a service spec.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

use super::super::client::Client;
use super::super::payload::{self, PayloadKind};
use super::super::{env_file, key_value, ports, units};
use super::container::{ContainerOpts, add_missing};
use crate::types::{
    self, ConfigReference, ContainerSpec, Driver, EndpointSpec, FileTarget, Healthcheck, Mount,
    NetworkAttachmentConfig, Placement, PlacementPreference, PortConfig, Ratio, Resources, RestartPolicy,
    SecretReference, ServiceMode, ServiceSpec, SpreadOver, UpdateConfig,
};

/// Options that add or set a value. `update_flags` gives the list options their names in `service update`.
#[derive(clap::Args)]
pub(super) struct ServiceOpts {
    /// Number of tasks.
    #[arg(long)]
    pub(super) replicas: Option<u64>,
    /// Set environment variables (NAME=VALUE).
    #[arg(short, long, alias = "env-add")]
    env: Vec<String>,
    /// Read in a file of environment variables.
    #[arg(long)]
    env_file: Vec<String>,
    /// Service labels (KEY=VALUE).
    #[arg(short, long, alias = "label-add")]
    label: Vec<String>,
    /// Container labels (KEY=VALUE).
    #[arg(long, alias = "container-label-add")]
    container_label: Vec<String>,
    /// Placement constraints (e.g. node.role==worker, node.labels.zone!=a).
    #[arg(long, alias = "constraint-add")]
    constraint: Vec<String>,
    /// Add a placement preference (e.g. spread=node.labels.zone).
    #[arg(long, alias = "placement-pref-add")]
    placement_pref: Vec<String>,
    /// Publish a port or range as a node port (`PUBLISHED:TARGET[/PROTOCOL]`, or
    /// published=..,target=..,protocol=..,mode=host).
    #[arg(short, long, alias = "publish-add")]
    publish: Vec<String>,
    /// Network attachments (name, ID, or name=..,alias=..).
    #[arg(long, alias = "network-add")]
    network: Vec<String>,
    /// Attach a filesystem mount to the service (`type=volume|bind|tmpfs,source=..,target=..[,readonly]`).
    #[arg(long, alias = "mount-add")]
    mount: Vec<String>,
    /// Specify secrets to expose to the service (name, or source=..,target=..,mode=0400).
    #[arg(long, alias = "secret-add")]
    secret: Vec<String>,
    /// Specify configurations to expose to the service (name, or source=..,target=..,mode=0400).
    #[arg(long, alias = "config-add")]
    config: Vec<String>,
    /// Container hostname.
    #[arg(long)]
    hostname: Option<String>,
    /// Username or UID (format: `<name|uid>[:<group|gid>]`).
    #[arg(short, long)]
    user: Option<String>,
    /// Working directory inside the container.
    #[arg(short, long)]
    workdir: Option<String>,
    /// Use an init inside each service container to forward signals and reap processes.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    init: Option<bool>,
    /// Mount the container's root filesystem as read only.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only: Option<bool>,
    /// Allocate a pseudo-TTY.
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tty: Option<bool>,
    /// Time to wait before force killing a container (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    stop_grace_period: Option<i64>,
    /// Signal to stop the container.
    #[arg(long)]
    stop_signal: Option<String>,
    /// Endpoint mode (vip or dnsrr).
    #[arg(long)]
    endpoint_mode: Option<String>,
    /// Limit CPUs.
    #[arg(long, value_parser = units::cpus)]
    limit_cpu: Option<i64>,
    /// Limit Memory.
    #[arg(long, value_parser = units::size)]
    limit_memory: Option<i64>,
    /// Limit maximum number of processes (0 = unlimited).
    #[arg(long)]
    limit_pids: Option<i64>,
    /// Reserve CPUs.
    #[arg(long, value_parser = units::cpus)]
    reserve_cpu: Option<i64>,
    /// Reserve Memory.
    #[arg(long, value_parser = units::size)]
    reserve_memory: Option<i64>,
    /// Maximum number of tasks per node (0 = unlimited).
    #[arg(long)]
    replicas_max_per_node: Option<u64>,
    /// Restart when condition is met ("none", "on-failure", "any").
    #[arg(long)]
    restart_condition: Option<String>,
    /// Delay between restart attempts (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    restart_delay: Option<i64>,
    /// Maximum number of restarts before giving up.
    #[arg(long)]
    restart_max_attempts: Option<u64>,
    /// Window used to evaluate the restart policy (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    restart_window: Option<i64>,
    /// Maximum number of tasks updated simultaneously (0 to update all at once).
    #[arg(long)]
    update_parallelism: Option<u64>,
    /// Delay between updates (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    update_delay: Option<i64>,
    /// Action on update failure ("pause", "continue", "rollback").
    #[arg(long)]
    update_failure_action: Option<String>,
    /// Duration after each task update to monitor for failure (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    update_monitor: Option<i64>,
    /// Failure rate to tolerate during an update.
    #[arg(long)]
    update_max_failure_ratio: Option<f64>,
    /// Update order ("start-first", "stop-first").
    #[arg(long)]
    update_order: Option<String>,
    /// Maximum number of tasks rolled back simultaneously (0 to roll back all at once).
    #[arg(long)]
    rollback_parallelism: Option<u64>,
    /// Delay between task rollbacks (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    rollback_delay: Option<i64>,
    /// Action on rollback failure ("pause", "continue").
    #[arg(long)]
    rollback_failure_action: Option<String>,
    /// Duration after each task rollback to monitor for failure (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    rollback_monitor: Option<i64>,
    /// Failure rate to tolerate during a rollback.
    #[arg(long)]
    rollback_max_failure_ratio: Option<f64>,
    /// Rollback order ("start-first", "stop-first").
    #[arg(long)]
    rollback_order: Option<String>,
    /// Command to run to check health.
    #[arg(long)]
    health_cmd: Option<String>,
    /// Time between running the check (ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    health_interval: Option<i64>,
    /// Maximum time to allow one check to run (ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    health_timeout: Option<i64>,
    /// Consecutive failures needed to report unhealthy.
    #[arg(long)]
    health_retries: Option<i64>,
    /// Start period for the container to initialize before counting retries towards unstable (ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    health_start_period: Option<i64>,
    /// Time between running the check during the start period (ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    health_start_interval: Option<i64>,
    /// Disable any container-specified HEALTHCHECK.
    #[arg(long)]
    no_healthcheck: bool,
    #[command(flatten)]
    given: ContainerOpts,
}

/// The mode of a new service.
pub(super) fn mode(name: &str, replicas: Option<u64>, concurrent: Option<u64>) -> Result<ServiceMode> {
    let mut mode = ServiceMode::default();
    match name {
        "replicated" => mode.replicated = Some(types::Replicated { replicas, ..types::Replicated::default() }),
        "global" => mode.global = Some(types::GlobalMode::default()),
        "replicated-job" => {
            let concurrent = concurrent.or(replicas).unwrap_or(1);
            let job = mode.replicated_job.insert(types::ReplicatedJob::default());
            job.max_concurrent = Some(concurrent);
            job.total_completions = Some(replicas.unwrap_or(concurrent));
        }
        "global-job" => mode.global_job = Some(types::GlobalMode::default()),
        other => bail!("unknown mode: {other}, only replicated and global supported"),
    }
    if replicas.is_some() && (mode.global.is_some() || mode.global_job.is_some()) {
        bail!("replicas can only be used with replicated or replicated-job mode");
    }
    Ok(mode)
}

/// Sets the replica count of a replicated service or job.
pub(super) fn scale(spec: &mut ServiceSpec, replicas: u64) -> Result<(), &'static str> {
    if let Some(replicated) = &mut spec.mode.replicated {
        replicated.replicas = Some(replicas);
        return Ok(());
    }
    let Some(job) = &mut spec.mode.replicated_job else {
        return Err("scale can only be used with replicated or replicated-job mode");
    };
    job.total_completions = Some(replicas);
    Ok(())
}

fn set<T: Clone>(field: &mut T, value: Option<&T>) {
    if let Some(value) = value {
        field.clone_from(value);
    }
}

/// Adds items, which replace existing items with the same target.
fn replace_by<T, K: PartialEq>(items: &mut Vec<T>, added: Vec<T>, target: impl Fn(&T) -> K) {
    items.retain(|old| added.iter().all(|new| target(new) != target(old)));
    items.extend(added);
}

impl ServiceOpts {
    /// Applies the options to a spec.
    pub(super) fn put(&self, client: &Client, spec: &mut ServiceSpec) -> Result<()> {
        spec.labels.extend(key_value::labels(&self.label));
        self.put_networks(client, spec)?;
        self.put_endpoint(spec)?;
        self.put_placement(spec)?;
        self.put_policies(spec);
        self.put_resources(spec);
        self.given.put(&mut spec.task_template)?;
        let container = spec.task_template.container_spec.get_or_insert_with(ContainerSpec::default);
        self.put_container(container)?;
        self.put_health(container);
        let path = |base: &str, file: Option<&FileTarget>| file.map(|file| Path::new(base).join(&file.name));
        let secrets = self.secret.iter().map(|text| secret(client, text)).collect::<Result<_>>()?;
        replace_by(&mut container.secrets, secrets, |secret| path("/run/secrets", secret.file.as_ref()));
        let configs = self.config.iter().map(|text| config(client, text)).collect::<Result<_>>()?;
        replace_by(&mut container.configs, configs, |config| path("/", config.file.as_ref()));
        Ok(())
    }

    fn put_container(&self, container: &mut ContainerSpec) -> Result<()> {
        let mut variables = Vec::new();
        for path in &self.env_file {
            let read =
                env_file::read(path, |name| std::env::var_os(name).is_some(), |text| crate::columns::warn(&text))
                    .map_err(anyhow::Error::msg)?;
            let line = |(name, value): (String, Option<String>)| match value {
                Some(value) => format!("{name}={value}"),
                None => name,
            };
            variables.extend(read.into_iter().map(line));
        }
        for variable in variables.iter().chain(&self.env) {
            let name = variable.split('=').next().unwrap_or_default();
            container.env.retain(|old| old.split('=').next() != Some(name));
            // As in the docker CLI, a bare name inherits its value from the user's environment.
            container.env.push(match (variable.contains('='), std::env::var(name)) {
                (false, Ok(value)) => format!("{name}={value}"),
                _ => variable.clone(),
            });
        }
        container.labels.extend(key_value::labels(&self.container_label));
        let mounts = self.mount.iter().map(|text| mount(text)).collect::<Result<Vec<_>>>()?;
        replace_by(&mut container.mounts, mounts, |mount| mount.target.clone());
        set(&mut container.hostname, self.hostname.as_ref());
        set(&mut container.user, self.user.as_ref());
        set(&mut container.dir, self.workdir.as_ref());
        set(&mut container.stop_signal, self.stop_signal.as_ref());
        set(&mut container.init, self.init.map(Some).as_ref());
        set(&mut container.stop_grace_period, self.stop_grace_period.map(Some).as_ref());
        set(&mut container.read_only, self.read_only.as_ref());
        set(&mut container.tty, self.tty.as_ref());
        Ok(())
    }

    fn put_health(&self, container: &mut ContainerSpec) {
        let asked = self.health_cmd.is_some()
            || [self.health_interval, self.health_timeout, self.health_retries].iter().any(Option::is_some)
            || [self.health_start_period, self.health_start_interval].iter().any(Option::is_some);
        if self.no_healthcheck {
            container.healthcheck = Some(Healthcheck { test: vec!["NONE".to_owned()], ..Healthcheck::default() });
        } else if asked {
            let check = container.healthcheck.get_or_insert_with(Healthcheck::default);
            let command = self.health_cmd.as_ref().map(|line| vec!["CMD-SHELL".to_owned(), line.clone()]);
            set(&mut check.test, command.as_ref());
            set(&mut check.interval, self.health_interval.as_ref());
            set(&mut check.timeout, self.health_timeout.as_ref());
            set(&mut check.retries, self.health_retries.as_ref());
            set(&mut check.start_period, self.health_start_period.as_ref());
            set(&mut check.start_interval, self.health_start_interval.as_ref());
        }
    }

    fn put_networks(&self, client: &Client, spec: &mut ServiceSpec) -> Result<()> {
        for text in &self.network {
            let mut attachment = NetworkAttachmentConfig::default();
            let mut name = text.clone();
            if text.contains('=') {
                for (key, value) in key_value::fields(text) {
                    match key.as_str() {
                        "name" => name = value,
                        "alias" => attachment.aliases.push(value),
                        "driver-opt" => attachment.driver_opts.extend(key_value::labels(&[value])),
                        other => bail!("invalid field key {other} in network \"{text}\""),
                    }
                }
            }
            let network: types::Network =
                client.get(&format!("/networks/{}?scope=swarm", super::super::client::escape(&name)))?;
            attachment.target = network.id;
            if spec.task_template.networks.iter().any(|old| old.target == attachment.target) {
                bail!("service is already attached to network {name}");
            }
            spec.task_template.networks.push(attachment);
        }
        Ok(())
    }

    fn put_endpoint(&self, spec: &mut ServiceSpec) -> Result<()> {
        let endpoint = spec
            .endpoint_spec
            .get_or_insert_with(|| EndpointSpec { mode: "vip".to_owned(), ..EndpointSpec::default() });
        set(&mut endpoint.mode, self.endpoint_mode.as_ref());
        publish(&mut endpoint.ports, &self.publish)
    }

    fn put_placement(&self, spec: &mut ServiceSpec) -> Result<()> {
        let placement = spec.task_template.placement.get_or_insert_with(Placement::default);
        add_missing(&mut placement.constraints, &self.constraint);
        set(&mut placement.max_replicas, self.replicas_max_per_node.as_ref());
        for preference in &self.placement_pref {
            let Some(descriptor) = preference.strip_prefix("spread=") else {
                bail!("unsupported placement preference (only spread is supported): {preference}");
            };
            let spread = SpreadOver { descriptor: descriptor.to_owned(), ..SpreadOver::default() };
            placement.preferences.push(PlacementPreference { spread: Some(spread), ..PlacementPreference::default() });
        }
        Ok(())
    }

    fn put_resources(&self, spec: &mut ServiceSpec) {
        let resources = spec.task_template.resources.get_or_insert_with(Default::default);
        let limits = resources.limits.get_or_insert_with(Resources::default);
        set(&mut limits.nano_cpus, self.limit_cpu.as_ref());
        set(&mut limits.memory_bytes, self.limit_memory.as_ref());
        set(&mut limits.pids, self.limit_pids.as_ref());
        let reservations = resources.reservations.get_or_insert_with(Resources::default);
        set(&mut reservations.nano_cpus, self.reserve_cpu.as_ref());
        set(&mut reservations.memory_bytes, self.reserve_memory.as_ref());
    }

    fn put_policies(&self, spec: &mut ServiceSpec) {
        let mut restart = spec.task_template.restart_policy.clone().unwrap_or_default();
        set(&mut restart.condition, self.restart_condition.as_ref());
        set(&mut restart.delay, self.restart_delay.map(Some).as_ref());
        set(&mut restart.max_attempts, self.restart_max_attempts.map(Some).as_ref());
        set(&mut restart.window, self.restart_window.map(Some).as_ref());
        spec.task_template.restart_policy = (restart != RestartPolicy::default()).then_some(restart);
        let update = UpdateFlags {
            parallelism: self.update_parallelism,
            delay: self.update_delay,
            failure_action: self.update_failure_action.as_ref(),
            monitor: self.update_monitor,
            ratio: self.update_max_failure_ratio,
            order: self.update_order.as_ref(),
        };
        update.put(&mut spec.update_config);
        let rollback = UpdateFlags {
            parallelism: self.rollback_parallelism,
            delay: self.rollback_delay,
            failure_action: self.rollback_failure_action.as_ref(),
            monitor: self.rollback_monitor,
            ratio: self.rollback_max_failure_ratio,
            order: self.rollback_order.as_ref(),
        };
        rollback.put(&mut spec.rollback_config);
    }
}

struct UpdateFlags<'a> {
    parallelism: Option<u64>,
    delay: Option<i64>,
    failure_action: Option<&'a String>,
    monitor: Option<i64>,
    ratio: Option<f64>,
    order: Option<&'a String>,
}

impl UpdateFlags<'_> {
    /// Leaves the config unset if no flag changes it, so that the manager's defaults apply.
    fn put(&self, field: &mut Option<UpdateConfig>) {
        let before = field.clone();
        let mut config = before.clone().unwrap_or_else(|| UpdateConfig {
            parallelism: 1,
            order: "stop-first".to_owned(),
            ..UpdateConfig::default()
        });
        let untouched = config.clone();
        set(&mut config.parallelism, self.parallelism.as_ref());
        set(&mut config.delay, self.delay.as_ref());
        set(&mut config.failure_action, self.failure_action);
        set(&mut config.monitor, self.monitor.as_ref());
        set(&mut config.max_failure_ratio, self.ratio.map(Ratio).as_ref());
        set(&mut config.order, self.order);
        *field = if config == untouched { before } else { Some(config) };
    }
}

/// Adds ports in place of those that a service has with their numbers. The daemon refuses two new ones with one number.
fn publish(published: &mut Vec<PortConfig>, texts: &[String]) -> Result<()> {
    let mut added = Vec::new();
    for port in texts.iter().map(|text| ports(text)).collect::<Result<Vec<_>>>()?.concat() {
        let is_same = |old: &PortConfig| old.published_port == port.published_port && old.protocol == port.protocol;
        published.retain(|old| *old != port && (port.published_port == 0 || !is_same(old)));
        added.retain(|earlier| *earlier != port);
        added.push(port);
    }
    published.extend(added);
    Ok(())
}

/// Parses `--publish`: `8080:80/udp`, `80`, `8000-8010:8000-8010`, or the long syntax.
pub(super) fn ports(text: &str) -> Result<Vec<PortConfig>> {
    let mode = "ingress".to_owned();
    if !text.contains('=') {
        let short = ports::short(text).map_err(|why| anyhow::anyhow!("invalid port \"{text}\": {why}"))?;
        let port = |(published, target, protocol): (u16, u16, String)| PortConfig {
            protocol,
            target_port: target.into(),
            published_port: published.into(),
            publish_mode: mode.clone(),
            ..PortConfig::default()
        };
        return Ok(short.into_iter().map(port).collect());
    }
    let number = |value: &str| -> Result<u32> {
        let port: u16 = value.parse().with_context(|| format!("invalid port \"{value}\" in \"{text}\""))?;
        Ok(port.into())
    };
    let mut port = PortConfig { protocol: "tcp".to_owned(), publish_mode: mode, ..PortConfig::default() };
    for (key, value) in key_value::fields(text) {
        match key.as_str() {
            "target" => port.target_port = number(&value)?,
            "published" => port.published_port = number(&value)?,
            "protocol" => port.protocol = value,
            "mode" => port.publish_mode = value,
            other => bail!("invalid field key {other} in port \"{text}\""),
        }
    }
    if port.target_port == 0 {
        bail!("invalid port \"{text}\": a target port is needed");
    }
    Ok(vec![port])
}

fn driver(mount: &mut Mount) -> &mut Driver {
    mount.volume_options.get_or_insert_default().driver_config.get_or_insert_default()
}

/// Parses `--mount`.
fn mount(text: &str) -> Result<Mount> {
    let mut mount = Mount { kind: "volume".to_owned(), ..Mount::default() };
    for (key, value) in key_value::fields(text) {
        match key.as_str() {
            "type" => mount.kind = value,
            "source" | "src" => mount.source = value,
            "target" | "dst" | "destination" => mount.target = value,
            "readonly" | "ro" => mount.read_only = key_value::boolean(&key, &value)?,
            "consistency" => mount.consistency = value,
            "tmpfs-mode" => {
                let mode = u32::from_str_radix(&value, 8);
                mount.tmpfs_options.get_or_insert_default().mode =
                    mode.with_context(|| format!("invalid tmpfs-mode \"{value}\" in mount \"{text}\""))?;
            }
            "tmpfs-size" => mount.tmpfs_options.get_or_insert_default().size_bytes = units::size(&value)?,
            "volume-nocopy" => mount.volume_options.get_or_insert_default().no_copy = key_value::boolean(&key, &value)?,
            "volume-subpath" => mount.volume_options.get_or_insert_default().subpath = value,
            "volume-label" => {
                mount.volume_options.get_or_insert_default().labels.extend(key_value::labels(&[value]));
            }
            "volume-driver" => driver(&mut mount).name = value,
            "volume-opt" => {
                let (name, value) = value.split_once('=').unwrap_or((&value, ""));
                driver(&mut mount).options.insert(name.to_owned(), value.to_owned());
            }
            "bind-nonrecursive" => {
                mount.bind_options.get_or_insert_default().non_recursive = key_value::boolean(&key, &value)?
            }
            "bind-recursive" => match value.as_str() {
                "enabled" => {}
                "disabled" => mount.bind_options.get_or_insert_default().non_recursive = true,
                "writable" => mount.bind_options.get_or_insert_default().read_only_non_recursive = true,
                "readonly" => mount.bind_options.get_or_insert_default().read_only_force_recursive = true,
                _ => bail!("invalid bind-recursive \"{value}\": use enabled, disabled, writable or readonly"),
            },
            "bind-propagation" => mount.bind_options.get_or_insert_default().propagation = value,
            other => bail!("invalid field \"{other}\" in mount \"{text}\""),
        }
    }
    if mount.target.is_empty() {
        bail!("invalid mount \"{text}\": a target is needed");
    }
    Ok(mount)
}

/// Parses `source=..,target=..,uid=..,gid=..,mode=..`, or a bare name.
fn file(what: PayloadKind, text: &str) -> Result<(String, FileTarget)> {
    let mut target = FileTarget { uid: "0".to_owned(), gid: "0".to_owned(), mode: 0o444, ..FileTarget::default() };
    let mut name = text.to_owned();
    if text.contains('=') {
        name.clear();
        for (key, value) in key_value::fields(text) {
            match key.as_str() {
                "source" | "src" => name = value,
                "target" => target.name = value,
                "uid" => target.uid = value,
                "gid" => target.gid = value,
                "mode" => {
                    target.mode = u32::from_str_radix(&value, 8)
                        .with_context(|| format!("invalid mode \"{value}\" in {what} \"{text}\""))?;
                }
                other => bail!("invalid field in {what} request: {other}"),
            }
        }
    }
    if target.name.is_empty() {
        target.name = if what == PayloadKind::Config { format!("/{name}") } else { name.clone() };
    }
    Ok((name, target))
}

fn secret(client: &Client, text: &str) -> Result<SecretReference> {
    let (secret_name, file) = file(PayloadKind::Secret, text)?;
    let secret_id = payload::id(client, PayloadKind::Secret, &secret_name)?;
    Ok(SecretReference { file: Some(file), secret_id, secret_name, ..SecretReference::default() })
}

fn config(client: &Client, text: &str) -> Result<ConfigReference> {
    let (config_name, file) = file(PayloadKind::Config, text)?;
    let config_id = payload::id(client, PayloadKind::Config, &config_name)?;
    Ok(ConfigReference { file: Some(file), config_id, config_name, ..ConfigReference::default() })
}

#[test]
fn ports_are_read_in_both_forms() {
    let parsed = |text: &str| {
        let line = |port: &PortConfig| {
            format!("{}:{}/{} {}", port.published_port, port.target_port, port.protocol, port.publish_mode)
        };
        Ok::<_, anyhow::Error>(ports(text)?.iter().map(line).collect::<Vec<_>>().join(", "))
    };
    for (text, expected) in [
        ("8080:80", "8080:80/tcp ingress"),
        ("53:53/udp", "53:53/udp ingress"),
        ("80", "0:80/tcp ingress"),
        ("8000-8001:80-81", "8000:80/tcp ingress, 8001:81/tcp ingress"),
        ("published=8083,target=80,mode=host", "8083:80/tcp host"),
    ] {
        assert_eq!(parsed(text).unwrap(), expected);
    }
    for text in ["", "x", "0:0", "99999:80", "127.0.0.1:80:80", "target=80,foo=1"] {
        assert!(parsed(text).is_err(), "{text}");
    }
}

#[test]
fn a_new_port_replaces_a_stored_one_and_never_another_new_one() {
    let mut published = ports("82:79").unwrap();
    publish(&mut published, &["82:80", "82:81", "82:81"].map(str::to_owned)).unwrap();
    assert_eq!(Vec::from_iter(published.iter().map(|port| port.target_port)), [80, 81]);
}

#[test]
fn mount_switches_take_every_spelling_of_a_boolean() {
    for (value, expected) in [("", true), ("=1", true), ("=True", true), ("=0", false), ("=false", false)] {
        let read = mount(&format!("dst=/a,ro{value},volume-nocopy{value},bind-nonrecursive{value}")).unwrap();
        let switches = [read.read_only, read.volume_options.unwrap().no_copy, read.bind_options.unwrap().non_recursive];
        assert_eq!(switches, [expected; 3], "{value}");
    }
    assert!(mount("dst=/a,readonly=yes").is_err());
}
