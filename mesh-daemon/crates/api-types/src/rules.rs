//! Rules for names and health checks that both the API and `meshctl stack` enforce.

/// Maximum length of a service name: a DNS label.
const MAX_SERVICE_NAME: usize = 63;

/// Maximum length of the name of a secret or config.
const MAX_PAYLOAD_NAME: usize = 64;

/// A service name must be a valid DNS label.
pub fn service_name(name: &str) -> Result<(), &'static str> {
    if !is_name(name, &['-', '_']) {
        return Err("name must be valid as a DNS name component");
    }
    if name.len() > MAX_SERVICE_NAME {
        return Err("name must be 63 characters or fewer");
    }
    Ok(())
}

/// The name of a secret or config may also contain dots.
pub fn payload_name(name: &str) -> Result<(), &'static str> {
    if name.len() > MAX_PAYLOAD_NAME || !is_name(name, &['-', '_', '.']) {
        return Err(
            "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end character must be [a-zA-Z0-9]",
        );
    }
    Ok(())
}

fn is_name(name: &str, inner: &[char]) -> bool {
    let is_edge = |letter: char| letter.is_ascii_alphanumeric();
    name.starts_with(is_edge)
        && name.ends_with(is_edge)
        && name.chars().all(|letter| is_edge(letter) || inner.contains(&letter))
}

/// A health test is empty, to inherit the image's, or says how it runs. No runtime would run any other.
pub fn health_test(test: &[String]) -> Result<(), String> {
    match (test.first().map(String::as_str), test.len()) {
        (None | Some("NONE"), _) | (Some("CMD" | "CMD-SHELL"), 2..) => Ok(()),
        (Some(kind @ ("CMD" | "CMD-SHELL")), _) => Err(format!("healthcheck test needs a command after {kind}")),
        (Some(other), _) => Err(format!("healthcheck test must start with CMD, CMD-SHELL or NONE, not {other:?}")),
    }
}
