//! What version 0.4 needs during an upgrade: it asks and answers five questions by HTTP, on the channel for Docker's endpoints.
//!
//! This module goes in the version after 0.5, with its callers: `Nodes::fetch`, and `serve_manager` of the API.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Method, Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use mesh_cluster::rpc::RpcError;
use mesh_model::id::NodeId;
use serde_json::Value;

use crate::{Answers, MAX_ANSWER_BYTES, Nodes, Question, Refusal, encode, types, unavailable};

/// The cluster format of version 0.4.
const FORMAT: u32 = 8;
const LOADS_PATH: &str = "/mesh/node/load";
const VOLUMES_PATH: &str = "/mesh/node/volumes";
const COPIES_PATH: &str = "/mesh/node/copies";
/// The API still serves what is below this path, for meshctl.
const IMPORT_PATH: &str = "/mesh/import/nodes/self";

/// The question in a request of a manager of version 0.4.
pub fn question(uri: &Uri) -> Option<Question> {
    match uri.path() {
        LOADS_PATH => Some(Question::Loads),
        VOLUMES_PATH => Some(Question::Volumes),
        COPIES_PATH => {
            // Names of volumes need no escapes.
            let prefixes = uri.query().and_then(|query| query.strip_prefix("prefixes=")).unwrap_or_default();
            Some(Question::Copies(prefixes.split(',').map(str::to_owned).collect()))
        }
        _ => None,
    }
}

/// Answers a manager of version 0.4.
pub async fn respond(question: Question, answers: &dyn Answers) -> Response<Full<Bytes>> {
    let (status, json) = match question.encoded_answer(answers).await {
        Ok(json) => (StatusCode::OK, json),
        Err(error) => {
            (StatusCode::INTERNAL_SERVER_ERROR, serde_json::json!({"message": error.text}).to_string().into())
        }
    };
    let mut response = Response::new(Full::new(json));
    *response.status_mut() = status;
    response
}

/// Asks a node of version 0.4, and returns the JSON that a later one would send. None if the node understands the question as it is.
pub(crate) async fn ask(nodes: &Nodes, node: NodeId, question: &Question) -> Option<Result<Vec<u8>, RpcError>> {
    nodes.relay.as_ref()?.format(node).filter(|format| *format <= FORMAT)?;
    let (path, posted) = match question {
        Question::Doctor | Question::Usage | Question::Survey(_) | Question::Flows(_) | Question::Inspection => {
            return None;
        }
        // Such a node refuses these.
        Question::Proxy(_)
        | Question::Snippet(_)
        | Question::KeptLogs(_)
        | Question::Connections(_)
        | Question::Promotion(_)
        | Question::Discard(_) => return None,
        Question::InspectionOf(_) => return Some(nodes.fetch(node, Question::Inspection).await),
        Question::Loads => (LOADS_PATH.to_owned(), None),
        Question::Volumes => (VOLUMES_PATH.to_owned(), None),
        Question::Copies(prefixes) => (format!("{COPIES_PATH}?prefixes={}", prefixes.join(",")), None),
        Question::ImportStep(step) => (format!("{IMPORT_PATH}/step"), Some(serde_json::json!(step).to_string())),
        Question::Engine(call) => (format!("{IMPORT_PATH}/docker{}", call.path), call.posted.clone()),
    };
    let has_typed_refusal = matches!(question, Question::ImportStep(_) | Question::Engine(_));
    let json = call(nodes, node, &path, posted).await.and_then(|outcome| match outcome {
        _ if has_typed_refusal => encode(&outcome),
        Ok(answer) => encode(&answer),
        Err(refusal) => Err(unavailable(refusal.message)),
    });
    Some(json.map(Vec::from))
}

async fn call(
    nodes: &Nodes,
    node: NodeId,
    path: &str,
    posted: Option<String>,
) -> Result<Result<Value, Refusal>, RpcError> {
    let failed = |error: &dyn std::fmt::Display| unavailable(format!("node {node} is unreachable: {error}"));
    let request = Request::builder().method(if posted.is_some() { Method::POST } else { Method::GET }).uri(path);
    let request = request.header(header::HOST, "docker").header(header::CONTENT_TYPE, "application/json");
    let request = request.body(posted.unwrap_or_default()).map_err(|error| failed(&error))?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(nodes.connect(node).await?));
    let (mut sender, connection) = handshake.await.map_err(|error| failed(&error))?;
    let exchange = async {
        let (head, body) = sender.send_request(request).await.map_err(|error| failed(&error))?.into_parts();
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await.map_err(|error| failed(&error))?;
        Ok::<_, RpcError>((head.status, body.to_bytes()))
    };
    // The exchange learns of the connection's end by itself.
    let carried = async {
        let _ended = connection.await;
        std::future::pending().await
    };
    let (status, body) = tokio::select! {
        exchanged = exchange => exchanged?,
        never = carried => never,
    };
    if !status.is_success() {
        let message = serde_json::from_slice::<types::ErrorBody>(&body)
            .map_or_else(|_| status.to_string(), |error| error.message);
        return Ok(Err(Refusal { status: status.as_u16(), message }));
    }
    if body.is_empty() {
        Ok(Ok(Value::Null))
    } else {
        serde_json::from_slice(&body).map(Ok).map_err(|error| failed(&error))
    }
}
