//! Reaches a daemon through the system's ssh, which runs `meshctl system dial-stdio` on the node.
//!
//! The session carries HTTP/2, and each connection to the daemon is one CONNECT stream (RFC 9113 section 8.5). So a command logs in
//! once, and needs neither port forwarding nor a control master.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::upgrade::Upgraded;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::process::{Child, Command};
use tokio::sync::Mutex;

use super::tls::split_port;
use crate::dial_stdio::WINDOW_BYTES;

/// A host that does not answer ends the command after half a minute.
const OPTIONS: [&str; 5] = ["-T", "-o", "ConnectTimeout=30", "-o", "ServerAliveInterval=10"];
/// Time for ssh to exit after its connection has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Ssh {
    arguments: Vec<String>,
    session: Mutex<Option<(SendRequest<Empty<Bytes>>, Child)>>,
}

impl Ssh {
    /// Parses `[USER@]HOST[:PORT][/SOCKET]`.
    pub(super) fn new(target: &str) -> Result<Self> {
        let (authority, socket) = target.split_at(target.find('/').unwrap_or(target.len()));
        let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (host, port) = split_port(address)?;
        ensure!(
            !host.is_empty() && !user.contains(':'),
            "expected ssh://[USER@]HOST[:PORT][/SOCKET], without a password"
        );
        let mut arguments = OPTIONS.map(str::to_owned).to_vec();
        if !user.is_empty() {
            arguments.extend(["-l".to_owned(), user.to_owned()]);
        }
        arguments.extend(port.into_iter().flat_map(|port| ["-p".to_owned(), port.to_string()]));
        let socket = if socket.len() > 1 { format!("unix://{socket}") } else { super::DEFAULT_HOST.to_owned() };
        // A shell on the node splits the command.
        let command = format!("meshctl --host '{}' system dial-stdio", socket.replace('\'', r"'\''"));
        arguments.extend(["--".to_owned(), host.to_owned(), command]);
        Ok(Self { arguments, session: Mutex::default() })
    }

    pub(super) async fn connect(&self) -> Result<TokioIo<Upgraded>> {
        let response = self.open_stream().await?;
        if !response.status().is_success() {
            bail!("on the node: {}", String::from_utf8_lossy(&response.into_body().collect().await?.to_bytes()));
        }
        Ok(TokioIo::new(hyper::upgrade::on(response).await?))
    }

    /// Logs in again if a session that has worked is broken.
    async fn open_stream(&self) -> Result<Response<Incoming>> {
        let request = || Request::connect("meshd:80").body(Empty::new());
        let mut broken = None;
        loop {
            let mut session = self.session.lock().await;
            if let Some((mut sender, id)) = session
                .as_ref()
                .map(|(sender, child)| (sender.clone(), child.id()))
                .filter(|(_, id)| broken != Some(*id))
            {
                drop(session);
                match sender.send_request(request()?).await {
                    Ok(response) => return Ok(response),
                    Err(_) => broken = Some(id),
                }
                continue;
            }
            let (mut sender, mut child) = self.start().await?;
            let response = match sender.send_request(request()?).await {
                Ok(response) => response,
                Err(_) => return Err(explain(&mut child).await),
            };
            *session = Some((sender, child));
            return Ok(response);
        }
    }

    async fn start(&self) -> Result<(SendRequest<Empty<Bytes>>, Child)> {
        let mut command = Command::new("ssh");
        command.args(&self.arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().context("run ssh")?;
        let (output, input) = child.stdout.take().zip(child.stdin.take()).context("open the pipes of ssh")?;
        let mut http = Builder::new(TokioExecutor::new());
        http.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(8 * WINDOW_BYTES);
        let (sender, connection) = match http.handshake(TokioIo::new(tokio::io::join(output, input))).await {
            Ok(both) => both,
            Err(_) => return Err(explain(&mut child).await),
        };
        #[expect(
            clippy::disallowed_methods,
            reason = "it ends with the client's runtime, and requests report its failure"
        )]
        tokio::spawn(connection);
        Ok((sender, child))
    }
}

/// ssh and the node's shell have printed their own messages.
async fn explain(child: &mut Child) -> anyhow::Error {
    match tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.ok().and_then(Result::ok).map(|status| status.code()) {
        Some(Some(127)) => anyhow!("the node has no meshctl in its PATH"),
        Some(Some(255) | None) => anyhow!("ssh has failed or lost its connection"),
        Some(Some(_)) | None => {
            anyhow!("the ssh session has failed; the node's login scripts must print nothing")
        }
    }
}

#[test]
fn a_url_becomes_arguments_of_ssh_and_never_an_option() {
    for (target, expected) in [
        ("web1", "-- web1 meshctl --host 'unix:///run/mesh/docker.sock' system dial-stdio"),
        ("me@[fd00::1]:22/a'b", r"-l me -p 22 -- fd00::1 meshctl --host 'unix:///a'\''b' system dial-stdio"),
        ("-oProxyCommand=x/s", "-- -oProxyCommand=x meshctl --host 'unix:///s' system dial-stdio"),
    ] {
        assert_eq!(Ssh::new(target).unwrap().arguments[OPTIONS.len()..].join(" "), expected);
    }
    assert!(["", "me:secret@web1", "web1:ssh"].iter().all(|target| Ssh::new(target).is_err()));
}
