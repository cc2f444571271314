//! Rewrites the URI of a request.

use axum::body::Body;
use axum::http::{Request, Uri};

use super::error::Error;

/// Sets the path of a request, and leaves its query.
pub(crate) fn set_path(request: &mut Request<Body>, path: &str) -> Result<(), Error> {
    let target = match request.uri().query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    *request.uri_mut() = target.parse::<Uri>().map_err(|_| Error::NoPage)?;
    Ok(())
}
