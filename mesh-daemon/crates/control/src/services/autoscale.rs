//! Admits the labels of autoscaling, and keeps an autoscaled service's count through updates.

use jiff::Timestamp;
use mesh_model::autoscale::{Metric, PREFIX, Policy, REPLICAS_LABEL, Step};
use mesh_model::home::MAX_HOMES;
use mesh_model::network::HOST_ID;
use mesh_model::service::{EndpointMode, PublishMode, Service, ServiceMode, ServiceSpec};

use crate::{Error, types};

/// Checks the spec that replaces `current`. Labels that an earlier version has ignored are no obstacle while they stay.
pub(super) fn check(spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    let own = |spec: &ServiceSpec| {
        Vec::from_iter(spec.annotations.labels.clone().into_iter().filter(|(key, _)| key.starts_with(PREFIX)))
    };
    let is_unchanged = current.is_some_and(|current| own(&current.spec) == own(spec));
    if is_unchanged && spec.autoscale().is_none() {
        return Ok(());
    }
    let Some(policy) = Policy::parse(&spec.annotations.labels).map_err(Error::invalid)? else { return Ok(()) };
    let is_on_host = spec.networks().iter().any(|network| network.network_id == HOST_ID);
    let faults = [
        (spec.autoscale().is_none(), "is for replicated services, not for global ones or jobs"),
        (
            policy.sleeps() && spec.endpoint.mode == EndpointMode::Dnsrr,
            "cannot begin at 0 with dnsrr: only a VIP wakes a service",
        ),
        (policy.needs(Metric::Connections) && is_on_host, "cannot sleep or count connections in the host network"),
        (spec.waits() && policy.max > MAX_HOMES, "ends above the replicas that mesh.volumes=wait allows"),
        (
            policy.sleeps() && spec.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Host),
            "cannot begin at 0 with a port in host mode, which wakes no service",
        ),
    ];
    if let Some((_, fault)) = faults.into_iter().find(|(applies, _)| *applies) {
        return Err(Error::invalid(format!("label {REPLICAS_LABEL} {fault}")));
    }
    Ok(())
}

/// Replaces the count that a client has sent for an autoscaled service by the stored one, so that it is no change.
/// A service that gets its policy starts from the count that it has, and awake.
pub(super) fn keep_count(sent: &mut types::ServiceSpec, current: Option<&Service>) {
    let Some(mode) = sent.mode.replicated.as_mut().filter(|_| Policy::of(&sent.labels).is_some()) else { return };
    if let Some(ServiceMode::Replicated { replicas }) = current.map(|current| current.spec.mode) {
        mode.replicas = Some(replicas);
    }
    mode.replicas = mode.replicas.max(Some(1));
}

/// Carries the count over to a new spec, as far as its range allows.
pub(super) fn carry_count(before: &Service, service: &mut Service, now: Timestamp) {
    let (Some(policy), Some(count)) = (service.spec.autoscale(), before.replicas()) else {
        service.last_step = None;
        return;
    };
    let was_autoscaled = before.spec.autoscale().is_some();
    let replicas = count.max(u64::from(!was_autoscaled)).clamp(policy.min, policy.max);
    if replicas != count || !was_autoscaled {
        let reason = format!("its range has become {}-{}", policy.min, policy.max);
        service.last_step = Some(Step { replicas, at: now, reason, ..Step::default() });
    } else if service.replicas() != Some(count) {
        service.last_step =
            Some(Step { replicas, at: now, reason: "its count was kept".to_owned(), ..Step::default() });
    }
}

/// What a client should know after it has asked for `sent` replicas.
pub(super) fn notice(before: &Service, service: &Service, sent: Option<u64>) -> Option<String> {
    let name = &service.spec.annotations.name;
    let replicas = service.replicas()?;
    let notice = match service.spec.autoscale() {
        None if before.is_asleep() && replicas == 0 => {
            "was asleep, and stays at 0 replicas until you scale it".to_owned()
        }
        None => return None,
        Some(_) if replicas == 0 && before.spec.task != service.spec.task => {
            "is asleep: its new spec is first tried when a client wakes it".to_owned()
        }
        Some(Policy { min, max, .. }) => {
            let sent = sent.filter(|sent| ![Some(replicas), before.replicas()].contains(&Some(*sent)))?;
            format!(
                "is autoscaled, and keeps {replicas} replicas instead of {sent}: change or remove {REPLICAS_LABEL}={min}-{max}"
            )
        }
    };
    Some(format!("WARNING: service {name} {notice}"))
}

/// Labels without effect.
pub(super) fn warning(spec: &ServiceSpec) -> Option<String> {
    let name = &spec.annotations.name;
    let labels = &spec.annotations.labels;
    let find = |labels: &mesh_model::meta::Labels| labels.keys().find(|label| label.starts_with(PREFIX)).cloned();
    let why = match (spec.autoscale(), find(labels), find(&spec.task.container.labels)) {
        (Some(policy), ..)
            if policy.sleeps() && spec.networks().is_empty() && spec.endpoint.ports.is_empty() && !spec.has_sites() =>
        {
            "nothing can wake it: it has neither a network nor a published port".to_owned()
        }
        (Some(policy), ..) if policy.targets.is_empty() && policy.max > policy.min.max(1) => {
            format!("it wakes with one replica, and gets no more without {PREFIX}cpu, .memory or .connections")
        }
        (Some(policy), ..) if let Some(metric) = out_of_reach(&policy, spec) => {
            format!("its count cannot rise by {PREFIX}{}: that target is not below a task's limit", metric.name())
        }
        (Some(_), ..) | (None, None, None) => return None,
        (None, Some(label), _) => format!("label {label} has no effect without a valid {REPLICAS_LABEL}"),
        (None, None, Some(label)) => {
            format!("{label} has no effect as a container label: use --label, or deploy.labels in Compose")
        }
    };
    Some(format!("WARNING: service {name}: {why}"))
}

/// A target that no task can exceed.
fn out_of_reach(policy: &Policy, spec: &ServiceSpec) -> Option<Metric> {
    let limits = &spec.task.resources.limits;
    let limits = [(Metric::Cpu, limits.nano_cpus / 1_000_000), (Metric::Memory, limits.memory_bytes)];
    let is_capped = |metric, limit| {
        limit > 0 && policy.targets.get(&metric).is_some_and(|target| i128::from(*target) >= i128::from(limit))
    };
    limits.into_iter().find(|(metric, limit)| is_capped(*metric, *limit)).map(|(metric, _)| metric)
}
