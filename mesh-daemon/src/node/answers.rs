//! This node's answers to the questions of managers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use super::context::NodeContext;
use super::streams::{flows, inspection, usage};
use crate::agent;
use crate::api::{self, Api, types};
use crate::cluster::rpc::{Code, RpcError};
use crate::datapath::gate::HostFirewall;
use crate::diagnosis::doctor::nodes::Report;
use crate::model::floating::AddressProbe;
use crate::model::https::status::{ProxyQuestion, ProxyReport};
use crate::model::https::{HTTP_PORT, HTTPS_PORT};
use crate::model::id::TaskId;
use crate::model::inspection::Inspections;
use crate::model::kept_log::{KeptLog, LogScope};
use crate::model::standby::{StandbyCopy, StandbySet};
use crate::model::volume::FoundCopy;
use crate::report::chain;
use crate::requests::{Answer, Answers, EngineCall, Refusal, has_prefix};
use crate::runtime::volume_marks;

impl NodeContext {
    fn api(&self) -> Result<Arc<Api>, RpcError> {
        self.api.get().and_then(Weak::upgrade).ok_or_else(|| RpcError::new(Code::Unavailable, "it is shutting down"))
    }
}

impl Answers for NodeContext {
    fn report(&self) -> Answer<'_, Report> {
        Box::pin(async {
            let doctor = self.doctor.borrow().clone();
            Ok(doctor.ok_or_else(|| RpcError::new(Code::Unavailable, "it is in no swarm"))?.report(true).await)
        })
    }

    fn traffic(&self) -> Answer<'_, BTreeMap<String, types::ServiceCounts>> {
        Box::pin(usage::counted(self.datapath.pins.clone()))
    }

    fn loads(&self) -> Answer<'_, BTreeMap<String, types::Load>> {
        Box::pin(async { self.api()?.loads().await.map_err(failed) })
    }

    fn probe_address(&self, address: IpAddr) -> Answer<'_, AddressProbe> {
        let failed = move |error| RpcError::new(Code::Internal, format!("look for {address}: {error}"));
        Box::pin(async move { agent::survey(address, &self.floating).await.map_err(failed) })
    }

    fn flows(&self, seconds: Option<u64>) -> Answer<'_, types::Flows> {
        Box::pin(async move { flows::counted(&self.snapshot, self.clock.now(), seconds) })
    }

    fn inspect_tasks(&self) -> Answer<'_, Inspections> {
        Box::pin(inspection::inspect(self.runtime.as_ref(), None))
    }

    fn inspect_only(&self, tasks: Vec<TaskId>) -> Answer<'_, Inspections> {
        Box::pin(inspection::inspect(self.runtime.as_ref(), Some(tasks)))
    }

    fn volumes(&self) -> Answer<'_, Vec<types::Volume>> {
        Box::pin(async { self.api()?.volumes().await.map_err(failed) })
    }

    fn copies(&self, prefixes: Vec<String>) -> Answer<'_, Vec<FoundCopy>> {
        Box::pin(async move {
            let copies = volume_marks::copies(&self.runtime, |name| has_prefix(name, &prefixes)).await;
            copies.map_err(|error| RpcError::new(Code::Internal, chain(&error)))
        })
    }

    fn proxy_report(&self, question: ProxyQuestion) -> Answer<'_, ProxyReport> {
        Box::pin(async move {
            let mut report = self.snapshot.proxy_report(&question);
            if question.reads_firewall && self.datapath.attach.host_firewall != HostFirewall::Ignore {
                let shut = tokio::task::spawn_blocking(|| api::shut_ports(&[HTTP_PORT, HTTPS_PORT])).await;
                report.closed_ports = shut.map_err(|error| RpcError::new(Code::Internal, chain(&error)))?;
            }
            Ok(report)
        })
    }

    fn snippet_error(&self, snippet: String) -> Answer<'_, Option<String>> {
        Box::pin(async move {
            let checked = self.snapshot.snippet_error(&self.runtime, &snippet).await;
            checked.map_err(|error| RpcError::new(Code::Unavailable, chain(&error)))
        })
    }

    fn kept_logs(&self, scope: LogScope) -> Answer<'_, Vec<KeptLog>> {
        Box::pin(async move { Ok(self.runtime.kept_logs(&scope)) })
    }

    fn connections(&self, tasks: Vec<TaskId>) -> Answer<'_, BTreeMap<TaskId, BTreeSet<u64>>> {
        Box::pin(inspection::connections(self.runtime.as_ref(), tasks))
    }

    fn promote_standby(&self, set: StandbySet) -> Answer<'_, Option<StandbyCopy>> {
        Box::pin(async {
            self.runtime.promote_standby(set).await.map_err(|error| RpcError::new(Code::Internal, chain(&error)))
        })
    }

    fn discard_standby(&self, name: String) -> Answer<'_, ()> {
        Box::pin(async move {
            match self.runtime.remove_volume(&name).await {
                Ok(_) | Err(crate::runtime::RuntimeError::NoVolume { .. }) => Ok(()),
                Err(error) => Err(RpcError::new(Code::Internal, chain(&error))),
            }
        })
    }

    fn import_step(&self, step: types::HostStep) -> Answer<'_, Result<types::HostAnswer, Refusal>> {
        Box::pin(async { Ok(self.api()?.import_step(step).await.map_err(Refusal::from)) })
    }

    fn call_engine(&self, call: EngineCall) -> Answer<'_, Result<serde_json::Value, Refusal>> {
        Box::pin(async { Ok(self.api()?.call_engine(call).await.map_err(Refusal::from)) })
    }
}

fn failed(error: api::Error) -> RpcError {
    RpcError::new(Code::Internal, error.to_string())
}
