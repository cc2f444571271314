//! Converts services to their API type.

use mesh_model::service::{
    Endpoint, EndpointMode, EndpointSpec, JobStatus, Port, PublishMode, Service, ServiceMode, ServiceSpec, UpdateState,
    UpdateStatus,
};
use mesh_model::task::TaskSpec;

use super::{decode_original, time, version};
use crate::types;

/// Converts a service, without its task counts.
pub fn service(service: &Service) -> types::Service {
    let mut spec = service_spec(&service.spec);
    let autoscale = service.spec.autoscale().map(|policy| {
        // Clients wait for as many tasks as the spec has.
        spec.mode = mode(service.mode());
        let step = service.last_step.as_ref();
        let (changed_at, reason) = step.map(|step| (time(step.at), step.reason.clone())).unwrap_or_default();
        types::Autoscale { min: policy.min, max: policy.max, changed_at, reason, ..types::Autoscale::default() }
    });
    types::Service {
        id: service.id.to_string(),
        version: version(service.meta.version),
        created_at: time(service.meta.created_at),
        updated_at: time(service.meta.updated_at),
        spec,
        autoscale,
        schedule: schedule(service),
        last_move: service.last_move.map(|last| types::LastMove {
            task_id: last.task.to_string(),
            from_node_id: last.from.map(|node| node.to_string()).unwrap_or_default(),
            at: time(last.begun),
            ..types::LastMove::default()
        }),
        previous_spec: service.previous_spec.as_deref().map(service_spec),
        endpoint: service.endpoint.as_ref().map(endpoint).unwrap_or_default(),
        update_status: service.update_status.as_ref().map(update_status),
        job_status: service.job_status.as_ref().map(|status| job_status(service, status)),
        ..types::Service::default()
    }
}

fn schedule(service: &Service) -> Option<types::Schedule> {
    let (schedule, status) = service.schedule()?;
    let text = |at: Option<jiff::Timestamp>| at.map(time).unwrap_or_default();
    Some(types::Schedule {
        next_run: text(schedule.after(status.since)),
        running_since: text(status.running_since),
        skipped_at: text(status.skipped_at),
        last_result: status.last_end.map(|(result, _)| types::word(result)).unwrap_or_default(),
        last_end: text(status.last_end.map(|(_, at)| at)),
        last_success: text(status.last_success),
        ..types::Schedule::default()
    })
}

/// Returns the client's original spec. If there is none, fills in only the name, image, mode and ports.
pub(crate) fn service_spec(spec: &ServiceSpec) -> types::ServiceSpec {
    let sent: Option<types::ServiceSpec> = decode_original(spec.docker.as_ref());
    let mut converted = sent.unwrap_or_else(|| types::ServiceSpec {
        name: spec.annotations.name.clone(),
        labels: spec.annotations.labels.clone(),
        mode: mode(spec.mode),
        endpoint_spec: Some(endpoint_spec(&spec.endpoint)),
        ..types::ServiceSpec::default()
    });
    // Long port lists are omitted from the stored original.
    if let Some(endpoint) = converted.endpoint_spec.as_mut().filter(|endpoint| endpoint.ports.is_empty()) {
        endpoint.ports = ports(&spec.endpoint.ports);
    }
    converted.task_template = task_spec(&spec.task);
    // dockerd sets this on the service, but not on a task's copy of the spec.
    if converted.task_template.runtime.is_empty() {
        converted.task_template.runtime = "container".to_owned();
    }
    converted
}

fn mode(mode: ServiceMode) -> types::ServiceMode {
    let global = || Some(types::GlobalMode::default());
    match mode {
        ServiceMode::Replicated { replicas } => types::ServiceMode {
            replicated: Some(types::Replicated { replicas: Some(replicas), ..types::Replicated::default() }),
            ..types::ServiceMode::default()
        },
        ServiceMode::Global => types::ServiceMode { global: global(), ..types::ServiceMode::default() },
        ServiceMode::ReplicatedJob { max_concurrent, total_completions } => types::ServiceMode {
            replicated_job: Some(types::ReplicatedJob {
                max_concurrent: Some(max_concurrent),
                total_completions: Some(total_completions),
                ..types::ReplicatedJob::default()
            }),
            ..types::ServiceMode::default()
        },
        ServiceMode::GlobalJob => types::ServiceMode { global_job: global(), ..types::ServiceMode::default() },
    }
}

fn endpoint(endpoint: &Endpoint) -> types::Endpoint {
    let empty = endpoint.ports.is_empty() && endpoint.vips.is_empty();
    types::Endpoint {
        spec: if empty { types::EndpointSpec::default() } else { endpoint_spec(&endpoint.spec) },
        ports: ports(&endpoint.ports),
        virtual_ips: endpoint
            .vips
            .iter()
            .map(|vip| types::VirtualIp {
                network_id: vip.network_id.to_string(),
                addr: vip.address.to_string(),
                ..types::VirtualIp::default()
            })
            .collect(),
        ..types::Endpoint::default()
    }
}

fn endpoint_spec(spec: &EndpointSpec) -> types::EndpointSpec {
    let mode = match spec.mode {
        EndpointMode::Vip => "vip",
        EndpointMode::Dnsrr => "dnsrr",
    };
    types::EndpointSpec { mode: mode.to_owned(), ports: ports(&spec.ports), ..types::EndpointSpec::default() }
}

/// Converts requested or allocated ports.
pub(crate) fn ports(ports: &[Port]) -> Vec<types::PortConfig> {
    let port = |port: &Port| {
        let publish_mode = match port.publish_mode {
            PublishMode::Ingress => "ingress",
            PublishMode::Host => "host",
        };
        types::PortConfig {
            name: port.name.clone(),
            protocol: port.protocol.as_str().to_owned(),
            target_port: port.target_port.into(),
            published_port: port.published_port.into(),
            publish_mode: publish_mode.to_owned(),
            ..types::PortConfig::default()
        }
    };
    ports.iter().map(port).collect()
}

fn update_status(status: &UpdateStatus) -> types::UpdateStatus {
    types::UpdateStatus {
        state: update_state(status.state).to_owned(),
        started_at: status.started_at.map(time),
        completed_at: status.completed_at.map(time),
        message: status.message.clone(),
        ..types::UpdateStatus::default()
    }
}

/// The docker CLI reads the job iteration right after creating the service, before the leader has started the job. So the
/// iteration of a job without a schedule is the spec version.
fn job_status(service: &Service, status: &JobStatus) -> types::JobStatus {
    types::JobStatus {
        job_iteration: types::JobIteration { index: service.iteration().0, ..types::JobIteration::default() },
        last_execution: status.last_execution.map(time),
        ..types::JobStatus::default()
    }
}

/// Returns the client's original task template.
pub(super) fn task_spec(spec: &TaskSpec) -> types::TaskSpec {
    decode_original(spec.docker.as_ref()).unwrap_or_else(|| types::TaskSpec {
        container_spec: Some(types::ContainerSpec {
            image: spec.container.image.clone(),
            args: spec.container.args.clone(),
            tty: spec.container.tty,
            ..types::ContainerSpec::default()
        }),
        force_update: spec.force_update,
        ..types::TaskSpec::default()
    })
}

/// Docker's name of an update state.
pub fn update_state(state: UpdateState) -> &'static str {
    match state {
        UpdateState::Updating => "updating",
        UpdateState::Paused => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RollbackStarted => "rollback_started",
        UpdateState::RollbackPaused => "rollback_paused",
        UpdateState::RollbackCompleted => "rollback_completed",
    }
}
