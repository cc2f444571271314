//! HTTP proxy over an established connection, with support for upgrades.

use axum::body::Body;
use axum::http::{Request, Response, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use mesh_base::report::chain;
use tokio_util::task::TaskTracker;
use tracing::debug;

use super::error::Error;
use crate::{ApiContext, Connection};

/// Proxies a request over `connection`. `failed` converts transport errors.
///
/// # Errors
/// The upstream does not respond, or the limit of hijacked connections is reached.
pub(crate) async fn forward(
    api: &ApiContext,
    connection: impl Connection,
    mut request: Request<Body>,
    failed: impl Fn(hyper::Error) -> Error,
) -> Result<Response<Body>, Error> {
    let upgrades = request.headers().contains_key(header::UPGRADE);
    let permit = upgrades.then(|| api.attach()).transpose()?;
    let client = hyper::upgrade::on(&mut request);
    let mut answer = send_request(&api.tasks, connection, request).await.map_err(failed)?;
    if let Some(permit) = permit.filter(|_| answer.status() == StatusCode::SWITCHING_PROTOCOLS) {
        let other = hyper::upgrade::on(&mut answer);
        api.tasks.spawn(async move {
            join(client, other).await;
            drop(permit);
        });
    }
    Ok(answer)
}

/// Like [`forward`], but does not handle an upgrade.
pub(crate) async fn send_request(
    tasks: &TaskTracker,
    connection: impl Connection,
    request: Request<Body>,
) -> Result<Response<Body>, hyper::Error> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(connection)).await?;
    tasks.spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            debug!(error = chain(&error), "API proxy: upstream connection failed");
        }
    });
    let answer = sender.send_request(request).await?;
    Ok(answer.map(Body::new))
}

/// Copies in both directions until both have ended. Half-close is preserved, which `docker exec -i` needs.
async fn join(client: OnUpgrade, other: OnUpgrade) {
    let (client, other) = match futures_util::future::try_join(client, other).await {
        Ok(both) => both,
        Err(error) => return debug!(error = chain(&error), "API proxy: failed to upgrade the connection"),
    };
    let copied = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(other)).await;
    if let Err(error) = copied {
        debug!(error = chain(&error), "API proxy: hijacked stream failed");
    }
}
