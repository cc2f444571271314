//! Container options of `service create` and `service update`: DNS, capabilities, limits and logging.

use anyhow::{Context as _, Result};

use super::super::{container_spec, key_value, shlex};
use crate::types::{ContainerSpec, DiscreteResource, GenericResource, TaskSpec, Ulimit};

/// Options that add or set a value. `update_flags` gives the list options their names in `service update`.
#[derive(clap::Args)]
pub(super) struct ContainerOpts {
    /// Overwrite the default ENTRYPOINT of the image.
    #[arg(long)]
    entrypoint: Option<String>,
    /// Add a custom host-to-IP mapping ("host:ip").
    #[arg(long)]
    host_add: Vec<String>,
    /// Set custom DNS servers.
    #[arg(long, alias = "dns-add")]
    dns: Vec<String>,
    /// Set DNS options.
    #[arg(long, alias = "dns-option-add")]
    dns_option: Vec<String>,
    /// Set custom DNS search domains.
    #[arg(long, alias = "dns-search-add")]
    dns_search: Vec<String>,
    /// Set one or more supplementary user groups for the container.
    #[arg(long, alias = "group-add")]
    group: Vec<String>,
    /// Add Linux capabilities.
    #[arg(long)]
    cap_add: Vec<String>,
    /// Drop Linux capabilities.
    #[arg(long)]
    cap_drop: Vec<String>,
    /// Sysctl options (NAME=VALUE).
    #[arg(long, alias = "sysctl-add")]
    sysctl: Vec<String>,
    /// Ulimit options (`NAME=SOFT[:HARD]`, e.g. nofile=1024:2048).
    #[arg(long, alias = "ulimit-add")]
    ulimit: Vec<String>,
    /// Tune host's OOM preferences (-1000 to 1000).
    #[arg(long, allow_hyphen_values = true)]
    oom_score_adj: Option<i64>,
    /// Logging driver for service ("json-file", "local", "none").
    #[arg(long)]
    log_driver: Option<String>,
    /// Logging driver options (e.g. max-size=10m).
    #[arg(long)]
    log_opt: Vec<String>,
    /// User defined resources (e.g. gpu=2).
    #[arg(long, alias = "generic-resource-add")]
    generic_resource: Vec<String>,
}

impl ContainerOpts {
    pub(super) fn put(&self, task: &mut TaskSpec) -> Result<()> {
        if self.log_driver.is_some() || !self.log_opt.is_empty() {
            let log = task.log_driver.get_or_insert_default();
            log.name = self.log_driver.clone().unwrap_or_else(|| std::mem::take(&mut log.name));
            log.options.extend(key_value::labels(&self.log_opt));
        }
        for text in &self.generic_resource {
            let resources = task.resources.get_or_insert_default().reservations.get_or_insert_default();
            let new = generic(text)?;
            let kind = |resource: &GenericResource| resource.discrete.as_ref().map(|discrete| discrete.kind.clone());
            resources.generic_resources.retain(|old| kind(old) != kind(&new));
            resources.generic_resources.push(new);
        }
        self.put_container(task.container_spec.get_or_insert_default())
    }

    fn put_container(&self, container: &mut ContainerSpec) -> Result<()> {
        if let Some(line) = &self.entrypoint {
            container.command = shlex::split(line).map_err(|why| anyhow::anyhow!("entrypoint \"{line}\": {why}"))?;
        }
        for host in &self.host_add {
            let host =
                container_spec::address_first(host).with_context(|| format!("\"{host}\" is not NAME:ADDRESS"))?;
            add_missing(&mut container.hosts, &[host]);
        }
        if !(self.dns.is_empty() && self.dns_option.is_empty() && self.dns_search.is_empty()) {
            let dns = container.dns_config.get_or_insert_default();
            add_missing(&mut dns.nameservers, &self.dns);
            add_missing(&mut dns.options, &self.dns_option);
            add_missing(&mut dns.search, &self.dns_search);
        }
        add_missing(&mut container.groups, &self.group);
        container.sysctls.extend(key_value::labels(&self.sysctl));
        for text in &self.ulimit {
            let limit = ulimit(text)?;
            container.ulimits.retain(|old| old.name != limit.name);
            container.ulimits.push(limit);
        }
        container.oom_score_adj = self.oom_score_adj.unwrap_or(container.oom_score_adj);
        // The flags override the existing spec.
        let (add, drop) = container_spec::capabilities(&self.cap_add, &self.cap_drop);
        container.capability_add.retain(|name| !drop.contains(name));
        container.capability_drop.retain(|name| !add.contains(name));
        container.capability_add.extend(add);
        container.capability_drop.extend(drop);
        let both = container_spec::capabilities(&container.capability_add, &container.capability_drop);
        (container.capability_add, container.capability_drop) = both;
        Ok(())
    }
}

/// Appends the items that a list lacks, so that repeating an update changes nothing.
pub(super) fn add_missing(list: &mut Vec<String>, added: &[String]) {
    for item in added {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

fn ulimit(text: &str) -> Result<Ulimit> {
    let wrong = || format!("invalid ulimit \"{text}\": expected a value such as nofile=1024:2048");
    let (name, limits) = text.split_once('=').with_context(wrong)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    let (soft, hard) = (soft.parse().with_context(wrong)?, hard.parse().with_context(wrong)?);
    Ok(Ulimit { name: name.to_owned(), soft, hard, ..Ulimit::default() })
}

fn generic(text: &str) -> Result<GenericResource> {
    let wrong = || format!("invalid generic resource \"{text}\": expected a value such as gpu=2");
    let (kind, value) = text.split_once('=').with_context(wrong)?;
    let value = value.parse().with_context(wrong)?;
    let discrete = DiscreteResource { kind: kind.to_owned(), value, ..DiscreteResource::default() };
    Ok(GenericResource { discrete: Some(discrete), ..GenericResource::default() })
}

#[test]
fn what_is_given_is_put_where_it_belongs() {
    #[derive(clap::Parser)]
    struct CommandLine {
        #[command(flatten)]
        given: ContainerOpts,
    }
    let put = |line: &str, task: &mut TaskSpec| {
        let words = std::iter::once("create").chain(line.split_whitespace());
        let line: CommandLine = clap::Parser::try_parse_from(words).map_err(|error| error.to_string())?;
        line.given.put(task).map_err(|error| format!("{error:#}"))
    };
    let mut task = TaskSpec::default();
    put("--cap-add net_admin --cap-drop CHOWN --ulimit nofile=10:20 --host-add db:10.0.0.9", &mut task).unwrap();
    put("--cap-drop NET_ADMIN --ulimit nofile=30 --generic-resource gpu=2 --log-opt max-size=1m", &mut task).unwrap();
    let before = task.clone();
    put("--host-add db:10.0.0.9 --generic-resource gpu=2", &mut task).unwrap();
    assert_eq!(task, before);
    let container = task.container_spec.as_ref().unwrap();
    assert_eq!((container.capability_add.len(), container.capability_drop.len()), (0, 2));
    assert_eq!((container.ulimits.len(), container.ulimits[0].soft, container.ulimits[0].hard), (1, 30, 30));
    assert_eq!(container.hosts, ["10.0.0.9 db"]);
    assert_eq!(task.log_driver.as_ref().unwrap().options["max-size"], "1m");
    for line in ["--ulimit nofile", "--ulimit nofile=a", "--generic-resource gpu", "--host-add db"] {
        assert!(put(line, &mut task).is_err(), "{line}");
    }
}
