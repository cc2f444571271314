//! `/containers/ID/logs`: the logs of a container.

use std::io;

use axum::body::Bytes;
use axum::extract::{Extension, Path, State as AxumState};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::StreamExt as _;
use mesh_requests::logs::Output;
use mesh_runtime::{LogLine, LogQuery, Stream};

use super::{Api, find};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::stdcopy as framing;
use crate::http::version::Version;
use crate::{LogOptions, logs as swarm_logs, runtime_error};

pub(crate) async fn logs(
    AxumState(api): Api,
    Path(name): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Response, Error> {
    let LogOptions { stdout, stderr, follow, since, until, tail } = swarm_logs::options(&params, api.node.now())?;
    let one = find(&api, &name).await?;
    let task = one.task.and_then(|task| api.agent.local_task(task));
    if task.is_some_and(|task| task.spec.log_driver.as_ref().is_some_and(|driver| driver.name == "none")) {
        let message = "configured logging driver does not support reading".to_owned();
        return Err(Error::Refused { status: StatusCode::NOT_IMPLEMENTED, message });
    }
    let query = LogQuery { follow, tail, since, until, stdout, stderr };
    let lines = api.runtime().logs(&one.id, query).await.map_err(|error| runtime_error(&error))?;
    let timestamps = params.flag("timestamps");
    let lines = lines.map(move |line| match line {
        Ok(line) => Ok(format_line(line, timestamps)),
        Err(error) => Err(io::Error::other(error)),
    });
    Ok(framing::answer(lines, version, one.tty))
}

fn format_line(line: LogLine, timestamps: bool) -> (Output, Bytes) {
    let bytes = if timestamps {
        [swarm_logs::nine_digits(line.at).as_bytes(), b" ", &line.text].concat().into()
    } else {
        line.text
    };
    (output_of(line.stream), bytes)
}

pub(super) fn output_of(stream: Stream) -> Output {
    match stream {
        Stream::Stdout => Output::Stdout,
        Stream::Stderr => Output::Stderr,
    }
}
