use std::convert::Infallible;
use std::sync::Mutex;

use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mesh_model::format::FORMAT;
use mesh_model::id::TaskId;
use serde_json::json;
use tokio::task::JoinSet;

use super::logs::{LogOptions, LogRequest};
use super::*;

const NODE: NodeId = NodeId::from_u128(2);

/// A node with so many volumes, which never tells its traffic.
struct Host {
    volumes: usize,
}

impl Answers for Host {
    fn volumes(&self) -> Answer<'_, Vec<types::Volume>> {
        let volume = types::Volume { name: "v".repeat(1000), ..types::Volume::default() };
        Box::pin(async move { Ok(vec![volume; self.volumes]) })
    }

    fn copies(&self, prefixes: Vec<String>) -> Answer<'_, Vec<mesh_model::volume::FoundCopy>> {
        Box::pin(async move { Err(unavailable(format!("asked for {prefixes:?}"))) })
    }

    fn traffic(&self) -> Answer<'_, std::collections::BTreeMap<String, types::ServiceCounts>> {
        Box::pin(std::future::pending())
    }
}

/// The way to a [`Host`] that understands what its format says.
struct Wire {
    host: Arc<Host>,
    format: u32,
    servers: Mutex<JoinSet<()>>,
}

impl Relay for Wire {
    fn open(&self, _: NodeId, request: Bytes, down: Stream<Bytes>) -> Answer<'_, Stream<Bytes>> {
        let host = Arc::clone(&self.host);
        if self.format == FORMAT {
            let parts = serde_json::from_slice::<Question>(&request).unwrap().answer(host);
            let check = |part: &Result<Bytes, _>| assert!(!part.as_ref().is_ok_and(|part| part.len() >= MAX_MESSAGE));
            return Box::pin(async move { Ok(parts.inspect(check).boxed()) });
        }
        assert_eq!(request, r#""containers""#);
        let serve = service_fn(move |request: hyper::Request<_>| {
            let (host, question) = (Arc::clone(&host), v0_4::question(request.uri()).unwrap());
            async move { Ok::<_, Infallible>(v0_4::respond(question, &*host).await) }
        });
        let (outgoing, up) = queue();
        let served = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(connection(down, outgoing)), serve);
        self.servers.lock().unwrap().spawn(async { drop(served.await) });
        Box::pin(async { Ok(up) })
    }

    fn format(&self, _: NodeId) -> Option<u32> {
        Some(self.format)
    }
}

fn nodes(format: u32, volumes: usize) -> Nodes {
    let wire = Wire { host: Arc::new(Host { volumes }), format, servers: Mutex::default() };
    Nodes { relay: Some(Arc::new(wire)), own: None, answers: Arc::new(Host { volumes: 0 }) }
}

#[tokio::test]
async fn an_answer_longer_than_a_message_and_an_error_arrive_from_this_version_and_from_0_4() {
    for format in [FORMAT, 8] {
        let nodes = nodes(format, 5000);
        assert_eq!(nodes.volumes(NODE).await.unwrap().len(), 5000, "format {format}");
        let error = nodes.copies(NODE, vec!["a".to_owned(), "b-".to_owned()]).await.unwrap_err();
        assert_eq!(error.text, r#"asked for ["a", "b-"]"#, "format {format}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_answer_is_given_up() {
    assert_eq!(nodes(FORMAT, 0).traffic(NODE).await.unwrap_err().text, "no answer within 2s");
}

#[test]
fn the_requests_that_0_4_knows_have_its_json() {
    let task = TaskId::from_u128(1);
    let logs = LogRequest { task, options: LogOptions { stdout: true, tail: Some(3), ..LogOptions::default() } };
    let options = json!({"task": task, "stdout": true, "stderr": false, "follow": false, "since": null, "until": null, "tail": 3});
    for (request, expected) in [
        (json!(Question::Doctor), json!("doctor")),
        (json!(Question::Usage), json!("usage")),
        (json!(Question::Inspection), json!("inspection")),
        (json!(Question::Flows(None)), json!({"flows": null})),
        (json!(Question::Survey([192, 0, 2, 1].into())), json!({"survey": "192.0.2.1"})),
        (json!(Channel::Logs(logs)), json!({"logs": options})),
    ] {
        assert_eq!(request, expected);
    }
}
