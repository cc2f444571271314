//! `/_ping`, `/version`, `/info`, `/system/df`, `/distribution`: the daemon itself.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use mesh_base::report::chain;
use mesh_images::ARCHITECTURE;
use oci_spec::distribution::{ParseError, Reference};

use crate::convert::{self, Tokens};
use crate::http::error::Error;
use crate::http::stale::is_stale;
use crate::http::version;
use crate::local::{containers, images, volumes};
use crate::{ApiContext, LocalNodeState, RuntimeFacts, types};

type Api = State<Arc<ApiContext>>;

const MESH: &str = env!("CARGO_PKG_VERSION");
/// A Docker Engine with API [`version::MAX`], because clients infer features from this number. cAdvisor refuses a
/// text with two versions in it, so mesh's own is a separate component.
const ENGINE: &str = "29.5.2+mesh";

/// `GET /health`: whether a load balancer should send clients to this node.
pub(crate) async fn health(State(api): State<Arc<ApiContext>>) -> (StatusCode, String) {
    match api.ingress.unfit_for_clients() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

pub(crate) async fn ping() -> Response {
    let headers = [
        (header::CACHE_CONTROL, HeaderValue::from_static("no-cache, no-store, must-revalidate")),
        (header::PRAGMA, HeaderValue::from_static("no-cache")),
        (header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8")),
    ];
    (headers, "OK").into_response()
}

/// Host details from /proc and /etc.
struct HostDetails {
    name: String,
    kernel: String,
    system: String,
    system_version: String,
    memory_bytes: u64,
    cpus: u64,
    id: String,
}

impl HostDetails {
    fn read() -> Self {
        let line = |path: &str| fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default();
        let release = line("/etc/os-release");
        let of_release = |name: &str| {
            let value = release.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
            value.unwrap_or_default().trim_matches('"').to_owned()
        };
        let memory = line("/proc/meminfo");
        let total = memory.lines().find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB"));
        Self {
            name: crate::local::hostname(),
            kernel: line("/proc/sys/kernel/osrelease"),
            system: of_release("PRETTY_NAME"),
            system_version: of_release("VERSION_ID"),
            memory_bytes: total.and_then(|kib| kib.trim().parse::<u64>().ok()).unwrap_or(0) * 1024,
            cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
            id: line("/etc/machine-id"),
        }
    }
}

pub(crate) async fn version(State(api): Api, headers: HeaderMap) -> Json<types::VersionResponse> {
    let host = HostDetails::read();
    let runtime = api.containers.runtime();
    let component = |name: &str, version: &str, details: &[(&str, &str)]| types::Component {
        name: name.to_owned(),
        version: version.to_owned(),
        details: details.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        ..types::Component::default()
    };
    // These take whichever version is named here, and hand the responses to scripts, which would lose the fields that it has dropped.
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let is_blind = ["docker-sdk-python", "docker-compose/1.", "ansible"].iter().any(|name| agent.contains(name));
    let (api_version, min) =
        (if is_blind { version::BASE } else { version::MAX }.to_string(), version::MIN.to_string());
    // The CLI prints the component with this name.
    let engine = component(
        "Engine",
        ENGINE,
        &[
            ("ApiVersion", &api_version),
            ("MinAPIVersion", &min),
            ("Arch", ARCHITECTURE),
            ("Os", "linux"),
            ("KernelVersion", &host.kernel),
            ("Experimental", "false"),
            ("GitCommit", ""),
            ("GoVersion", ""),
            ("BuildTime", ""),
        ],
    );
    let mut components = vec![engine, component("mesh", MESH, &[])];
    if !runtime.name.is_empty() {
        components.push(component(&runtime.name, &runtime.version, &[]));
    }
    Json(types::VersionResponse {
        platform: types::PlatformName { name: "mesh".to_owned(), ..types::PlatformName::default() },
        components,
        version: ENGINE.to_owned(),
        api_version,
        min_api_version: min,
        os: "linux".to_owned(),
        arch: ARCHITECTURE.to_owned(),
        kernel_version: host.kernel,
        ..types::VersionResponse::default()
    })
}

/// Counts running containers, stopped containers and images. Counts zero if the runtime fails.
async fn counted(api: &ApiContext) -> (u64, u64, u64) {
    let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
    let warn = |error: &mesh_runtime::RuntimeError| {
        tracing::warn!(error = chain(error), "failed to query the container runtime")
    };
    let all = api.runtime().list().await.inspect_err(warn).unwrap_or_default();
    let images = api.runtime().images().await.inspect_err(warn).unwrap_or_default();
    let running = all.iter().filter(|one| matches!(one.state, mesh_runtime::State::Running { .. })).count();
    (count(running), count(all.len() - running), count(images.len()))
}

/// With an engine, storage and cgroups are the engine's: monitoring tools find the containers by them.
async fn runtime_facts(api: &ApiContext) -> RuntimeFacts {
    let facts = api.containers.runtime();
    let Some(of) = crate::local::engine::read::<types::SystemInfo>(api, "/info").await else { return facts };
    RuntimeFacts {
        storage_driver: of.driver,
        root: of.docker_root_dir,
        cgroup_driver: of.cgroup_driver,
        security_options: of.security_options,
        ..facts
    }
}

pub(crate) async fn info(State(api): Api) -> Json<types::SystemInfo> {
    let host = HostDetails::read();
    let runtime = runtime_facts(&api).await;
    let (running, stopped, images) = counted(&api).await;
    // Marks the response as stale if there is no leader.
    let _known = api.view().await;
    let swarm = swarm_info(&api);
    let of_node =
        api.diagnostics.warnings().into_iter().chain(runtime.warnings).map(|warning| format!("WARNING: {warning}"));
    let warnings: Vec<_> = swarm.warnings.iter().cloned().chain(of_node).collect();
    let warnings = (!warnings.is_empty()).then_some(warnings);
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    let path = types::RuntimePath { path: runtime.name.clone(), ..types::RuntimePath::default() };
    Json(types::SystemInfo {
        id: host.id,
        containers: running + stopped,
        containers_running: running,
        containers_stopped: stopped,
        images,
        driver: runtime.storage_driver,
        plugins: types::PluginNames {
            volume: words(&["local"]),
            network: words(&["overlay"]),
            authorization: None,
            log: vec![runtime.log_driver.clone()],
            ..types::PluginNames::default()
        },
        memory_limit: true,
        swap_limit: true,
        cpu_cfs_period: true,
        cpu_cfs_quota: true,
        cpu_shares: true,
        cpu_set: true,
        pids_limit: true,
        ipv4_forwarding: true,
        // The data path uses no Linux bridge, but the CLI would print a warning for false.
        bridge_nf_iptables: true,
        bridge_nf_ip6tables: true,
        oom_kill_disable: true,
        system_time: convert::time(api.node.now()),
        logging_driver: runtime.log_driver,
        cgroup_driver: runtime.cgroup_driver,
        cgroup_version: runtime.cgroup_version,
        kernel_version: host.kernel,
        operating_system: host.system,
        os_version: host.system_version,
        os_type: "linux".to_owned(),
        architecture: std::env::consts::ARCH.to_owned(),
        index_server_address: "https://index.docker.io/v1/".to_owned(),
        registry_config: api
            .runtime()
            .registry_options()
            .map(crate::local::images::registry_config)
            .unwrap_or_default(),
        ncpu: host.cpus,
        mem_total: host.memory_bytes,
        docker_root_dir: runtime.root,
        name: host.name,
        server_version: ENGINE.to_owned(),
        runtimes: BTreeMap::from([(runtime.name.clone(), path)]),
        default_runtime: runtime.name,
        security_options: runtime.security_options,
        swarm,
        warnings,
        ..types::SystemInfo::default()
    })
}

/// SwarmKit's message, which `docker info` shows without a quorum.
const NO_LEADER: &str = "The swarm does not have a leader. It's possible that too few managers are online. Make sure more than half of the managers are online.";

/// Reads only the local replica, because `info` must work without a quorum.
fn swarm_info(api: &ApiContext) -> types::SwarmInfo {
    let local = api.node.local();
    let (state, error) = match local.node_state {
        LocalNodeState::Outside => ("inactive", ""),
        LocalNodeState::Error => ("error", local.error.as_str()),
        LocalNodeState::Locked => ("locked", "swarm is encrypted and needs to be unlocked before it can be used"),
        LocalNodeState::Manager if is_stale() => ("active", NO_LEADER),
        LocalNodeState::Worker | LocalNodeState::Manager => ("active", ""),
    };
    let remote = local.managers.iter().map(|(id, addr)| types::RemoteManager {
        node_id: id.to_string(),
        addr: addr.clone(),
        ..types::RemoteManager::default()
    });
    let remote: Vec<_> = remote.collect();
    let mut info = types::SwarmInfo {
        node_id: local.node_id.map(|id| id.to_string()).unwrap_or_default(),
        node_addr: local.addr,
        local_node_state: state.to_owned(),
        control_available: local.node_state == LocalNodeState::Manager,
        error: error.to_owned(),
        remote_managers: (!remote.is_empty()).then_some(remote),
        ..types::SwarmInfo::default()
    };
    let Ok(store) = api.store() else { return info };
    let view = store.view();
    let (managers, answering) = crate::swarm::membership::managers(&view);
    info.nodes = view.nodes().len() as u64;
    info.managers = managers as u64;
    info.cluster = view.cluster().map(|cluster| convert::cluster(cluster, Tokens::Hidden));
    // An unreachable non-voter does not affect the quorum.
    let silent =
        view.nodes().iter().filter(|node| crate::swarm::membership::is_unreachable(node) && api.node.has_vote(node.id));
    info.warnings = warnings(answering + silent.count(), answering);
    info.warnings.extend(crate::swarm::problems::warnings(api, &view));
    info
}

/// Warns of reduced fault tolerance: unreachable managers, or an even number, which tolerates no more failures than one manager fewer.
fn warnings(managers: usize, answering: usize) -> Vec<String> {
    let more = "         Refer to https://docs.docker.com/engine/swarm/admin_guide/ to configure the\n         Swarm for fault-tolerance.";
    match managers {
        _ if answering < managers => vec![format!(
            "WARNING: {} of {managers} managers are unreachable. The others tolerate the loss of {} more.\n{more}",
            managers - answering,
            answering.saturating_sub(managers / 2 + 1)
        )],
        2 => vec![format!(
            "WARNING: Running Swarm in a two-manager configuration. This configuration provides\n         no fault tolerance, and poses a high risk to lose control over the cluster.\n{more}"
        )],
        even if even > 0 && even % 2 == 0 => vec![format!(
            "WARNING: Running Swarm with {even} managers. They tolerate the loss of {}, as {} would.\n{more}",
            (even - 1) / 2,
            even - 1
        )],
        _ => Vec::new(),
    }
}

/// Disk usage of this node's images, containers and volumes.
pub(crate) async fn disk_usage(State(api): State<Arc<ApiContext>>) -> Result<Json<types::DiskUsage>, Error> {
    let ((images, bytes), containers, volumes) =
        tokio::try_join!(images::used(&api), containers::all(&api), volumes::with_usage(&api))?;
    let layers_size = i64::try_from(bytes).unwrap_or(i64::MAX);
    Ok(Json(types::DiskUsage { layers_size, images, containers, volumes, ..types::DiskUsage::default() }))
}

/// `/distribution/NAME/json`: names have slashes.
pub(crate) async fn distribution(
    State(api): Api,
    Path(rest): Path<String>,
    headers: HeaderMap,
) -> Result<Json<types::Distribution>, Error> {
    let name = rest.strip_suffix("/json").ok_or(Error::NoPage)?;
    match name.parse::<Reference>() {
        Ok(_) => {}
        Err(ParseError::NameContainsUppercase) => {
            return Err(Error::bad("invalid reference format: repository name must be lowercase"));
        }
        Err(_) => return Err(Error::bad("invalid reference format")),
    }
    if let Some(pushed) = crate::swarm::pushed_images::describe(&api, name).await {
        return Ok(Json(pushed));
    }
    let credentials = crate::local::images::credentials(&headers)?;
    Ok(Json(api.containers.image(name.to_owned(), credentials).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_even_number_of_managers_is_warned_of() {
        assert!([0, 1, 3].into_iter().all(|managers| warnings(managers, managers).is_empty()));
        assert!(warnings(2, 2)[0].starts_with("WARNING: Running Swarm in a two-manager configuration."));
        assert!(warnings(4, 4)[0].contains("4 managers. They tolerate the loss of 1, as 3 would."));
        assert!(warnings(4, 3)[0].contains("1 of 4 managers are unreachable. The others tolerate the loss of 0 more."));
        assert!(warnings(5, 4)[0].contains("tolerate the loss of 1 more."));
    }
}
