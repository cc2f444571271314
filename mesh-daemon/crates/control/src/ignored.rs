//! Warns of the parts of a spec that have no effect. They are not refused, because stacks that work have them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use mesh_model::container::HOST_GATEWAY;
use mesh_model::network::{ENCRYPTED_OPTION, MTU_OPTION, NetworkSpec, VNI_OPTION};
use serde_json::Value;

use crate::types::{ContainerSpec, Mount, Rest, ServiceSpec, TaskSpec};

/// The log options that the embedded runtime follows. It never blocks a task, whatever the mode.
const LOG_OPTIONS: [&str; 4] = ["max-size", "max-file", "mode", "max-buffer-size"];
/// Maximum number of warnings, and of the characters that one quotes.
const MAX_WARNINGS: usize = 20;
const MAX_QUOTED_LEN: usize = 100;

/// `is_embedded`: whether a node with the embedded runtime may get its tasks.
pub(crate) fn warnings(spec: &ServiceSpec, is_embedded: bool) -> Vec<String> {
    let task = &spec.task_template;
    let mut found = unknown("", &spec.rest, &[]);
    let labels = spec.labels.keys().filter(|name| super::services::labels::is_unknown(name));
    found.extend(labels.map(|name| format!("the unknown label {} has no effect", quoted(name))));
    found.extend(of_task(task));
    let is_job = spec.mode.replicated_job.is_some() || spec.mode.global_job.is_some();
    if is_job && (spec.update_config.is_some() || spec.rollback_config.is_some()) {
        found.push("UpdateConfig and RollbackConfig have no effect on a job".to_owned());
    }
    found.extend(task.container_spec.iter().flat_map(of_container));
    for network in task.networks.iter().chain(&spec.networks).filter(|network| !network.driver_opts.is_empty()) {
        found.push(format!("DriverOpts of network {} has no effect", quoted(&network.target)));
    }
    let driver =
        task.log_driver.as_ref().filter(|driver| is_embedded && ["", "json-file", "local"].contains(&&*driver.name));
    for option in
        driver.iter().flat_map(|driver| driver.options.keys()).filter(|name| !LOG_OPTIONS.contains(&name.as_str()))
    {
        found.push(format!("log option {} has no effect without `--runtime docker`", quoted(option)));
    }
    found.into_iter().take(MAX_WARNINGS).map(|text| format!("WARNING: service {}: {text}", spec.name)).collect()
}

/// The settings of a network that have no effect.
pub fn of_network(spec: &NetworkSpec) -> Vec<String> {
    let is_followed = |name: &str| match name {
        MTU_OPTION => spec.underlay_mtu().is_some(),
        name => [ENCRYPTED_OPTION, VNI_OPTION].contains(&name),
    };
    let options = spec.options.iter().filter(|(name, _)| !is_followed(name));
    let options = options.map(|(name, value)| format!("the option {}", quoted(&format!("{name}={value}"))));
    let driver = Some(&spec.ipam_driver).filter(|name| !name.is_empty());
    let found = options
        .chain(driver.map(|name| format!("the IPAM driver {}", quoted(name))))
        .chain(spec.ipam_options.keys().map(|name| format!("the IPAM option {}", quoted(name))));
    let name = &spec.annotations.name;
    found.take(MAX_WARNINGS).map(|what| format!("WARNING: network {name}: {what} has no effect")).collect()
}

fn of_task(task: &TaskSpec) -> Vec<String> {
    let mut found = unknown("TaskTemplate.", &task.rest, &[]);
    let spreads = task
        .placement
        .iter()
        .flat_map(|placement| &placement.preferences)
        .filter_map(|preference| preference.spread.as_ref());
    for descriptor in spreads.map(|spread| &spread.descriptor) {
        if !["node.labels.", "engine.labels."].iter().any(|prefix| descriptor.to_lowercase().starts_with(prefix)) {
            found.push(format!("spread over {} has no effect: name a node or engine label", quoted(descriptor)));
        }
    }
    if let Some(resources) = &task.resources {
        found.extend(unknown("Resources.", &resources.rest, &["SwapBytes", "MemorySwappiness"]));
        let has_limit = resources.limits.as_ref().is_some_and(|limits| limits.memory_bytes > 0);
        if !has_limit && resources.rest.get("SwapBytes").is_some_and(|bytes| !bytes.is_null()) {
            found.push("Resources.SwapBytes has no effect without a memory limit".to_owned());
        }
    }
    found
}

fn of_container(container: &ContainerSpec) -> Vec<String> {
    let mut found = unknown("ContainerSpec.", &container.rest, &[]);
    found.extend(container.mounts.iter().flat_map(of_mount));
    let secrets =
        container.secrets.iter().filter_map(|secret| Some(Path::new("/run/secrets").join(&secret.file.as_ref()?.name)));
    let configs = container.configs.iter().filter_map(|config| Some(Path::new("/").join(&config.file.as_ref()?.name)));
    let targets: BTreeSet<_> = container.mounts.iter().map(|mount| Path::new(&mount.target)).collect();
    for file in secrets.chain(configs).filter(|file| targets.contains(file.as_path())) {
        found.push(format!("the secret or config at {} is hidden by a mount", quoted(&file.to_string_lossy())));
    }
    if container.env.iter().any(String::is_empty) {
        found.push("an empty entry of Env has no effect".to_owned());
    }
    for line in &container.hosts {
        let address = line.trim().split_once(char::is_whitespace).map(|(address, _)| address);
        if !address.is_some_and(|address| address == HOST_GATEWAY || address.parse::<IpAddr>().is_ok()) {
            found.push(format!("{} in Hosts has no effect: write an address, then its names", quoted(line)));
        }
    }
    found
}

fn of_mount(mount: &Mount) -> Vec<String> {
    let kind = mount.effective_kind();
    let options = [
        ("bind", "BindOptions", mount.bind_options.is_some()),
        ("volume", "VolumeOptions", mount.volume_options.is_some()),
        ("tmpfs", "TmpfsOptions", mount.tmpfs_options.is_some()),
    ];
    let foreign = options.into_iter().filter(|(of, _, is_set)| *is_set && *of != kind);
    let foreign =
        foreign.map(|(_, name, _)| format!("{name} has no effect on the {kind} mount at {}", quoted(&mount.target)));
    foreign.chain(unknown("Mounts.", &mount.rest, &[])).collect()
}

/// Clients send the zero values of fields that are newer than the version in use.
fn unknown(path: &str, rest: &Rest, known: &[&str]) -> Vec<String> {
    let is_zero = |value: &Value| ["null", "false", "0", "\"\"", "[]", "{}"].contains(&value.to_string().as_str());
    let set = rest.iter().filter(|(name, value)| !known.contains(&name.as_str()) && !is_zero(value));
    set.map(|(name, _)| format!("the unknown field {} has no effect", quoted(&format!("{path}{name}")))).collect()
}

fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(MAX_QUOTED_LEN).collect::<String>())
}

#[test]
fn what_has_no_effect_is_named() {
    use serde_json::json;
    for (task, expected) in [
        (json!({"ContainerSpec": {"Hosts": ["::1 a b", "host-gateway c"], "New": false}, "Runtime": ""}), ""),
        (json!({"ContainerSpec": {"Privileged": true}}), "\"ContainerSpec.Privileged\""),
        (json!({"ContainerSpec": {"Hosts": ["db 192.0.2.9"]}}), "\"db 192.0.2.9\" in Hosts"),
        (json!({"ContainerSpec": {"Mounts": [{"Target": "/a", "BindOptions": {}}]}}), "BindOptions"),
        (json!({"ContainerSpec": {"Mounts": [{"Target": "/a"}], "Configs": [{"File": {"Name": "a"}}]}}), "is hidden"),
        (json!({"ContainerSpec": {"Mounts": [{"Source": "/a", "Target": "/a", "BindOptions": {}}]}}), ""),
        (json!({"Placement": {"Preferences": [{"Spread": {"SpreadDescriptor": "Node.Labels.zone"}}]}}), ""),
        (json!({"Placement": {"Preferences": [{"Spread": {"SpreadDescriptor": "node.id"}}]}}), "over \"node.id\""),
        (json!({"Resources": {"SwapBytes": 0}}), "without a memory limit"),
        (json!({"LogDriver": {"Options": {"max-size": "1m", "tag": "a"}}}), "log option \"tag\""),
    ] {
        let all = warnings(&serde_json::from_value(json!({"TaskTemplate": task})).unwrap(), true);
        assert!(all.len() == usize::from(!expected.is_empty()) && all.concat().contains(expected), "{all:?}");
    }
    let labels = json!({"Labels": {"mesh.volume": "wait", "mesh.volumes": "wait", "mesh": ""}});
    let said = warnings(&serde_json::from_value(labels).unwrap(), true);
    assert!(said.len() == 1 && said[0].contains("label \"mesh.volume\" has no effect"), "{said:?}");
    let job = serde_json::from_value(json!({"Mode": {"GlobalJob": {}}, "UpdateConfig": {}})).unwrap();
    assert!(warnings(&job, true).concat().ends_with("no effect on a job"));
}

#[test]
fn network_settings_without_effect_are_named() {
    use serde_json::json;
    for (spec, expected) in [
        (json!({"options": {ENCRYPTED_OPTION: "", MTU_OPTION: "0", VNI_OPTION: "5000"}}), ""),
        (json!({"options": {MTU_OPTION: "abc"}}), "mtu=abc"),
        (json!({"options": {"com.docker.network.mtu": "1400"}}), "network.mtu=1400"),
        (json!({"ipam_driver": "dhcp"}), "IPAM driver \"dhcp\""),
        (json!({"ipam_options": {"a": "b"}}), "IPAM option \"a\""),
    ] {
        let all = of_network(&serde_json::from_value(spec).unwrap());
        assert!(all.len() == usize::from(!expected.is_empty()) && all.concat().contains(expected), "{all:?}");
    }
}
