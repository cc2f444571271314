//! `POST /auth`: checks credentials against a registry. The docker CLI calls it before it stores them.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use mesh_images::Credentials;

use crate::http::body;
use crate::http::error::Error;
use crate::{ApiContext, runtime_error, types};

pub(crate) async fn login(State(api): State<Arc<ApiContext>>, sent: Body) -> Result<Json<types::AuthResponse>, Error> {
    let wanted: types::AuthConfig = body::parse(&body::read(sent).await?)?;
    let credentials = serde_json::to_vec(&wanted).unwrap_or_default();
    let credentials = Credentials::of_docker(&credentials).map_err(|error| Error::bad(error.to_string()))?;
    let registry = types::registry_host(&wanted.server_address);
    let given = api.runtime().login(&registry, &credentials).await.map_err(|error| runtime_error(&error))?;
    Ok(Json(types::AuthResponse {
        status: "Login Succeeded".to_owned(),
        identity_token: given.unwrap_or_default(),
        ..types::AuthResponse::default()
    }))
}
