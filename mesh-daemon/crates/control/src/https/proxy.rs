//! The proxy's service and its network, which exist exactly while a service has sites.
//!
//! The swarm owns their existence and the image. A user may change the rest of the service, such as its limits or its allowed clients.

use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::cluster::Cluster;
use mesh_model::https::{
    self, ADMIN_SOCKET, HTTP_PORT, HTTPS_PORT, PROXY_DIRECTORY, PROXY_ID, PROXY_NAME, PROXY_NETWORK_ID, SITES_LABEL,
    THUMBPRINT_VARIABLE,
};
use mesh_model::meta::Annotations;
use mesh_model::network::{Network, NetworkSpec};
use mesh_model::service::{BALANCING_LABEL, Protocol, Service, ServiceSpec};
use mesh_store::{Key, Tables, Tx};
use mesh_volume::Survey;
use serde_json::{Value, json};

use crate::services::previous_spec::Origin;
use crate::services::put::Put;
use crate::services::{conflicts, resolve};
use crate::{Error, convert, pushed_images, types};

/// Records the image that the swarm has last given the proxy, so that one which was rolled back is not tried for ever.
const IMAGE_LABEL: &str = "com.docker.stack.image";
/// Two files of the access log, and little else.
const DIRECTORY_BYTES: u64 = 64 << 20;
/// The time in which a proxy that stops finishes its requests.
const STOP_GRACE_NS: u64 = 30_000_000_000;
/// Go listens with Multipath TCP where the kernel has it. Such a listener refuses the `SO_REUSEPORT` program that the agent attaches.
const PLAIN_TCP: &str = "GODEBUG=multipathtcp=0";

fn spec(image: &str, thumbprint: &str) -> Result<types::ServiceSpec, Error> {
    let port = |number: u16| json!({"Protocol": "tcp", "TargetPort": number, "PublishedPort": number});
    let update = json!({"Parallelism": 1, "Order": "start-first", "FailureAction": "rollback"});
    Ok(serde_json::from_value(json!({
        "Name": PROXY_NAME,
        "Labels": {BALANCING_LABEL: "prefer-local", IMAGE_LABEL: image},
        "Mode": {"Global": {}},
        "EndpointSpec": {"Ports": [port(HTTP_PORT), port(HTTPS_PORT)]},
        "UpdateConfig": update,
        "RollbackConfig": {"Parallelism": 1, "Order": "start-first"},
        "TaskTemplate": {"ContainerSpec": {
            "Image": image,
            "Command": ["caddy", "run"],
            "Env": [
                format!("CADDY_ADMIN=unix/{PROXY_DIRECTORY}/{ADMIN_SOCKET}"),
                format!("HOME={PROXY_DIRECTORY}"),
                format!("XDG_CONFIG_HOME={PROXY_DIRECTORY}"),
                format!("XDG_DATA_HOME={PROXY_DIRECTORY}"),
                format!("{THUMBPRINT_VARIABLE}={thumbprint}"),
                PLAIN_TCP,
            ],
            "ReadOnly": true,
            "Mounts": [{"Type": "tmpfs", "Target": PROXY_DIRECTORY, "TmpfsOptions": {"SizeBytes": DIRECTORY_BYTES}}],
            "CapabilityDrop": ["ALL"],
            "CapabilityAdd": ["CAP_NET_BIND_SERVICE"],
            "StopGracePeriod": STOP_GRACE_NS,
        }},
    }))?)
}

/// Checks that the proxy can be created for the first service with sites, which gets `site` in place of `current`.
pub(super) fn check_room(view: &Tables, site: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    let refuse = |why: String| Error::precondition(format!("label {SITES_LABEL} cannot be used: {why}"));
    if let Some(cluster) = view.cluster() {
        cluster.may_write(https::FORMAT, view.nodes().iter().map(AsRef::as_ref)).map_err(refuse)?;
    }
    let is_name_taken = view.services().named(PROXY_NAME).is_some()
        || view.networks().named(PROXY_NAME).is_some_and(|network| network.id != PROXY_NETWORK_ID);
    if is_name_taken || site.annotations.name.eq_ignore_ascii_case(PROXY_NAME) {
        return Err(refuse(format!("its proxy needs the name {PROXY_NAME}, which a service or network has")));
    }
    let proxy =
        convert::service_spec(&resolve::without_payloads(spec(https::DEFAULT_PROXY_IMAGE, "")?.with_defaults()))?;
    // The service may give the ports up in this very update.
    let checked = conflicts::check(view, current.map(|service| service.id), &proxy)
        .and_then(|()| conflicts::check_ingress(view, &proxy))
        .and_then(|()| conflicts::check_listeners(view, &proxy, None));
    checked.map_err(|error| match error {
        Error::Rpc { desc, .. } => {
            refuse(format!("its proxy needs the ports {HTTP_PORT} and {HTTPS_PORT}, and {desc}"))
        }
        other => other,
    })
}

/// Refuses a spec that takes a port from the proxy, even from one that the leader has yet to create.
pub(crate) fn check_ports(view: &Tables, spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    let mut ports = spec.endpoint.ports.iter().chain(&spec.task.container.extensions.loopback_ports);
    let taken =
        ports.find(|port| port.protocol == Protocol::Tcp && [HTTP_PORT, HTTPS_PORT].contains(&port.published_port));
    let Some(port) = taken.filter(|_| spec.annotations.name != PROXY_NAME) else { return Ok(()) };
    let mut others = view.services().by_key(Key::Site).filter(|other| current.is_none_or(|own| own.id != other.id));
    let user = if spec.has_sites() { Some(spec) } else { others.next().map(|other| &other.spec) };
    user.map_or(Ok(()), |user| {
        Err(Error::invalid(format!(
            "port '{}' is already in use by the proxy for the label {SITES_LABEL} of service '{}'",
            port.published_port, user.annotations.name
        )))
    })
}

/// Refuses the removal of the proxy while it has sites.
pub(crate) fn check_removal(view: &Tables, service: &Service) -> Result<(), Error> {
    match view.services().by_key(Key::Site).next().filter(|_| service.id == PROXY_ID) {
        None => Ok(()),
        Some(user) => Err(Error::precondition(format!(
            "service {PROXY_NAME} serves the sites of service {}, and goes by itself with the last label {SITES_LABEL}",
            user.spec.annotations.name
        ))),
    }
}

/// Creates, updates or removes the service and the network. The swarm needs its keys before its first proxy.
pub fn follow(tx: &mut Tx, now: Timestamp) -> Result<(), Error> {
    if tx.services().by_key(Key::Site).next().is_none() {
        return remove(tx);
    }
    let Some(cluster) = tx.cluster().cloned() else { return Ok(()) };
    let Some(keys) = &cluster.https_keys else { return Ok(()) };
    if tx.networks().get(PROXY_NETWORK_ID).is_none() {
        let spec =
            NetworkSpec { annotations: Annotations::named(PROXY_NAME), internal: true, ..NetworkSpec::default() };
        tx.create(Network::new(PROXY_NETWORK_ID, spec))?;
    }
    let mut image = https::proxy_image(&cluster.spec.annotations.labels).to_owned();
    // A user who has no way to the registry pushes the image, perhaps only after the proxy has failed.
    if let Some(pushed) = pushed_images::find(tx, &image).filter(|_| !image.contains('@')) {
        image = format!("{image}@{}", pushed.parts.digest);
    }
    let wanted = match tx.services().get(PROXY_ID) {
        None => with_restrictions(spec(&image, &keys.thumbprint)?, cluster.former_proxy.as_ref())?,
        Some(proxy) if has_tried(proxy, &image) => return Ok(()),
        Some(proxy) => {
            let mut wanted = convert::service(proxy).spec;
            wanted.task_template.container_spec.iter_mut().for_each(|container| container.image.clone_from(&image));
            wanted.labels.insert(IMAGE_LABEL.to_owned(), image);
            wanted
        }
    };
    let put = Put {
        id: PROXY_ID,
        spec: &wanted,
        origin: Origin::Service,
        auth: None,
        found: &Survey::default(),
        groups: &[],
    };
    put.apply(tx, &[], now).map(drop)
}

/// What a user has restricted outlasts the last site. Other changes may refer to objects that have gone since.
fn with_restrictions(mut new: types::ServiceSpec, former: Option<&Value>) -> Result<types::ServiceSpec, Error> {
    let Some(former) = former else { return Ok(new) };
    let types::ServiceSpec { mut labels, task_template, .. } = serde_json::from_value(former.clone())?;
    labels.extend(new.labels.remove_entry(IMAGE_LABEL));
    new.labels = labels;
    (new.task_template.placement, new.task_template.resources) = (task_template.placement, task_template.resources);
    Ok(new)
}

fn has_tried(proxy: &Arc<Service>, image: &str) -> bool {
    let is_rolled_back = mesh_deployment::spec::is_rolled_back(&convert::service(proxy));
    let failed = proxy.previous_spec.as_deref().filter(|_| is_rolled_back);
    [&proxy.spec]
        .into_iter()
        .chain(failed)
        .any(|spec| spec.annotations.labels.get(IMAGE_LABEL).is_some_and(|it| it == image))
}

/// The tasks of a former site keep their link until they are replaced, and so the network.
fn remove(tx: &mut Tx) -> Result<(), Error> {
    if let Some((proxy, cluster)) = tx.services().get(PROXY_ID).zip(tx.cluster()) {
        let (id, spec) = (cluster.id, serde_json::to_value(convert::service(proxy).spec)?);
        tx.modify::<Cluster>(id, |cluster| cluster.former_proxy = Some(spec))?;
        tx.remove::<Service>(PROXY_ID)?;
    }
    let has_vip = |service: &Arc<Service>| {
        service.endpoint.iter().flat_map(|endpoint| &endpoint.vips).any(|vip| vip.network_id == PROXY_NETWORK_ID)
    };
    let is_unused = tx.networks().get(PROXY_NETWORK_ID).is_some()
        && tx.tasks().by_key(Key::Network(PROXY_NETWORK_ID)).all(|task| task.status.state.is_terminal())
        && !tx.services().iter().any(has_vip);
    if is_unused {
        tx.remove::<Network>(PROXY_NETWORK_ID)?;
    }
    Ok(())
}
