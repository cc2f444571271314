//! `meshctl stack deploy`. Validates the whole stack before creating anything, and skips unchanged objects.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};

use super::super::batch;
use super::super::client::{Client, filters, is_not_found};
use super::super::columns::{line, warn};
use super::super::registry::{self, Digests};
use super::super::service::progress;
use super::compose::{ComposeError, Node};
use super::field_reader::Fields;
use super::namespace::{IMAGE, Namespace};
use super::objects::{self, Networks};
use super::port_conflicts;
use super::service_reader::Reader;
use crate::api::types::{self, PayloadSpec, ServiceSpec};

#[derive(clap::Args)]
pub(in crate::cli) struct Args {
    /// Stack name.
    stack: String,
    /// Path to a Compose file, or "-" to read from stdin; later files override earlier ones.
    #[arg(short, long = "compose-file", required = true)]
    compose_file: Vec<String>,
    /// Prune services that are no longer referenced.
    #[arg(long)]
    prune: bool,
    /// Query the registry to resolve image digest and supported platforms.
    #[arg(long, value_enum, default_value_t)]
    resolve_image: Resolve,
    /// Send registry authentication details to Swarm agents.
    #[arg(long)]
    with_registry_auth: bool,
    /// Exit immediately instead of waiting for the stack services to converge.
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    detach: bool,
    /// Suppress progress output.
    #[arg(short, long)]
    quiet: bool,
}

/// When to resolve a tag to a digest. `Changed`: only if the file names another image than the deployed service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::cli) enum Resolve {
    #[default]
    Always,
    Changed,
    Never,
}

/// The validated desired state of a stack.
pub(super) struct DesiredStack<'a> {
    networks: Networks<'a>,
    secrets: Vec<PayloadSpec>,
    configs: Vec<PayloadSpec>,
    pub(super) services: Vec<ServiceSpec>,
}

fn to_anyhow(wrong: &ComposeError) -> anyhow::Error {
    batch::bare(wrong.to_string())
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let name = Namespace::new(&args.stack)?;
    let stack = super::read(&args.compose_file)?;
    let desired = desired_stack(&stack.tree, &name).map_err(|wrong| to_anyhow(&wrong))?;
    let label = name.filter();
    let query = filters(&[("label", &label)]);
    let existing: Vec<types::Service> = client.get(&format!("/services{query}"))?;
    let mut ids = Ids::find(client, &desired)?;
    port_conflicts::check(client, &desired.services, if args.prune { &existing } else { &[] })?;

    if args.prune {
        prune(client, &desired, &existing)?;
    }
    ids.make_networks(client, &desired, &query)?;
    ids.make_secrets(client, &desired.secrets)?;
    ids.make_configs(client, &desired.configs)?;
    let existing: BTreeMap<_, _> = existing.iter().map(|service| (service.spec.name.as_str(), service)).collect();
    let mut digests = Digests::default();
    let begin = |mut spec: ServiceSpec| {
        ids.put(&mut spec)?;
        match existing.get(spec.name.as_str()) {
            Some(before) => update(client, args, &mut digests, before, spec),
            None => create(client, args, &mut digests, spec),
        }
    };
    let changed = batch::in_parallel(desired.services, begin, |change| change.make(client))?;
    if !args.detach {
        for id in changed {
            progress::wait(client, &id, args.quiet)?;
        }
    }
    Ok(())
}

/// Converts a Compose tree to specs, reading the files that it refers to.
pub(super) fn desired_stack<'a>(tree: &'a Node, name: &'a Namespace<'a>) -> Result<DesiredStack<'a>, ComposeError> {
    let services = Fields::of(Some(tree))
        .entries("services")
        .map(|(key, node)| Reader { tree, name, key, service: Fields::of(Some(node)), node }.spec());
    Ok(DesiredStack {
        services: services.collect::<Result<_, _>>()?,
        networks: objects::networks(tree, name),
        secrets: objects::secrets(tree, name)?,
        configs: objects::configs(tree, name)?,
    })
}

fn prune(client: &Client, desired: &DesiredStack<'_>, existing: &[types::Service]) -> Result<()> {
    let keep: BTreeSet<_> = desired.services.iter().map(|service| service.name.as_str()).collect();
    for service in existing.iter().filter(|service| !keep.contains(service.spec.name.as_str())) {
        line(format!("Removing service {}", service.spec.name))?;
        client.delete(&format!("/services/{}", service.id))?;
    }
    Ok(())
}

/// IDs of the objects that services refer to by name.
struct Ids {
    networks: BTreeMap<String, String>,
    secrets: BTreeMap<String, types::Payload>,
    configs: BTreeMap<String, types::Payload>,
}

impl Ids {
    /// Looks up existing objects. Fails before any change if an external object is missing.
    fn find(client: &Client, desired: &DesiredStack<'_>) -> Result<Self> {
        let mut networks = BTreeMap::new();
        for (name, node) in &desired.networks.external {
            networks.insert(name.clone(), external(client, name, node)?);
        }
        let mut ids = Self { networks, secrets: BTreeMap::new(), configs: BTreeMap::new() };
        let containers = || desired.services.iter().filter_map(|service| service.task_template.container_spec.as_ref());
        if containers().any(|container| !container.secrets.is_empty()) || !desired.secrets.is_empty() {
            let all: Vec<types::Payload> = client.get("/secrets")?;
            ids.secrets = all.into_iter().map(|secret| (secret.spec.name.clone(), secret)).collect();
        }
        if containers().any(|container| !container.configs.is_empty()) || !desired.configs.is_empty() {
            let all: Vec<types::Payload> = client.get("/configs")?;
            ids.configs = all.into_iter().map(|config| (config.spec.name.clone(), config)).collect();
        }
        for container in containers() {
            for secret in &container.secrets {
                let is_own = desired.secrets.iter().any(|own| own.name == secret.secret_name);
                if !is_own && !ids.secrets.contains_key(&secret.secret_name) {
                    return Err(batch::bare(format!("secret not found: {}", secret.secret_name)));
                }
            }
            for config in &container.configs {
                let is_own = desired.configs.iter().any(|own| own.name == config.config_name);
                if !is_own && !ids.configs.contains_key(&config.config_name) {
                    return Err(batch::bare(format!("config not found: {}", config.config_name)));
                }
            }
        }
        Ok(ids)
    }

    fn make_networks(&mut self, client: &Client, desired: &DesiredStack<'_>, query: &str) -> Result<()> {
        let existing: Vec<types::Network> = client.get(&format!("/networks{query}"))?;
        for network in existing {
            self.networks.insert(network.name, network.id);
        }
        for (name, request) in &desired.networks.own {
            if self.networks.contains_key(name) {
                continue;
            }
            line(format!("Creating network {name}"))?;
            let created: Result<types::NetworkCreated> = client.post("/networks/create", request);
            let created =
                created.map_err(|error| batch::bare(format!("failed to create network {name}: {error:#}")))?;
            self.networks.insert(name.clone(), created.id);
        }
        Ok(())
    }

    fn make_secrets(&mut self, client: &Client, desired: &[PayloadSpec]) -> Result<()> {
        for spec in desired {
            if let Some(secret) = self.secrets.get(&spec.name) {
                // The API never returns secret data, so only the managers can compare it.
                let path = format!("/secrets/{}/update?version={}", secret.id, secret.version.index);
                client
                    .post_empty(&path, spec)
                    .map_err(|error| batch::bare(format!("failed to update secret {}: {error:#}", spec.name)))?;
                continue;
            }
            line(format!("Creating secret {}", spec.name))?;
            let created: Result<types::Created> = client.post("/secrets/create", spec);
            let id =
                created.map_err(|error| batch::bare(format!("failed to create secret {}: {error:#}", spec.name)))?.id;
            self.secrets.insert(spec.name.clone(), types::Payload { id, ..types::Payload::default() });
        }
        Ok(())
    }

    fn make_configs(&mut self, client: &Client, desired: &[PayloadSpec]) -> Result<()> {
        for spec in desired {
            if let Some(config) = self.configs.get(&spec.name) {
                if config.spec == *spec {
                    continue;
                }
                let path = format!("/configs/{}/update?version={}", config.id, config.version.index);
                client
                    .post_empty(&path, spec)
                    .map_err(|error| batch::bare(format!("failed to update config {}: {error:#}", spec.name)))?;
                continue;
            }
            line(format!("Creating config {}", spec.name))?;
            let created: Result<types::Created> = client.post("/configs/create", spec);
            let id =
                created.map_err(|error| batch::bare(format!("failed to create config {}: {error:#}", spec.name)))?.id;
            self.configs.insert(spec.name.clone(), types::Payload { id, ..types::Payload::default() });
        }
        Ok(())
    }

    /// Fills in secret and config IDs, and replaces network names by IDs.
    fn put(&self, spec: &mut ServiceSpec) -> Result<()> {
        for network in &mut spec.task_template.networks {
            let id = self.networks.get(&network.target);
            network.target.clone_from(id.with_context(|| format!("network {} not found", network.target))?);
        }
        let Some(container) = &mut spec.task_template.container_spec else { return Ok(()) };
        for secret in &mut container.secrets {
            let found = self.secrets.get(&secret.secret_name);
            secret.secret_id.clone_from(&found.with_context(|| format!("secret {}", secret.secret_name))?.id);
        }
        for config in &mut container.configs {
            let found = self.configs.get(&config.config_name);
            config.config_id.clone_from(&found.with_context(|| format!("config {}", config.config_name))?.id);
        }
        Ok(())
    }
}

/// The ID of an external network.
fn external(client: &Client, name: &str, node: &Node) -> Result<String> {
    let found: Result<types::Network> = client.get(&format!("/networks/{}", super::client::escape(name)));
    let wrong = |why: &str| {
        to_anyhow(&ComposeError::at(&node.at, format!("network \"{name}\" is declared as external, but {why}")))
    };
    match found {
        Ok(network) if network.scope == "swarm" => Ok(network.id),
        Ok(network) => Err(wrong(&format!("it is not in the right scope: \"{}\" instead of \"swarm\"", network.scope))),
        Err(error) if is_not_found(&error) => {
            Err(wrong("could not be found. You need to create a swarm-scoped network before the stack is deployed"))
        }
        Err(error) => Err(error),
    }
}

/// Credentials for the image's registry, if `--with-registry-auth` is set.
fn auth(args: &Args, spec: &ServiceSpec) -> Result<Option<String>> {
    let container = spec.task_template.container_spec.as_ref();
    container.filter(|_| args.with_registry_auth).map_or(Ok(None), |container| registry::auth(&container.image))
}

fn resolve(client: &Client, digests: &mut Digests, spec: &mut ServiceSpec, ask: bool, auth: Option<&String>) {
    if ask {
        if let Some(image) = digests.pin(client, &mut spec.task_template, auth.map(String::as_str)) {
            registry::warn_of_tag(&image);
        }
    } else if let Some(container) = &mut spec.task_template.container_spec {
        container.image = registry::tagged(&container.image);
    }
}

/// A planned creation or update of a service.
struct ServiceChange {
    /// `None` for a new service.
    id: Option<String>,
    /// API path to post to; `None` if the service is unchanged.
    path: Option<String>,
    spec: ServiceSpec,
    auth: Option<String>,
}

impl ServiceChange {
    /// Submits the change and returns the service ID.
    fn make(self, client: &Client) -> Result<String> {
        let mut created = types::Created::default();
        if let Some(path) = &self.path {
            let verb = if self.id.is_none() { "create" } else { "update" };
            let failed = |error| batch::bare(format!("failed to {verb} service {}: {error:#}", self.spec.name));
            created = client.post_with(path, &self.spec, &registry::headers(self.auth.as_deref())).map_err(failed)?;
        }
        created.warnings.iter().for_each(|line| warn(line));
        Ok(self.id.unwrap_or(created.id))
    }
}

fn create(client: &Client, args: &Args, digests: &mut Digests, mut spec: ServiceSpec) -> Result<ServiceChange> {
    line(format!("Creating service {}", spec.name))?;
    let auth = auth(args, &spec)?;
    resolve(client, digests, &mut spec, args.resolve_image != Resolve::Never, auth.as_ref());
    Ok(ServiceChange { id: None, path: Some("/services/create".to_owned()), spec, auth })
}

fn update(
    client: &Client,
    args: &Args,
    digests: &mut Digests,
    before: &types::Service,
    mut spec: ServiceSpec,
) -> Result<ServiceChange> {
    let auth = auth(args, &spec)?;
    let is_same_image = before.spec.labels.get(IMAGE) == spec.labels.get(IMAGE);
    let ask = match args.resolve_image {
        Resolve::Always => true,
        Resolve::Changed => !is_same_image,
        Resolve::Never => false,
    };
    let image =
        |spec: &ServiceSpec| spec.task_template.container_spec.as_ref().map(|container| container.image.clone());
    resolve(client, digests, &mut spec, ask, auth.as_ref());
    if !ask
        && is_same_image
        && let (Some(container), Some(image)) = (&mut spec.task_template.container_spec, image(&before.spec))
    {
        // Keep the previously resolved digest and platforms.
        container.image = image;
        let platforms: Vec<_> =
            before.spec.task_template.placement.iter().flat_map(|of| of.platforms.clone()).collect();
        if !platforms.is_empty() {
            spec.task_template.placement.get_or_insert_default().platforms = platforms;
        }
    }
    spec.task_template.force_update = before.spec.task_template.force_update;
    if spec.clone().with_defaults() == before.spec.clone().with_defaults() && auth.is_none() {
        line(format!("Unchanged service {} (id: {})", spec.name, before.id))?;
        return Ok(ServiceChange { id: Some(before.id.clone()), path: None, spec, auth });
    }
    line(format!("Updating service {} (id: {})", spec.name, before.id))?;
    let path = format!("/services/{}/update?version={}", before.id, before.version.index);
    Ok(ServiceChange { id: Some(before.id.clone()), path: Some(path), spec, auth })
}
