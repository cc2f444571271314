//! `meshctl dashboard`: a read-only page of the swarm, served on the loopback address of the machine that the client runs on.
//!
//! The page gets [`picture`] and the logs of tasks, and never the API itself.

mod daemon;
mod guard;
mod observer;
mod picture;
mod query;
mod records;
mod stacks;
mod surveys;
mod volumes;

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::daemon::Daemon;
use self::guard::Route;
use self::observer::Observer;
use super::client::Client;
use super::{columns, task, types};

/// Further connections wait.
const MAX_CONNECTIONS: usize = 32;
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for one request, the daemon's answers included.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const LOG_LINES: usize = 200;

#[derive(clap::Args)]
pub(super) struct Args {
    /// Port on 127.0.0.1 (0 = any free one).
    #[arg(short, long, default_value_t = 7300)]
    port: u16,
}

struct Dashboard {
    daemon: Arc<Daemon>,
    token: String,
    observer: Mutex<Observer>,
}

pub(super) fn run(client: Client, args: &Args) -> Result<()> {
    // A worker or a wrong host is an error of the command, not of the page.
    client.get::<Vec<types::Node>>("/nodes")?;
    let token = hex::encode(rand::random::<[u8; 16]>());
    let dashboard = Arc::new(Dashboard { daemon: Daemon::new(client).into(), token, observer: Mutex::default() });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime")?;
    runtime.block_on(async {
        let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
        let listener = bound.with_context(|| format!("listen on port {} (choose another with --port)", args.port))?;
        // A browser sends the fragment to no server, and puts it into no `Referer`.
        columns::line(format!("http://{}/#{}", listener.local_addr()?, dashboard.token))?;
        serve(&listener, &dashboard).await
    })
}

async fn serve(listener: &TcpListener, dashboard: &Arc<Dashboard>) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                let (stream, dashboard) = (accepted.context("accept a connection")?.0, Arc::clone(dashboard));
                let service = service_fn(move |request| answer(Arc::clone(&dashboard), request));
                let mut http = http1::Builder::new();
                http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).keep_alive(false);
                connections.spawn(tokio::time::timeout(REQUEST_TIMEOUT, http.serve_connection(TokioIo::new(stream), service)));
            }
            Some(_ended) = connections.join_next() => {}
        }
    }
}

async fn answer(dashboard: Arc<Dashboard>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let content = match guard::admit(&request, &dashboard.token) {
        Ok(route) => tokio::task::spawn_blocking(move || dashboard.content(route)).await,
        Err((status, why)) => return Ok(guard::response(status, guard::TEXT, why.into())),
    };
    Ok(match content {
        Ok(Ok((kind, body))) => guard::response(StatusCode::OK, kind, body),
        Ok(Err(sentence)) => guard::response(StatusCode::BAD_GATEWAY, guard::TEXT, sentence.into()),
        Err(_) => {
            guard::response(StatusCode::INTERNAL_SERVER_ERROR, guard::TEXT, "meshctl dashboard has failed.".into())
        }
    })
}

impl Dashboard {
    /// An error is a sentence for the page.
    fn content(&self, route: Route) -> Result<(&'static str, Bytes), String> {
        Ok(match route {
            Route::File(kind, text) => (kind, text.into()),
            Route::Picture => ("application/json", self.observer.lock().report(&self.daemon).to_string().into()),
            Route::Logs(id) => {
                let client = self.daemon.client();
                let log = client.get(&format!("/tasks/{id}")).and_then(|it| task::log_tail(&client, &it, LOG_LINES));
                (guard::TEXT, log.map_err(|error| self.daemon.explain(&error))?.into())
            }
        })
    }
}
