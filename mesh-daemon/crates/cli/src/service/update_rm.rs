//! The `--*-rm` options of `service update`. As in docker, removing an absent item is not an error.

use anyhow::Result;

use super::super::client::{Client, escape};
use super::opts::ports;
use crate::types::{self, ContainerSpec, PortConfig, ServiceSpec, TaskSpec};

#[derive(clap::Args)]
pub(super) struct UpdateRmOpts {
    /// Remove an environment variable.
    #[arg(long)]
    env_rm: Vec<String>,
    /// Remove a label by its key.
    #[arg(long)]
    label_rm: Vec<String>,
    /// Remove a container label by its key.
    #[arg(long)]
    container_label_rm: Vec<String>,
    /// Remove a constraint.
    #[arg(long)]
    constraint_rm: Vec<String>,
    /// Remove a placement preference.
    #[arg(long)]
    placement_pref_rm: Vec<String>,
    /// Remove a published port by its target port, or by its --publish value.
    #[arg(long)]
    publish_rm: Vec<String>,
    /// Remove a network.
    #[arg(long)]
    network_rm: Vec<String>,
    /// Remove a mount by its target path.
    #[arg(long)]
    mount_rm: Vec<String>,
    /// Remove a secret.
    #[arg(long)]
    secret_rm: Vec<String>,
    /// Remove a configuration file.
    #[arg(long)]
    config_rm: Vec<String>,
    /// Remove a custom host-to-IP mapping ("host" or "host:ip").
    #[arg(long)]
    host_rm: Vec<String>,
    /// Remove a custom DNS server.
    #[arg(long)]
    dns_rm: Vec<String>,
    /// Remove a DNS option.
    #[arg(long)]
    dns_option_rm: Vec<String>,
    /// Remove a DNS search domain.
    #[arg(long)]
    dns_search_rm: Vec<String>,
    /// Remove a previously added supplementary user group from the container.
    #[arg(long)]
    group_rm: Vec<String>,
    /// Remove a Sysctl option.
    #[arg(long)]
    sysctl_rm: Vec<String>,
    /// Remove a ulimit option.
    #[arg(long)]
    ulimit_rm: Vec<String>,
    /// Remove a Generic resource by its kind.
    #[arg(long)]
    generic_resource_rm: Vec<String>,
}

impl UpdateRmOpts {
    /// Removes the named items from a spec.
    pub(super) fn put(&self, client: &Client, spec: &mut ServiceSpec) -> Result<()> {
        for name in &self.network_rm {
            let network: types::Network = client.get(&format!("/networks/{}?scope=swarm", escape(name)))?;
            spec.task_template.networks.retain(|attachment| attachment.target != network.id);
            spec.networks.retain(|attachment| attachment.target != network.id);
        }
        self.remove_from(spec)
    }

    fn remove_from(&self, spec: &mut ServiceSpec) -> Result<()> {
        spec.labels.retain(|key, _| !self.label_rm.contains(key));
        if let Some(endpoint) = &mut spec.endpoint_spec {
            for text in &self.publish_rm {
                let matches = port_matcher(text)?;
                endpoint.ports.retain(|port| !matches(port));
            }
        }
        self.remove_from_task(&mut spec.task_template);
        if let Some(container) = &mut spec.task_template.container_spec {
            self.remove_from_container(container);
        }
        Ok(())
    }

    fn remove_from_task(&self, task: &mut TaskSpec) {
        if let Some(placement) = &mut task.placement {
            placement.constraints.retain(|constraint| !self.constraint_rm.contains(constraint));
            placement.preferences.retain(|preference| {
                let spread = preference.spread.iter().map(|spread| format!("spread={}", spread.descriptor)).next();
                spread.is_none_or(|spread| !self.placement_pref_rm.contains(&spread))
            });
        }
        if let Some(reserved) = task.resources.as_mut().and_then(|resources| resources.reservations.as_mut()) {
            let kind = |resource: &types::GenericResource| resource.discrete.as_ref().map(|of| of.kind.clone());
            let stays = |kind: String| !self.generic_resource_rm.contains(&kind);
            reserved.generic_resources.retain(|resource| kind(resource).is_none_or(stays));
        }
    }

    fn remove_from_container(&self, container: &mut ContainerSpec) {
        let name = |variable: &str| variable.split('=').next().unwrap_or_default().to_owned();
        container.env.retain(|variable| !self.env_rm.contains(&name(variable)));
        container.labels.retain(|key, _| !self.container_label_rm.contains(key));
        container.mounts.retain(|mount| !self.mount_rm.contains(&mount.target));
        container.secrets.retain(|secret| !self.secret_rm.contains(&secret.secret_name));
        container.configs.retain(|config| !self.config_rm.contains(&config.config_name));
        container.hosts = container.hosts.iter().filter_map(|line| self.without_hosts(line)).collect();
        if let Some(dns) = &mut container.dns_config {
            dns.nameservers.retain(|server| !self.dns_rm.contains(server));
            dns.options.retain(|option| !self.dns_option_rm.contains(option));
            dns.search.retain(|domain| !self.dns_search_rm.contains(domain));
        }
        container.groups.retain(|group| !self.group_rm.contains(group));
        container.sysctls.retain(|name, _| !self.sysctl_rm.contains(name));
        container.ulimits.retain(|limit| !self.ulimit_rm.contains(&limit.name));
    }

    /// Strips the removed names from an /etc/hosts line. Returns `None` if no name remains.
    fn without_hosts(&self, line: &str) -> Option<String> {
        let (address, names) = line.split_once(' ').unwrap_or((line, ""));
        let is_removed =
            |name: &&str| self.host_rm.iter().any(|gone| gone == name || *gone == format!("{name}:{address}"));
        let names: Vec<_> = names.split_whitespace().filter(|name| !is_removed(name)).collect();
        (!names.is_empty()).then(|| format!("{address} {}", names.join(" ")))
    }
}

/// Predicate for `--publish-rm`: a bare number matches the target port; otherwise all given fields must match.
fn port_matcher(text: &str) -> Result<impl Fn(&PortConfig) -> bool + use<>> {
    let (is_target, has_mode) = (text.parse::<u16>().is_ok(), text.contains("mode="));
    let named = ports(text)?;
    Ok(move |port: &PortConfig| {
        named.iter().any(|named| {
            let is_same = named.protocol == port.protocol
                && [0, port.published_port].contains(&named.published_port)
                && (!has_mode || named.publish_mode == port.publish_mode);
            named.target_port == port.target_port && (is_target || is_same)
        })
    })
}

#[test]
fn what_was_given_is_taken_by_its_name() {
    #[derive(clap::Parser)]
    struct CommandLine {
        #[command(flatten)]
        removals: UpdateRmOpts,
    }
    let port = |text: &str| ports(text).unwrap().remove(0);
    let ports = ["8080:80", "8081:80", "53:53", "53:53/udp", "published=9,target=9,mode=host"].map(port).to_vec();
    let container = serde_json::json!({
        "Env": ["A=1", "AB=2", "C"], "Hosts": ["10.0.0.1 db cache", "10.0.0.2 db", "10.0.0.3 web"],
        "DNSConfig": {"Nameservers": ["10.0.0.9"], "Search": ["a.b"]}, "Sysctls": {"net.x": "1"}, "Groups": ["7"],
        "Ulimits": [{"Name": "nofile"}, {"Name": "nproc"}], "Mounts": [{"Target": "/a"}, {"Target": "/b"}],
    });
    let spec = serde_json::json!({
        "EndpointSpec": {"Ports": ports},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Placement": {"Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.a"}}]},
            "Resources": {"Reservations": {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}]}},
        },
    });
    let mut spec: ServiceSpec = serde_json::from_value(spec).unwrap();
    let line = "update --env-rm A --env-rm C --host-rm db:10.0.0.1 --host-rm web --dns-rm 10.0.0.9 --dns-search-rm a.b \
                --sysctl-rm net.x --group-rm 7 --ulimit-rm nofile --mount-rm /a --placement-pref-rm spread=node.labels.a \
                --generic-resource-rm gpu --publish-rm 8081:80 --publish-rm 53/udp --publish-rm 9";
    let line: CommandLine = clap::Parser::try_parse_from(line.split_whitespace()).unwrap();
    line.removals.remove_from(&mut spec).unwrap();
    let left: Vec<_> = spec.endpoint_spec.unwrap().ports.iter().map(|port| port.published_port).collect();
    let task = spec.task_template;
    let container = task.container_spec.unwrap();
    assert_eq!(
        (left, container.env, container.hosts),
        (vec![8080, 53], vec!["AB=2".to_owned()], vec!["10.0.0.1 cache".to_owned(), "10.0.0.2 db".to_owned()])
    );
    let dns = container.dns_config.unwrap();
    assert!(dns.nameservers.is_empty() && dns.search.is_empty() && container.sysctls.is_empty());
    assert_eq!((container.groups.len(), container.ulimits.len(), container.mounts.len()), (0, 1, 1));
    assert!(task.placement.unwrap().preferences.is_empty());
    assert!(task.resources.unwrap().reservations.unwrap().generic_resources.is_empty());
}
