//! Reads the responses of registries and token servers within a size limit, and converts their failures.

use reqwest::{Response, StatusCode, Url};
use serde_json::Value;

use crate::ImageError;

/// A longer error response is ignored.
const MAX_ERROR_BYTES: u64 = 64 << 10;
/// A registry's error message is truncated to this many characters.
const MAX_ERROR_LEN: usize = 1000;

/// Reads a body of at most `limit` bytes. `what` names its size in the error.
pub(super) async fn read_body(mut response: Response, what: &'static str, limit: u64) -> Result<Vec<u8>, ImageError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| unreachable(response.url())(error))? {
        let found = (body.len() + chunk.len()) as u64;
        if found > limit {
            return Err(ImageError::Limit { what, found, limit });
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Passes a successful response on. Only 401 and 403 count as a refusal of the credentials.
pub(super) async fn check_status(url: &Url, response: Response) -> Result<Response, ImageError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body = read_body(response, "the size of an error", MAX_ERROR_BYTES).await.unwrap_or_default();
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return Err(ImageError::Login { url: url.to_string(), reason: error_message(status, &body) });
    }
    let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
    let detail = answer["errors"][0]["message"].as_str().map(|text| text.chars().take(MAX_ERROR_LEN).collect());
    Err(ImageError::Status { url: url.to_string(), status, detail })
}

/// Omits the query from the error, because it may contain the account name or a signature.
pub(super) fn unreachable(url: &Url) -> impl FnOnce(reqwest::Error) -> ImageError {
    let mut url = url.clone();
    url.set_query(None);
    move |source| ImageError::Unreachable { url: url.to_string(), source: source.without_url() }
}

/// Formats an authentication failure as Docker does: `unauthorized: incorrect username or password`.
fn error_message(status: StatusCode, body: &[u8]) -> String {
    let answer: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let usual = match status {
        StatusCode::FORBIDDEN => ["denied", "requested access to the resource is denied"],
        _ => ["unauthorized", "authentication required"],
    };
    let first = &answer["errors"][0];
    let code = text(&first["code"]).map(|code| code.to_lowercase().replace('_', " "));
    // Docker Hub's token server uses `details`.
    let message = text(&first["message"]).or_else(|| text(&answer["details"]));
    let reason = format!("{}: {}", code.as_deref().unwrap_or(usual[0]), message.as_deref().unwrap_or(usual[1]));
    reason.chars().take(MAX_ERROR_LEN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_errors_have_dockers_format() {
        for (status, body, expected) in [
            (401, r#"{"details":"incorrect username or password"}"#, "unauthorized: incorrect username or password"),
            (401, r#"{"errors":[{"code":"UNAUTHORIZED","message":"no such user"}]}"#, "unauthorized: no such user"),
            (403, r#"{"errors":[{"code":"DENIED"}]}"#, "denied: requested access to the resource is denied"),
            (401, "<html>", "unauthorized: authentication required"),
        ] {
            assert_eq!(error_message(StatusCode::from_u16(status).unwrap(), body.as_bytes()), expected);
        }
    }
}
