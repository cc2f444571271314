//! Validates a service against the store: port conflicts, size limits, and references to secrets and configs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::cluster::{DATA_PATH_PORT, MANAGEMENT_PORT, MEMBERSHIP_PORT};
use mesh_model::id::ServiceId;
use mesh_model::listener;
use mesh_model::network::HOST_ID;
use mesh_model::service::{Endpoint, Port, Protocol, PublishMode, Service, ServiceSpec, port_label};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{MAX_BYTES, Tables};

use crate::{Code, Error};

/// Maximum number of published ports in the cluster. A node's map holds 131,072 (address, port) pairs, and beyond that the
/// node applies no change at all. This limit leaves room for four addresses.
const MAX_PORTS: usize = 20_480;

/// Maximum JSON size of a service. It leaves room in a transaction for the fields that managers add later.
const MAX_SERVICE_BYTES: usize = MAX_BYTES - 64 * 1024;

/// The programs by which Docker holds the ports of its services.
const DOCKER_PROGRAMS: [&str; 2] = ["dockerd", "docker-proxy"];

/// Checks a spec against the other objects; `id` is the service it is for, if that exists already.
pub(crate) fn check(tables: &Tables, id: Option<ServiceId>, spec: &ServiceSpec) -> Result<(), Error> {
    let others = || tables.services().iter().filter(|service| Some(service.id) != id);
    let wanted = spec.endpoint.ports.len();
    let has = id.and_then(|id| tables.services().get(id));
    let given: usize = others().map(|service| service.spec.endpoint.ports.len()).sum();
    if given + wanted > MAX_PORTS && has.is_none_or(|has| has.spec.endpoint.ports.len() < wanted) {
        return Err(Error::invalid(format!(
            "EndpointSpec: all services together can publish at most {MAX_PORTS} ports: this one requests {wanted}, and others have {given}"
        )));
    }
    let published = all_ports(spec).filter(|port| port.published_port != 0);
    let published: BTreeMap<_, _> = published.map(|port| ((port.protocol, port.published_port), port)).collect();
    if !published.is_empty() {
        others().try_for_each(|service| ports_are_free(&published, service))?;
        let had = has.iter().flat_map(|service| all_ports(&service.spec));
        let had: BTreeSet<_> = had.map(|port| (port.protocol, port.published_port)).collect();
        let new: BTreeMap<_, _> = published.into_iter().filter(|(port, _)| !had.contains(port)).collect();
        check_reserved_ports(&new, tables)?;
        check_container_ports(new, id, tables)?;
    }
    files_exist(tables, spec)
}

/// A published port also answers at the loopback addresses.
fn all_ports(spec: &ServiceSpec) -> impl Iterator<Item = &Port> {
    spec.task.container.extensions.loopback_ports.iter().chain(&spec.endpoint.ports)
}

/// Published ports reach tasks through a network with egress: their own, or else the ingress network. The message is SwarmKit's.
pub(crate) fn check_ingress(tables: &Tables, spec: &ServiceSpec) -> Result<(), Error> {
    let publishes = spec.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress);
    let mut own = spec.networks().iter().filter_map(|network| tables.networks().get(network.network_id));
    if !publishes
        || own.any(|network| !network.spec.internal)
        || tables.networks().iter().any(|network| network.spec.ingress)
    {
        return Ok(());
    }
    Err(Error::precondition("service needs ingress network, but no ingress network is present"))
}

/// Two services may publish the same port only in host mode, where the scheduler keeps their tasks apart.
fn ports_are_free(published: &BTreeMap<(Protocol, u16), &Port>, service: &Service) -> Result<(), Error> {
    let given = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    for other in all_ports(&service.spec).chain(given) {
        let Some(port) = published.get(&(other.protocol, other.published_port)) else { continue };
        let how = match (port.publish_mode, other.publish_mode) {
            (PublishMode::Host, PublishMode::Host) => continue,
            (_, PublishMode::Ingress) => "an ingress port",
            (PublishMode::Ingress, PublishMode::Host) => "a host-published port",
        };
        return Err(Error::invalid(format!(
            "port '{}' is already in use by service '{}' ({}) as {how}",
            port.published_port, service.spec.annotations.name, service.id
        )));
    }
    Ok(())
}

/// Rejects the swarm's own ports. Publishing one would partition the nodes, so that even the service's removal would not reach them.
pub(super) fn check_reserved_ports(published: &BTreeMap<(Protocol, u16), &Port>, tables: &Tables) -> Result<(), Error> {
    let managers = tables.nodes().iter().filter_map(|node| Some(node.manager.as_ref()?.addr.port()));
    let members = tables.nodes().iter().filter_map(|node| Some(node.gossip_addr?.port()));
    let tunnels = tables.cluster().map_or(DATA_PATH_PORT, |cluster| cluster.data_path_port);
    let mut own = managers.chain([MANAGEMENT_PORT]).map(|port| (Protocol::Tcp, port)).collect::<BTreeSet<_>>();
    own.extend(members.chain([MEMBERSHIP_PORT]).flat_map(|port| [(Protocol::Tcp, port), (Protocol::Udp, port)]));
    own.insert((Protocol::Udp, tunnels));
    // In host mode too: a node may become a manager later.
    match published.keys().find(|port| own.contains(port)) {
        None => Ok(()),
        Some((protocol, port)) => Err(Error::invalid(format!(
            "port '{port}/{}' is already in use by the swarm itself: it is reserved for traffic between nodes",
            protocol.as_str()
        ))),
    }
}

/// Rejects a newly published port that would take the clients of a host's program, such as sshd. Nodes check those in host mode.
pub(crate) fn check_listeners(tables: &Tables, spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    // The listeners of a service that leaves the host's network are its own.
    if current.is_some_and(|service| service.spec.networks().iter().any(|network| network.network_id == HOST_ID)) {
        return Ok(());
    }
    let listeners = listener::Listeners::of(tables.nodes().iter().map(AsRef::as_ref));
    let had = BTreeSet::from_iter(
        current.iter().flat_map(|service| listeners.shadowed_by(&service.spec)).map(|(port, _)| port),
    );
    let is_importing = tables.cluster().is_some_and(|cluster| cluster.import.is_some());
    let mut new = listeners.shadowed_by(spec).filter(|(port, _)| !had.contains(port));
    let Some(((protocol, number), first)) =
        new.find(|(_, listener)| !(is_importing && DOCKER_PROGRAMS.contains(&listener.program)))
    else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "port '{number}/{}' is already in use by {first}, whose clients it would take: publish another port, stop that program, or \
         name addresses at which it does not listen in the label {}",
        protocol.as_str(),
        port_label(number, "bind")
    )))
}

/// Rejects ingress ports that would shadow the host ports of a standalone container, or those that a node has allocated to a
/// task. `id` is the service being updated.
fn check_container_ports(
    published: BTreeMap<(Protocol, u16), &Port>,
    id: Option<ServiceId>,
    tables: &Tables,
) -> Result<(), Error> {
    if published.is_empty() {
        return Ok(());
    }
    let has_ports = |task: &&Arc<Task>| {
        let of_another = task.service_id.is_none() || task.service_id != id;
        of_another && task.desired_state <= TaskState::Running && !task.status.state.is_terminal()
    };
    for task in tables.tasks().iter().filter(has_ports) {
        let standalone = task.endpoint.iter().filter(|_| task.service_id.is_none());
        let given = standalone.flat_map(|endpoint| &endpoint.ports).chain(&task.status.ports);
        let mut taken = given.filter_map(|port| published.get(&(port.protocol, port.published_port)));
        let Some(port) = taken.find(|port| port.publish_mode == PublishMode::Ingress) else { continue };
        let node = task.node_id.and_then(|node| tables.nodes().get(node));
        let location = node.map_or(String::new(), |node| format!(" on node '{}'", node.name()));
        return Err(Error::invalid(format!(
            "port '{}' is already in use by container '{}'{location}",
            port.published_port,
            task.name()
        )));
    }
    Ok(())
}

/// Checks that the service still fits after the allocator has copied its ports into the endpoint.
pub(super) fn check_size(service: &Service) -> Result<(), Error> {
    let spec = service.spec.endpoint.clone();
    let ports = service.spec.endpoint.ports.clone();
    let endpoint = Endpoint { spec, ports, ..service.endpoint.clone().unwrap_or_default() };
    let complete = Service { endpoint: Some(endpoint), ..service.clone() };
    let written = serde_json::to_vec(&complete)
        .map_err(|error| Error::Encoding(format!("failed to encode the service: {error}")))?;
    if written.len() <= MAX_SERVICE_BYTES {
        return Ok(());
    }
    Err(Error::Rpc {
        code: Code::ResourceExhausted,
        desc: format!(
            "a service can have at most {MAX_SERVICE_BYTES} bytes with its {} published ports and its previous spec, not {}: consecutive ports take the least space",
            service.spec.endpoint.ports.len(),
            written.len()
        ),
    })
}

fn files_exist(tables: &Tables, spec: &ServiceSpec) -> Result<(), Error> {
    let container = &spec.task.container;
    let secrets = container.secrets.iter().filter(|secret| tables.secrets().get(secret.secret_id).is_none());
    report_missing("secret", secrets.map(|secret| secret.secret_name.as_str()).collect())?;
    let configs = container.configs.iter().filter(|config| tables.configs().get(config.config_id).is_none());
    report_missing("config", configs.map(|config| config.config_name.as_str()).collect())
}

fn report_missing(what: &str, names: Vec<&str>) -> Result<(), Error> {
    match names.as_slice() {
        [] => Ok(()),
        [name] => Err(Error::invalid(format!("{what} not found: {name}"))),
        names => Err(Error::invalid(format!("{what}s not found: {}", names.join(", ")))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh_model::id::TaskId;
    use mesh_model::meta::Annotations;
    use mesh_model::task::TaskSpec;

    fn service(id: u128, ports: impl Iterator<Item = u16>, name: &str) -> Service {
        let port =
            |number| Port { name: name.to_owned(), published_port: number, target_port: number, ..Port::default() };
        let mut spec = ServiceSpec::default();
        spec.annotations.name = id.to_string();
        spec.endpoint.ports = ports.map(port).collect();
        Service::new(ServiceId::from_u128(id), spec)
    }

    #[tokio::test]
    async fn all_services_together_publish_so_many_ports_and_one_port_once() {
        let store = mesh_store::Store::local(mesh_model::clock::Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        store.update(|tx| tx.create(service(1, 10_000..=20_000, ""))).await.unwrap();
        let view = store.view();
        for (ports, refused) in [
            (30_000..=40_000, None),
            (30_000..=40_479, Some("at most 20480 ports: this one requests 10480, and others have 10001")),
            (20_000..=20_001, Some("port '20000' is already in use by service '1'")),
        ] {
            let checked = check(&view, None, &service(2, ports.clone(), "").spec).map_err(|error| error.to_string());
            match refused {
                None => assert_eq!(checked, Ok(()), "{ports:?}"),
                Some(text) => assert!(checked.clone().unwrap_err().contains(text), "{ports:?}: {checked:?}"),
            }
        }
        // A service does not conflict with itself.
        assert_eq!(check(&view, Some(ServiceId::from_u128(1)), &service(1, 10_000..=20_000, "").spec), Ok(()));
    }

    #[tokio::test]
    async fn a_port_that_a_container_has_is_no_services() {
        let store = mesh_store::Store::local(mesh_model::clock::Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        let mut task = Task::new(TaskId::from_u128(7), None, TaskSpec::default());
        task.annotations = Annotations::named("box");
        let port = Port { published_port: 8080, publish_mode: PublishMode::Host, ..Port::default() };
        task.endpoint = Some(Endpoint { ports: vec![port], ..Endpoint::default() });
        store.update(|tx| tx.create(task.clone())).await.unwrap();
        let checked = |port| check(&store.view(), None, &service(1, std::iter::once(port), "").spec);
        assert_eq!(checked(8081), Ok(()));
        let refused = checked(8080).unwrap_err().to_string();
        assert!(refused.contains("port '8080' is already in use by container 'box'"), "{refused}");
        // A port that a node has allocated to a task conflicts too.
        let mut chosen = Task::new(TaskId::from_u128(8), Some(ServiceId::from_u128(9)), TaskSpec::default());
        chosen.status.ports = vec![Port { published_port: 20_674, publish_mode: PublishMode::Host, ..Port::default() }];
        store.update(|tx| tx.create(chosen.clone())).await.unwrap();
        let refused = checked(20_674).unwrap_err().to_string();
        assert!(refused.contains("port '20674' is already in use by container"), "{refused}");
        // A service that already publishes the port can be updated.
        let service = service(1, std::iter::once(8080), "");
        store.update(|tx| tx.create(service.clone())).await.unwrap();
        assert_eq!(check(&store.view(), Some(service.id), &service.spec), Ok(()));
    }

    #[tokio::test]
    async fn a_published_port_needs_the_ingress_network_or_one_with_egress() {
        use mesh_model::id::NetworkId;
        use mesh_model::network::{Network, NetworkSpec};
        use mesh_model::task::NetworkAttachmentSpec;
        for (ingress, internal, is_attached, is_accepted) in [
            (false, false, false, false),
            (false, true, true, false),
            (false, false, true, true),
            (true, false, false, true),
        ] {
            let store = mesh_store::Store::local(mesh_model::clock::Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
            let spec =
                NetworkSpec { annotations: Annotations::named("n"), ingress, internal, ..NetworkSpec::default() };
            let network_id = NetworkId::from_u128(7);
            store.update(|tx| tx.create(Network::new(network_id, spec.clone()))).await.unwrap();
            let mut spec = service(1, 80..81, "").spec;
            spec.task.networks.extend(is_attached.then(|| NetworkAttachmentSpec {
                network_id,
                aliases: Vec::new(),
                driver_options: BTreeMap::new(),
                addresses: Vec::new(),
            }));
            assert_eq!(check_ingress(&store.view(), &spec).is_ok(), is_accepted, "{ingress} {internal} {is_attached}");
        }
    }

    #[test]
    fn ports_of_the_swarm_are_no_services() {
        let with = |published_port, protocol, publish_mode| {
            let mut service = service(1, std::iter::once(published_port), "");
            let port = &mut service.spec.endpoint.ports[0];
            (port.protocol, port.publish_mode) = (protocol, publish_mode);
            check(&Tables::default(), None, &service.spec)
        };
        for (port, protocol) in
            [(2377, Protocol::Tcp), (7946, Protocol::Tcp), (7946, Protocol::Udp), (4789, Protocol::Udp)]
        {
            for mode in [PublishMode::Ingress, PublishMode::Host] {
                let refused = with(port, protocol, mode).unwrap_err().to_string();
                assert!(refused.contains("is already in use by the swarm itself"), "{refused}");
            }
        }
        assert_eq!(with(2377, Protocol::Udp, PublishMode::Ingress), Ok(()));
    }

    #[test]
    fn a_service_that_could_not_be_stored_with_its_ports_is_refused_by_number() {
        assert_eq!(check_size(&service(1, 10_000..=20_000, "rtp")), Ok(()));
        let scattered = check_size(&service(1, (10_000..30_000).step_by(2), "rtp")).unwrap_err().to_string();
        assert!(
            scattered.contains("a service can have at most 1507328 bytes with its 10000 published ports"),
            "{scattered}"
        );
    }
}
