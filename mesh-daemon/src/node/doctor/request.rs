//! Asks another node for its report.

use futures_util::StreamExt as _;

use super::{NODE_TIMEOUT, Report};
use crate::cluster::rpc::RpcError;
use crate::model::id::NodeId;
use crate::node::streams::relay::{NodeStreams, StreamRequest};

/// Size limit of a report.
const MAX_REPORT: usize = 1 << 20;

/// Why a node has sent no report.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReportError {
    #[error("{}", .0.text)]
    Stream(RpcError),
    #[error("its report is longer than {MAX_REPORT} bytes")]
    TooLong,
    #[error("no report within {NODE_TIMEOUT:?}")]
    Timeout,
    #[error("the connection closed before its report arrived: try again")]
    Closed,
    #[error("failed to decode its report")]
    Decode(#[source] serde_json::Error),
}

pub(super) async fn request_report(node: NodeId, node_streams: &NodeStreams) -> Result<Report, ReportError> {
    let asked = async {
        let mut chunks = node_streams.answer(node, &StreamRequest::Doctor).await.map_err(ReportError::Stream)?;
        let mut body = Vec::new();
        while let Some(chunk) = chunks.next().await {
            body.extend_from_slice(&chunk.map_err(ReportError::Stream)?);
            if body.len() > MAX_REPORT {
                return Err(ReportError::TooLong);
            }
        }
        Ok(body)
    };
    let body = tokio::time::timeout(NODE_TIMEOUT, asked).await.map_err(|_| ReportError::Timeout)??;
    if body.is_empty() {
        return Err(ReportError::Closed);
    }
    serde_json::from_slice(&body).map_err(ReportError::Decode)
}
