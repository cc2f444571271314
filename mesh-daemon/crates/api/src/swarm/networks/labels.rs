//! Changes the labels of a network. A mesh extension.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use mesh_control::access_rules;
use mesh_diagnosis::Remedy;
use mesh_store::Tables;

use super::Api;
use crate::http::body;
use crate::http::error::Error;
use crate::types;

pub(crate) async fn change(
    State(api): Api,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<types::Updated>, Error> {
    let change: types::LabelChange = body::parse(&body::read(body).await?)?;
    let relabel = api.apply(|tx| {
        let before = Tables::clone(tx);
        Ok((access_rules::relabel_network(tx, &name, &change)?, before, Tables::clone(tx)))
    });
    let (doubts, before, after) = relabel.await?;
    let mut warnings = Vec::from_iter(doubts.into_iter().map(|doubt| format!("WARNING: {doubt}")));
    warnings.extend(api.nodes().cut_off_warnings(&before, &after, Remedy::Command).await);
    Ok(Json(types::Updated { warnings: Some(warnings), ..types::Updated::default() }))
}
