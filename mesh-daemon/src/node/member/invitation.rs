//! The node's side of `relay`: serves the streams that managers request.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::StreamExt as _;

use crate::agent::volume_moves;
use crate::cluster::rpc::{Code, ManagerClient, RpcError};
use crate::node::context::NodeContext;
use crate::node::doctor;
use crate::node::streams::relay::{OPEN_TIMEOUT, StreamRequest, channel, connection};
use crate::node::streams::{flows, inspection, logs, query, survey, usage};

/// Accepts an invitation and serves its request.
pub(crate) async fn accept(context: Arc<NodeContext>, number: u64, request: Bytes, link: ManagerClient) {
    let answered = match serde_json::from_slice(&request) {
        Ok(StreamRequest::Logs(wanted)) => {
            let up = logs::written(context.runtime.as_ref(), wanted).await;
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
        Ok(StreamRequest::Doctor) => {
            let doctor = context.doctor.borrow().clone();
            let up = doctor.map_or_else(|| futures_util::stream::empty().boxed(), doctor::reported);
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
        Ok(StreamRequest::Usage) => link
            .relay(number, usage::counted(context.datapath.pins.clone()), OPEN_TIMEOUT)
            .await
            .map(|down| (down, None)),
        Ok(StreamRequest::Survey(address)) => {
            let up = survey::surveyed(address, context.floating.clone());
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
        Ok(StreamRequest::Flows(seconds)) => {
            let up = query::answer(std::future::ready(flows::counted(&context.snapshot, context.clock.now(), seconds)));
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
        Ok(StreamRequest::Inspection) => {
            let runtime = Arc::clone(&context.runtime);
            let up = query::answer(async move { inspection::inspect(runtime.as_ref()).await });
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
        Ok(StreamRequest::Containers) => {
            let (outgoing, up) = channel();
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, Some(outgoing)))
        }
        Ok(StreamRequest::VolumeMove(request)) => {
            let (outgoing, up) = channel();
            let link = link.dedicated().unwrap_or(link);
            match link.relay(number, up, OPEN_TIMEOUT).await {
                Ok(down) => {
                    return volume_moves::serve(Arc::clone(&context.runtime), link, request, down, outgoing).await;
                }
                Err(error) => Err(error),
            }
        }
        Err(error) => {
            let text = format!("failed to decode the request: {error}");
            let up = futures_util::stream::iter([Err(RpcError::new(Code::InvalidArgument, text))]).boxed();
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
    };
    match answered {
        // Runs until the manager closes the stream.
        Ok((mut down, None)) => while down.next().await.is_some() {},
        Ok((down, Some(outgoing))) => {
            if let Some(api) = context.api.get().and_then(Weak::upgrade) {
                api.serve_manager(connection(down, outgoing)).await;
            }
        }
        Err(error) => tracing::debug!(error = &error as &dyn std::error::Error, "a stream to a manager ended"),
    }
}
