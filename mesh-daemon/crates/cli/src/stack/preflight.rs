//! Finds the specs of a stack that the daemon would refuse, before anything is changed.

use std::collections::BTreeMap;

use anyhow::Result;
use hyper::StatusCode;
use serde::Serialize;

use super::super::batch;
use super::super::client::{ApiError, Client, is_not_found};
use super::compose::{ComposeError, Diagnostics};
use super::desired::DesiredStack;
use super::objects::Declared;
use super::references::References;
use crate::types::{Service, ServiceMode, StackPlan, Updated};

/// Reports every invalid spec. `existing` has the deployed services by name.
pub(super) fn check(
    client: &Client,
    desired: &DesiredStack,
    references: &References,
    existing: &BTreeMap<String, Service>,
    diagnostics: &Diagnostics,
) -> Result<()> {
    let mut errors =
        batch::in_parallel(&desired.services, Ok, |(key, service)| dry_run(client, "service", key, service))?;
    let is_submitted = |name: &str| !references.has_network(name) || references.rules.contains_key(name);
    for (name, network) in desired.networks.own.iter().filter(|(name, _)| is_submitted(name)) {
        errors.push(dry_run(client, "network", name, network)?);
    }
    for (kind, payload) in &desired.payloads {
        errors.push(dry_run(client, &kind.to_string(), &payload.spec.name, payload)?);
    }
    errors.into_iter().flatten().for_each(|error| diagnostics.push(error));
    for (key, Declared { at, spec }) in &desired.services {
        let Some(before) = existing.get(&spec.name) else { continue };
        let (from, to) = (mode_name(&before.spec.mode), mode_name(&spec.mode));
        if from != to {
            let mut advice = format!("remove it first with `meshctl service rm {}`", spec.name);
            if from.ends_with("-job") != to.ends_with("-job") {
                advice += " (a service is also a job while another depends on its completion)";
            }
            diagnostics
                .error(at, format!("service {key}: service mode change is not allowed ({from} to {to}): {advice}"));
        }
    }
    Ok(())
}

/// What the daemon would warn of. Fails if it would refuse a new service for the place of its data.
pub(super) fn warnings(client: &Client, plan: &StackPlan) -> Result<Vec<String>> {
    match client.post::<Updated>("/mesh/validate/stack", plan) {
        Err(error) if is_not_found(&error) => {
            Ok(vec![format!("WARNING: the daemon has not checked the plan: {error}")])
        }
        answer => Ok(answer?.warnings.unwrap_or_default()),
    }
}

fn dry_run(client: &Client, kind: &str, name: &str, object: &Declared<impl Serialize>) -> Result<Option<ComposeError>> {
    let Err(error) = client.post_empty(&format!("/mesh/validate/{kind}"), &object.spec) else { return Ok(None) };
    let ApiError { status, message } = error.downcast::<ApiError>()?;
    // dockerd validates a spec only when it is submitted.
    if status == StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let reason = message.split_once(" desc = ").map_or(message.as_str(), |(_, reason)| reason);
    let advice = if reason.starts_with("only updates to Labels") { ": new content needs a new name" } else { "" };
    Ok(Some(ComposeError::at(&object.at, format!("{kind} {name}: {reason}{advice}"))))
}

fn mode_name(mode: &ServiceMode) -> &'static str {
    match (&mode.global, &mode.replicated_job, &mode.global_job) {
        (Some(_), _, _) => "global",
        (_, Some(_), _) => "replicated-job",
        (_, _, Some(_)) => "global-job",
        (None, None, None) => "replicated",
    }
}
