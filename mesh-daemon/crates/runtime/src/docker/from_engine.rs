//! Converts Docker Engine responses to runtime types.

use std::collections::BTreeMap;

use bollard::container::LogOutput;
use bollard::models::{
    ContainerInspectResponse, ContainerStateStatusEnum, ContainerStatsResponse, DistributionInspect, HealthStatusEnum,
    ImageSummary as EngineImage,
};
use bytes::Bytes;
use jiff::Timestamp;
use mesh_images::{Described, Digest, ImageSummary};
use oci_spec::distribution::Reference;

use super::TASK;
use crate::{ContainerId, Exit, Health, Output, State, Stats, Status, Stream};
use crate::{LogLine, RuntimeError};

fn time(text: Option<&str>) -> Timestamp {
    text.and_then(|text| text.parse().ok()).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// Converts a container's inspect response.
pub(super) fn status(id: ContainerId, response: ContainerInspectResponse) -> Status {
    let config = response.config.unwrap_or_default();
    let labels = config.labels.unwrap_or_default();
    let state = response.state.unwrap_or_default();
    let health = match state.health.as_ref().and_then(|health| health.status) {
        None | Some(HealthStatusEnum::EMPTY | HealthStatusEnum::NONE) => Health::None,
        Some(HealthStatusEnum::STARTING) => Health::Starting,
        Some(HealthStatusEnum::HEALTHY) => Health::Healthy,
        // The engine calls every container unhealthy that has exited, however it has.
        Some(HealthStatusEnum::UNHEALTHY) if state.running != Some(true) => Health::Starting,
        Some(HealthStatusEnum::UNHEALTHY) => {
            let last = state.health.as_ref().and_then(|health| health.log.as_ref()?.last()?.output.clone());
            Health::Unhealthy { output: last.unwrap_or_default() }
        }
    };
    let how = match state.status {
        None | Some(ContainerStateStatusEnum::EMPTY | ContainerStateStatusEnum::CREATED) => {
            // A start that failed leaves its container created, with an error.
            match state.error.as_deref().filter(|error| !error.is_empty()) {
                None => State::Created,
                Some(error) => State::Exited(Exit {
                    code: code(state.exit_code),
                    oom_killed: false,
                    oom_kills: 0,
                    error: Some(error.to_owned()),
                    at: time(response.created.as_deref()),
                }),
            }
        }
        Some(
            ContainerStateStatusEnum::RUNNING
            | ContainerStateStatusEnum::PAUSED
            | ContainerStateStatusEnum::RESTARTING
            | ContainerStateStatusEnum::STOPPING,
        ) => State::Running {
            pid: state.pid.and_then(|pid| u32::try_from(pid).ok()).unwrap_or_default(),
            since: time(state.started_at.as_deref()),
        },
        Some(
            ContainerStateStatusEnum::REMOVING | ContainerStateStatusEnum::EXITED | ContainerStateStatusEnum::DEAD,
        ) => State::Exited(Exit {
            code: code(state.exit_code),
            oom_killed: state.oom_killed.unwrap_or_default(),
            oom_kills: 0,
            error: state.error.filter(|error| !error.is_empty()),
            at: time(state.finished_at.as_deref()),
        }),
    };
    Status {
        // The engine also finds a container by its name or an id prefix.
        id: response.id.map_or(id, ContainerId),
        task: labels.get(TASK).and_then(|task| task.parse().ok()),
        name: response.name.unwrap_or_default().trim_start_matches('/').to_owned(),
        labels: labels.into_iter().collect(),
        image: config.image.unwrap_or_default(),
        image_id: response.image.unwrap_or_default(),
        ports: config.exposed_ports.into_iter().flatten().collect(),
        tty: config.tty.unwrap_or_default(),
        command: response.path.into_iter().chain(response.args.into_iter().flatten()).collect(),
        created: time(response.created.as_deref()),
        state: how,
        health,
    }
}

fn code(code: Option<i64>) -> i32 {
    code.and_then(|code| i32::try_from(code).ok()).unwrap_or(255)
}

/// Converts a chunk of exec output.
pub(super) fn output(frame: LogOutput) -> Output {
    let (stream, bytes) = split(frame);
    Output { stream, bytes }
}

fn split(frame: LogOutput) -> (Stream, Bytes) {
    match frame {
        LogOutput::StdErr { message } => (Stream::Stderr, message),
        LogOutput::StdOut { message } | LogOutput::StdIn { message } | LogOutput::Console { message } => {
            (Stream::Stdout, message)
        }
    }
}

/// Parses a log line: a timestamp, a space, and the text.
pub(super) fn line(frame: LogOutput) -> Option<LogLine> {
    let (stream, bytes) = split(frame);
    let space = bytes.iter().position(|byte| *byte == b' ')?;
    let at = std::str::from_utf8(&bytes[..space]).ok()?.parse().ok()?;
    Some(LogLine { at, stream, text: bytes.slice(space + 1..) })
}

/// Converts the CPU, memory and process totals of a stats response. API clients get the engine's own response.
pub(super) fn stats(response: &ContainerStatsResponse) -> Stats {
    let memory = response.memory_stats.clone().unwrap_or_default();
    let cpu = response.cpu_stats.as_ref().and_then(|cpu| cpu.cpu_usage.as_ref()?.total_usage);
    Stats {
        cpu_ns: cpu.unwrap_or_default(),
        memory_bytes: memory.usage.unwrap_or_default(),
        memory_limit: memory.limit,
        memory_stat: memory.stats.into_iter().flatten().collect(),
        pids: response.pids_stats.as_ref().and_then(|pids| pids.current).unwrap_or_default(),
        ..Stats::default()
    }
}

/// Converts a distribution response.
pub(super) fn described(response: DistributionInspect) -> Result<Described, RuntimeError> {
    let descriptor = response.descriptor;
    let digest = descriptor.digest.unwrap_or_default().parse().map_err(mesh_images::ImageError::NotADigest)?;
    let platform = |of: bollard::models::OciPlatform| (of.os.unwrap_or_default(), of.architecture.unwrap_or_default());
    Ok(Described {
        digest,
        media_type: descriptor.media_type.unwrap_or_default(),
        size: descriptor.size.and_then(|size| u64::try_from(size).ok()).unwrap_or_default(),
        platforms: response.platforms.into_iter().map(platform).collect(),
    })
}

/// Fully qualifies a reference, as the other runtimes do.
fn normalize(name: String) -> String {
    name.parse::<Reference>().map_or(name, |reference| reference.whole())
}

/// Converts an image. The engine knows the manifest digest only for pulled images.
pub(super) fn image(response: EngineImage) -> Option<ImageSummary> {
    let id: Digest = response.id.parse().ok()?;
    let from_registry = response.repo_digests.iter().find_map(|name| name.split_once('@')?.1.parse::<Digest>().ok());
    Some(ImageSummary {
        names: response.repo_tags.into_iter().filter(|name| name != "<none>:<none>").map(normalize).collect(),
        created: Timestamp::from_second(response.created).ok().map(|created| created.to_string()),
        parts: BTreeMap::from([(id.clone(), u64::try_from(response.size).unwrap_or_default())]),
        ..ImageSummary::new(id.clone(), from_registry.unwrap_or(id))
    })
}
