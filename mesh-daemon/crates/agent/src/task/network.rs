//! Sets up a task's network namespace, veths and host-mode ports.

use std::convert::Infallible;
use std::path::{Path, PathBuf};

use mesh_base::cidr::Cidr;
use mesh_base::report::chain;
use mesh_model::assignment::{AssignedTask, Assignments};
use mesh_model::id::ServiceId;
use mesh_model::service::Port;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_runtime::{Gate, Started, netns};

use super::{TaskContext, TaskOutcome, TaskRunner};
use crate::network::ipv6;
use crate::network::linger::until_sent;
use crate::network::ports::{self, UsedPorts};
use crate::network::task_network::{Readiness, TaskNetwork};
use crate::network::veth::{VethSpec, add_ipv6, egress_link, host_name, reroute};

/// How long an engine may take to notice the exit of a process.
const EXIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Why a task cannot have its networks.
#[derive(Debug, thiserror::Error)]
pub(super) enum NetworkError {
    /// Its assignment contradicts its networks.
    #[error("{0}")]
    Links(String),
    #[error("no free address in the node's bridge network")]
    NoAddress,
    /// Says who has the port.
    #[error("{0}")]
    PortTaken(String),
    #[error("a thread of the daemon panicked")]
    Thread(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Namespace(#[from] mesh_runtime::RuntimeError),
    #[error(transparent)]
    Listen(#[from] crate::network::loopback_proxy::ListenError),
    #[error(transparent)]
    Veth(#[from] crate::network::veth::VethError),
}

/// Fails if a process of the host has one of the task's ports. Those of other tasks may be free by its start.
pub(super) async fn check_ports(shared: &TaskContext, task: &Task) -> Result<(), String> {
    let is_held = |port: &&Port| {
        let links = shared.links.borrow();
        let mut held = links.values().flat_map(|linked| &linked.ports);
        held.any(|held| (held.protocol, held.published_port) == (port.protocol, port.published_port))
    };
    let wanted: Vec<_> = ports::requested(task).filter(|port| !is_held(port)).cloned().collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let taken = move || UsedPorts::by_processes().first_taken(&wanted).map(|taken| taken.describe());
    tokio::task::spawn_blocking(taken).await.ok().flatten().map_or(Ok(()), Err)
}

impl TaskRunner {
    pub(super) fn path(&self) -> PathBuf {
        self.shared.namespaces.join(self.id.to_string())
    }

    /// Whether the task is in the `host` network and needs no veth.
    pub(super) fn is_on_node(&self, assigned: &AssignedTask) -> Result<bool, NetworkError> {
        Ok(!assigned.task.networks.is_empty()
            && (self.shared.veth_specs)(assigned, &[]).map_err(NetworkError::Links)?.is_empty())
    }

    /// Creates the task's network namespace if it does not exist.
    pub(super) fn namespace(&self) -> Result<PathBuf, NetworkError> {
        let path = self.path();
        if !netns::exists(&path) {
            // A reboot can leave a stale mount point.
            netns::remove(&path).and_then(|()| netns::create(&path))?;
        }
        Ok(path)
    }

    /// Allocates bridge network addresses if the task is in that network.
    pub(super) fn bridge_addresses(&self, assigned: &AssignedTask) -> Result<Vec<Cidr>, NetworkError> {
        let Some(number) = assigned.task.bridge_link() else { return Ok(Vec::new()) };
        let given = self.shared.own.allocate(&host_name(self.id, number));
        if given.is_empty() { Err(NetworkError::NoAddress) } else { Ok(given) }
    }

    /// Attaches a running container. Stops it on failure, so that it does not run beside its replacement.
    pub(super) async fn reattach_networks(
        &mut self,
        assigned: &AssignedTask,
        space: Option<PathBuf>,
    ) -> Result<(), TaskOutcome> {
        match self.attach_networks(assigned, space).await {
            // A short program has taken its namespace with it. The next `wait` reports its exit.
            Err(_) if self.has_exited().await => Ok(()),
            Err(end) => Err(self.stop(end).await),
            Ok(()) => Ok(()),
        }
    }

    /// Attaches a container that an engine has just started, and then opens its gate.
    pub(super) async fn attach_started(
        &mut self,
        assigned: &AssignedTask,
        started: Started,
    ) -> Result<(), TaskOutcome> {
        let Some(gate) = started.gate else { return self.reattach_networks(assigned, Some(started.netns)).await };
        let attached = async {
            self.attach_networks(assigned, Some(started.netns)).await?;
            self.until_reachable(assigned).await
        };
        let attached = attached.await;
        if attached.is_err() {
            self.kill_behind(gate).await;
        }
        attached
    }

    /// Ends a container whose program has not begun, and so needs no grace period.
    pub(super) async fn kill_behind(&self, gate: Gate) {
        if let Some(container) = &self.container
            && let Err(error) = self.shared.runtime.shutdown(container, Some(std::time::Duration::ZERO)).await
        {
            tracing::warn!(task = %self.id, error = chain(&error), "failed to stop the container");
        }
        drop(gate);
    }

    async fn has_exited(&self) -> bool {
        let Some(container) = &self.container else { return false };
        tokio::time::timeout(EXIT_TIMEOUT, self.shared.runtime.wait(container)).await.is_ok_and(|exit| exit.is_ok())
    }

    /// Creates the task's veths and publishes them to the data path.
    pub(super) async fn attach_networks(
        &mut self,
        assigned: &AssignedTask,
        space: Option<PathBuf>,
    ) -> Result<(), TaskOutcome> {
        let failed = |error: NetworkError| TaskOutcome::error(TaskState::Failed, chain(&error));
        if self.is_on_node(assigned).map_err(failed)? {
            return Ok(());
        }
        let own = self.bridge_addresses(assigned).map_err(failed)?;
        let veth_specs = self.wanted_links(assigned, &own).map_err(failed)?;
        self.veth_specs.clone_from(&veth_specs);
        let space = space.unwrap_or_else(|| self.current_namespace());
        let names =
            self.shared.veths.connect(self.id, &space, &veth_specs).await.map_err(|error| failed(error.into()))?;
        let publishes =
            assigned.task.service_id.is_some_and(|id| has_ports(&self.shared.snapshot.assignments.read(), id));
        let has_ports = publishes || ports::requested(&assigned.task).next().is_some();
        let has_derived_ipv6 = has_ports && derive_ipv6(assigned, &veth_specs, &space).await;
        let pinned_link = self.pinned_link.map(|number| host_name(self.id, number));
        let is_restarted = self.is_recreated || !self.restarts.is_empty();
        let linked = TaskNetwork {
            names,
            netns: space,
            own,
            ports: Vec::new(),
            pinned_link,
            has_derived_ipv6,
            is_restarted,
            readiness: Readiness::Starting,
        };
        let space = linked.netns.clone();
        self.ports = self.link(assigned, linked).await.map_err(failed)?;
        self.proxy.aim(&self.veth_specs);
        self.proxy.open(&self.ports, &space).await.map_err(|error| failed(error.into()))
    }

    fn wanted_links(&self, assigned: &AssignedTask, own: &[Cidr]) -> Result<Vec<VethSpec>, NetworkError> {
        let mut links = (self.shared.veth_specs)(assigned, own).map_err(NetworkError::Links)?;
        links.iter_mut().for_each(|link| link.is_pinned = self.pinned_link == Some(link.number));
        Ok(links)
    }

    /// Allocates the task's host ports and publishes its links in one step, so that two tasks cannot get the same port.
    /// Fails if a task or host process uses one of them.
    async fn link(&self, assigned: &AssignedTask, linked: TaskNetwork) -> Result<Vec<Port>, NetworkError> {
        let taken = match ports::requested(&assigned.task).next() {
            Some(_) => {
                let taken = tokio::task::spawn_blocking(UsedPorts::by_processes).await?;
                taken.and_by_services(self.shared.snapshot.published())
            }
            None => UsedPorts::default(),
        };
        let mut given = Ok(Vec::new());
        self.shared.links.send_if_modified(|links| {
            let others = links.iter().filter(|(task, _)| **task != self.id).flat_map(|(_, linked)| &linked.ports);
            given = ports::allocate(&assigned.task, &taken.and_by_tasks(others));
            if let Ok(ports) = &given {
                links.insert(self.id, TaskNetwork { ports: ports.clone(), ..linked });
            }
            given.is_ok()
        });
        match given {
            Ok(ports) => Ok(ports),
            Err(refused) => {
                Err(NetworkError::PortTaken(tokio::task::spawn_blocking(move || refused.describe()).await?))
            }
        }
    }

    pub(super) async fn detach_networks(&mut self) {
        self.proxy.close().await;
        if !self.veth_specs.is_empty() {
            until_sent(self.path()).await;
        }
        self.shared.links.send_if_modified(|links| links.remove(&self.id).is_some());
        self.ports.clear();
        self.pinned_link = None;
        let numbers: Vec<_> = self.veth_specs.drain(..).map(|veth_spec| veth_spec.number).collect();
        self.remove_links(&numbers).await;
        // A container that never started has an address but no link.
        self.shared.own.release(&host_name(self.id, 0));
    }

    async fn remove_links(&self, numbers: &[usize]) {
        if let Err(error) = self.shared.veths.disconnect(self.id, numbers).await {
            tracing::warn!(task = %self.id, error = chain(&error), "failed to remove task interfaces");
        }
        numbers.iter().for_each(|number| self.shared.own.release(&host_name(self.id, *number)));
    }

    /// The namespace of a started container.
    pub(super) fn current_namespace(&self) -> PathBuf {
        if netns::exists(&self.path()) { self.path() } else { format!("/proc/{}/ns/net", self.pid).into() }
    }

    /// Removes the links of an adopted container that its assignment does not have, or has with other addresses.
    pub(super) async fn remove_stale_links(&mut self, assigned: &AssignedTask) -> Result<(), NetworkError> {
        if self.is_on_node(assigned)? {
            return Ok(());
        }
        let wanted = self.wanted_links(assigned, &self.bridge_addresses(assigned)?)?;
        let stale = self.shared.veths.stale(self.id, &self.current_namespace(), &wanted).await?;
        if stale.is_empty() {
            return Ok(());
        }
        self.shared.veths.disconnect(self.id, &stale).await?;
        // The routes of the others change with it.
        self.change_networks(assigned).await
    }

    /// Adds and removes links of a running container to match its assignment. Its other links and its ports stay.
    pub(super) async fn change_networks(&mut self, assigned: &AssignedTask) -> Result<(), NetworkError> {
        let own = self.bridge_addresses(assigned)?;
        let wanted = self.wanted_links(assigned, &own)?;
        let stays =
            |old: &VethSpec| wanted.iter().any(|new| (new.number, &new.addresses) == (old.number, &old.addresses));
        let gone: Vec<_> = self.veth_specs.iter().filter(|old| !stays(old)).map(|old| old.number).collect();
        // Moving the ports to another link would reset their connections.
        let current =
            self.pinned_link.or_else(|| egress_link(&self.veth_specs, false).or(egress_link(&self.veth_specs, true)));
        self.pinned_link = current.filter(|number| !self.ports.is_empty() && !gone.contains(number));
        let wanted = self.wanted_links(assigned, &own)?;
        self.remove_links(&gone).await;
        self.veth_specs.clone_from(&wanted);
        let netns = self.current_namespace();
        let names = self.shared.veths.connect(self.id, &netns, &wanted).await?;
        let has_derived_ipv6 = !self.ports.is_empty() && derive_ipv6(assigned, &wanted, &netns).await;
        let additions = ipv6::additions(&assigned.task, &wanted).filter(|_| has_derived_ipv6).unwrap_or_default();
        let routed = reroute(&netns, &wanted, &additions).await;
        let pinned_link = self.pinned_link.map(|number| host_name(self.id, number));
        let linked = TaskNetwork {
            names,
            netns,
            own,
            ports: self.ports.clone(),
            pinned_link,
            has_derived_ipv6,
            is_restarted: false,
            readiness: Readiness::Starting,
        };
        self.shared.links.send_modify(|links| drop(links.insert(self.id, linked)));
        Ok(routed?)
    }

    pub(super) fn remove_namespace(&self) {
        if let Err(error) = netns::remove(&self.path()) {
            tracing::warn!(task = %self.id, error = chain(&error), "failed to remove the network namespace");
        }
    }
}

/// Adds the addresses of [`ipv6`]; returns whether the task has them.
async fn derive_ipv6(assigned: &AssignedTask, veth_specs: &[VethSpec], space: &Path) -> bool {
    let Some(additions) = ipv6::additions(&assigned.task, veth_specs) else {
        return false;
    };
    let added = add_ipv6(space, &additions).await;
    added
        .inspect_err(|error| tracing::warn!(task = %assigned.task.id, error = chain(error), "failed to add the IPv6 address for published ports"))
        .is_ok()
}

/// Whether a service publishes a port.
fn has_ports(assignments: &Assignments, service: ServiceId) -> bool {
    assignments.services.get(&service).is_some_and(|service| !service.endpoint.ports.is_empty())
}

/// Adds derived IPv6 addresses if the service publishes its first port while the task runs.
pub(super) async fn follow_ports(shared: &TaskContext, assigned: &AssignedTask) -> Infallible {
    let task = &assigned.task;
    let lacking = shared.links.borrow().get(&task.id).filter(|it| !it.has_derived_ipv6).map(|it| it.netns.clone());
    if let Some((service, space)) = task.service_id.zip(lacking)
        && let () = shared.snapshot.assignments.until(|assignments| has_ports(assignments, service)).await
        && let Ok(veth_specs) = (shared.veth_specs)(assigned, &[])
        && derive_ipv6(assigned, &veth_specs, &space).await
    {
        shared.links.send_if_modified(|links| links.get_mut(&task.id).map(|it| it.has_derived_ipv6 = true).is_some());
    }
    std::future::pending().await
}
