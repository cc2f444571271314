//! Runs a container's health check ahead of the engine's schedule. Only newer engines have a start interval, and it begins before the
//! program listens.

use std::time::Duration;

use futures_util::StreamExt as _;
use mesh_model::container::Healthcheck;

use super::{DockerRuntime, of};
use crate::health::{Check, early_pause};
use crate::{ContainerId, Exec, RuntimeError};

impl DockerRuntime {
    pub(super) async fn probe_early(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        let inspected = self.docker.inspect_container(&id.0, None).await.map_err(|error| of(id, "inspect", error))?;
        let merged = inspected.config.and_then(|config| config.healthcheck).unwrap_or_default();
        let timeout = merged.timeout.map(|nanos| Duration::from_nanos(nanos.unsigned_abs()));
        let check = Check::of(
            Some(&Healthcheck { test: merged.test.unwrap_or_default(), timeout, ..Healthcheck::default() }),
            None,
        );
        let refusal = |why| RuntimeError::State { id: id.clone(), why };
        let check = check.ok_or_else(|| refusal("has no health check"))?;
        for probes in 0.. {
            let probe = async {
                let session = self.session(id, Exec { command: check.command.clone(), ..Exec::default() }).await?;
                tokio::join!(session.output.count(), session.exit).1
            };
            // The engine cannot kill it, so no further one is started.
            if tokio::time::timeout(check.timeout, probe)
                .await
                .map_err(|_| refusal("has a health check that hangs"))??
                == 0
            {
                break;
            }
            tokio::time::sleep(early_pause(probes)).await;
        }
        Ok(())
    }
}
