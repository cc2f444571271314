//! `/mesh/notifications`: sets the URL to which the swarm posts its troubles. No endpoint returns it.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_model::cluster::Cluster;
use mesh_model::notifications::{self, Notifications};
use mesh_model::payload::Payload;
use mesh_notifications::webhook;

use crate::http::body;
use crate::http::error::Error;
use crate::{ApiContext, types};

/// A first message goes out before anything changes, so that a wrong URL does not wait for the first outage to show.
pub(crate) async fn set(State(api): State<Arc<ApiContext>>, body: Body) -> Result<StatusCode, Error> {
    let types::NotificationSettings { url, .. } = body::parse(&body::read(body).await?)?;
    let view = api.view().await?;
    let cluster = view.cluster().ok_or(Error::NotInSwarm)?;
    let wanted =
        (!url.is_empty()).then(|| Notifications { url: Payload(url.into_bytes()), ..Notifications::default() });
    if wanted.is_some() {
        let allowed = cluster.may_write(notifications::FORMAT, view.nodes().iter().map(AsRef::as_ref));
        allowed.map_err(|why| Error::bad(format!("--notify cannot be used: {why}")))?;
    }
    if let Some(receiver) = (Cluster { notifications: wanted.clone(), ..Cluster::clone(cluster) }).receiver() {
        let greeting = "This swarm posts here when something breaks, and when it has healed.".to_owned();
        let posted = webhook::post(&receiver, &[greeting]).await;
        posted.map_err(|error| {
            Error::bad(format!("--notify is not changed, because a first message has failed: {error}"))
        })?;
    }
    let change = |cluster: &mut Cluster| {
        let url = |notifications: &Option<Notifications>| notifications.as_ref().map(|it| it.url.clone());
        if url(&cluster.notifications) != url(&wanted) {
            cluster.notifications.clone_from(&wanted);
        }
    };
    api.update(|tx| Ok(tx.modify::<Cluster>(cluster.id, change)?)).await?;
    Ok(StatusCode::NO_CONTENT)
}
