//! Posts a message to a webhook of Slack, Mattermost or ntfy. No error names the URL, which is a secret.

use std::time::Duration;

use mesh_model::notifications::Receiver;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, StatusCode, Url, redirect};

/// The time for a whole request.
const POST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_URL_BYTES: usize = 2048;
/// ntfy takes a message of 4,096 bytes. The lines that do not fit are counted.
const MAX_TEXT_BYTES: usize = 3500;

/// Why a message has not arrived.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PostError {
    /// The URL is none.
    #[error("the URL must begin with https:// or http://, and have at most {MAX_URL_BYTES} characters")]
    Url,
    /// The receiver cannot be reached, for this reason of the system or of TLS.
    #[error("the receiver cannot be reached: {0}")]
    Unreachable(String),
    /// The receiver hangs.
    #[error("the receiver has not answered within {} s", POST_TIMEOUT.as_secs())]
    Timeout,
    /// The receiver has answered with anything but success. A redirect is not followed, since it would turn the POST into a GET.
    #[error("the receiver has answered {0}")]
    Refused(StatusCode),
}

/// Posts these lines as one message.
///
/// # Errors
///
/// The receiver has not taken it.
pub async fn post(receiver: &Receiver, lines: &[String]) -> Result<(), PostError> {
    let url = str::from_utf8(&receiver.url.0)
        .ok()
        .filter(|url| url.len() <= MAX_URL_BYTES)
        .and_then(|url| Url::parse(url).ok());
    let url = url.filter(|url| ["http", "https"].contains(&url.scheme())).ok_or(PostError::Url)?;
    let client = Client::builder().timeout(POST_TIMEOUT).redirect(redirect::Policy::none()).build().map_err(failure)?;
    // Slack and Mattermost read the field `text`. The two headers have ntfy do the same.
    let request = client
        .post(url)
        .header(CONTENT_TYPE, "application/json")
        .header("X-Template", "yes")
        .header("X-Message", "{{.text}}");
    let body = serde_json::json!({"text": text(&receiver.swarm, lines)}).to_string();
    let status = request.body(body).send().await.map_err(failure)?.status();
    if status.is_success() { Ok(()) } else { Err(PostError::Refused(status)) }
}

fn failure(error: reqwest::Error) -> PostError {
    if error.is_timeout() {
        return PostError::Timeout;
    }
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    PostError::Unreachable(causes.last().map(ToString::to_string).unwrap_or_default())
}

/// A host may have any name, and a chat reads `<!channel>` or `@all` in it as a command.
fn text(swarm: &str, lines: &[String]) -> String {
    let mut text = format!("mesh swarm {swarm}");
    for (number, line) in lines.iter().enumerate() {
        if text.len() + line.len() > MAX_TEXT_BYTES {
            return format!("{text}\n... and {} more. See `meshctl doctor`.", lines.len() - number);
        }
        text.push('\n');
        text.extend(
            line.chars().map(|letter| if letter.is_control() || "<>&@[]".contains(letter) { '?' } else { letter }),
        );
    }
    text
}

#[test]
fn a_name_is_no_command_and_a_long_message_is_cut_at_a_line() {
    assert_eq!(
        text("ab", &["node <!here>@all\n[x](y) is back.".to_owned()]),
        "mesh swarm ab\nnode ?!here??all??x?(y) is back."
    );
    let long = text("ab", &vec!["x".repeat(99); 100]);
    assert!(long.len() < 4096 && long.ends_with("x\n... and 66 more. See `meshctl doctor`."), "{long}");
}
