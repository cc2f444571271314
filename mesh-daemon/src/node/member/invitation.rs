//! The node's side of `relay`: serves the streams that managers request.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use crate::agent::volume_moves;
use crate::cluster::rpc::{Code, ManagerClient, RpcError, Stream};
use crate::node::context::NodeContext;
use crate::node::streams::logs;
use crate::node::streams::relay::OPEN_TIMEOUT;
use crate::requests::{Channel, Question, connection, queue};

/// Accepts an invitation and serves its request.
pub(crate) async fn accept(context: Arc<NodeContext>, number: u64, request: Bytes, link: ManagerClient) {
    if let Err(error) = serve(context, number, &request, link).await {
        tracing::debug!(error = &error as &dyn std::error::Error, "a stream to a manager ended");
    }
}

async fn serve(context: Arc<NodeContext>, number: u64, request: &[u8], link: ManagerClient) -> Result<(), RpcError> {
    if let Ok(question) = serde_json::from_slice::<Question>(request) {
        return send(&link, number, question.answer(context)).await;
    }
    match serde_json::from_slice(request) {
        Ok(Channel::Logs(wanted)) => send(&link, number, logs::written(context.runtime.as_ref(), wanted).await).await?,
        Ok(Channel::Containers) => {
            let (outgoing, up) = queue();
            let down = link.relay(number, up, OPEN_TIMEOUT).await?;
            if let Some(api) = context.api.get().and_then(Weak::upgrade) {
                api.serve_manager(connection(down, outgoing)).await;
            }
        }
        Ok(Channel::VolumeMove(request)) => {
            let (outgoing, up) = queue();
            let link = link.dedicated().unwrap_or(link);
            let down = link.relay(number, up, OPEN_TIMEOUT).await?;
            volume_moves::serve(Arc::clone(&context.runtime), link, request, down, outgoing).await;
        }
        Ok(Channel::Standby(request)) => {
            let (outgoing, up) = queue();
            let link = link.dedicated().unwrap_or(link);
            let down = link.relay(number, up, OPEN_TIMEOUT).await?;
            volume_moves::serve_standby(&context.runtime, request, down, outgoing).await;
        }
        Err(error) => {
            let refusal = RpcError::new(Code::InvalidArgument, format!("failed to decode the request: {error}"));
            send(&link, number, stream::iter([Err(refusal)]).boxed()).await?;
        }
    }
    Ok(())
}

/// Runs until the manager closes the stream.
async fn send(link: &ManagerClient, number: u64, up: Stream<Bytes>) -> Result<(), RpcError> {
    let mut down = link.relay(number, up, OPEN_TIMEOUT).await?;
    while down.next().await.is_some() {}
    Ok(())
}
