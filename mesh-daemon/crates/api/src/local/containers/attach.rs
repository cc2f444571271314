//! `/containers/ID/attach`: streams a container's output (with `logs`, past output too) and forwards the client's input if
//! stdin is open. `docker run` attaches before it starts the container.

use std::io;

use axum::extract::{Extension, Path, Request, State as AxumState};
use axum::http::{StatusCode, header};
use axum::response::Response;
use futures_util::{StreamExt as _, future, stream};
use hyper_util::rt::TokioIo;
use mesh_base::report::chain;
use mesh_runtime::{LogQuery, Stream};
use tracing::debug;

use super::detach::Keys;
use super::exec::size;
use super::hijacked::copy_streams;
use super::logs::output_of;
use super::{Api, find, find_running, hijack};
use crate::http::error::Error;
use crate::http::query::Params;
use crate::http::stdcopy as framing;
use crate::http::version::Version;
use crate::runtime_error;

pub(crate) async fn attach(
    AxumState(api): Api,
    Path(name): Path<String>,
    Extension(version): Extension<Version>,
    params: Params,
    mut request: Request,
) -> Result<Response, Error> {
    let [stdin, stdout, stderr, past, live] =
        ["stdin", "stdout", "stderr", "logs", "stream"].map(|name| params.flag(name));
    if !(stdin || stdout || stderr) || !(past || live) {
        return Err(Error::bad("attach requires one of stdin, stdout or stderr, and one of stream or logs"));
    }
    let one = find(&api, &name).await?;
    let keys = Keys::parse(params.get("detachKeys"))?;
    let permit = request.headers().contains_key(header::UPGRADE).then(|| api.attach()).transpose()?;
    let (input, written) = if live && (stdin || !past) {
        let runtime = api.runtime();
        // `docker start -a` attaches first.
        let may_start = !past && super::runs::task_of(&one).is_some();
        let attached = if may_start { runtime.attach_ahead(&one.id) } else { runtime.attach(&one.id) };
        let attached = attached.await.map_err(|error| runtime_error(&error))?;
        (stdin.then_some(attached.input), attached.output)
    } else {
        (None, stream::empty().boxed())
    };
    let logged = if past {
        let query = LogQuery { follow: live, stdout, stderr, ..LogQuery::default() };
        api.runtime().logs(&one.id, query).await.map_err(|error| runtime_error(&error))?
    } else {
        stream::empty().boxed()
    };
    let logged = logged.map(|line| line.map(|line| (output_of(line.stream), line.text)).map_err(io::Error::other));
    let wanted = move |stream| match stream {
        // The followed log also carries the live output, without gaps or duplicates.
        _ if past => false,
        Stream::Stdout => stdout,
        Stream::Stderr => stderr,
    };
    let written = written.filter_map(move |chunk| {
        let chunk = chunk.map(|chunk| wanted(chunk.stream).then(|| (output_of(chunk.stream), chunk.bytes)));
        future::ready(chunk.transpose())
    });
    let chunks = stream::select(logged, written);
    let Some(permit) = permit else { return Ok(framing::answer(chunks, version, one.tty)) };
    let mut output = framing::marked(framing::framed(chunks, one.tty), &params, one.tty);
    let upgrade = hyper::upgrade::on(&mut request);
    api.tasks.spawn(async move {
        match upgrade.await {
            Ok(client) => {
                copy_streams(TokioIo::new(client), input, &mut output, (one.tty && stdin).then_some(keys)).await
            }
            Err(error) => debug!(error = chain(&error), "attach: failed to upgrade the connection"),
        }
        drop(permit);
    });
    Ok(hijack())
}

pub(crate) async fn resize(AxumState(api): Api, Path(name): Path<String>, params: Params) -> Result<StatusCode, Error> {
    let size = size(&params)?;
    let container = find_running(&api, &name).await?;
    api.runtime().resize(&container.id, size).await.map_err(|error| runtime_error(&error))?;
    Ok(StatusCode::OK)
}
