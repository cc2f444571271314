//! Registry credentials stored by `docker login`, and the names of images.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::types;

/// The header that carries registry credentials.
const AUTH: &str = "X-Registry-Auth";

/// The variable by which pipelines log in. It has the `auths` of a `config.json`.
const AUTH_VARIABLE: &str = "DOCKER_AUTH_CONFIG";

/// The key of Docker Hub in the credential store.
const HUB: &str = "https://index.docker.io/v1/";

/// The registry of an image reference.
fn registry(image: &str) -> &str {
    match image.split_once('/') {
        Some(("docker.io" | "index.docker.io", _)) => HUB,
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
        _ => HUB,
    }
}

/// The [`AUTH`] value for an image, if the user is logged in to its registry.
///
/// # Errors
///
/// The credential store cannot be read. Ignoring that would hide why a login is not used.
pub(super) fn auth(image: &str) -> Result<Option<String>> {
    let of_pipeline = std::env::var(AUTH_VARIABLE).ok().filter(|text| !text.trim().is_empty());
    let of_pipeline = of_pipeline.map(|text| serde_json::from_str(&text)).transpose();
    let of_pipeline = of_pipeline.with_context(|| format!("parse {AUTH_VARIABLE}"))?.unwrap_or_default();
    let registry = registry(image);
    let found = find_login(registry, &of_pipeline, &crate::docker_config::read()?)?;
    Ok(found.map(|mut found| {
        found["serveraddress"] = registry.into();
        types::base64::encode(found.to_string().as_bytes())
    }))
}

/// The docker CLI's order: the variable, the registry's own credential helper, the general one, and the file. An empty name is no helper.
fn find_login(registry: &str, of_pipeline: &Value, settings: &Value) -> Result<Option<Value>> {
    if let Some(found) = stored_auth(entry(&of_pipeline["auths"], registry)) {
        return Ok(Some(found));
    }
    match settings["credHelpers"][registry].as_str().or_else(|| settings["credsStore"].as_str()) {
        None | Some("") => Ok(stored_auth(entry(&settings["auths"], registry))),
        Some(helper) => run_credential_helper(helper, registry),
    }
}

/// The request headers that carry `auth`, if any.
pub(super) fn headers(auth: Option<&str>) -> Vec<(&'static str, String)> {
    auth.map(|auth| (AUTH, auth.to_owned())).into_iter().collect()
}

/// The `auths` entry of a registry, keyed by host or, by older clients, by URL (`https://HOST/v1/`).
fn entry<'a>(auths: &'a Value, registry: &str) -> &'a Value {
    let host = types::registry_host(registry);
    let alike = || auths.as_object()?.iter().find(|(address, _)| types::registry_host(address) == host);
    match &auths[registry] {
        Value::Null => alike().map_or(&Value::Null, |(_, entry)| entry),
        entry => entry,
    }
}

/// Decodes credentials stored in `config.json` itself.
fn stored_auth(entry: &Value) -> Option<Value> {
    if let Some(token) = entry["identitytoken"].as_str().filter(|token| !token.is_empty()) {
        return Some(json!({ "identitytoken": token }));
    }
    let pair = types::base64::decode(entry["auth"].as_str()?)?;
    let pair = String::from_utf8(pair).ok()?;
    let (username, password) = pair.split_once(':')?;
    Some(json!({ "username": username, "password": password.trim_end_matches('\0') }))
}

/// Gets credentials from a Docker credential helper.
fn run_credential_helper(helper: &str, registry: &str) -> Result<Option<Value>> {
    let program = format!("docker-credential-{helper}");
    let mut child = Command::new(&program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .with_context(|| format!("run {program}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the program exits without reading, its output gives the reason.
        let _ = stdin.write_all(registry.as_bytes());
    }
    let output = child.wait_with_output().with_context(|| format!("run {program}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        // The protocol's message for a registry without a login.
        ensure!(stdout.contains("credentials not found"), "{program}: {}", stdout.trim());
        return Ok(None);
    }
    let answer: Value = serde_json::from_str(&stdout).with_context(|| format!("parse the output of {program}"))?;
    let (Some(user), Some(secret)) = (answer["Username"].as_str(), answer["Secret"].as_str()) else { return Ok(None) };
    Ok(Some(match user {
        "<token>" => json!({ "identitytoken": secret }),
        _ => json!({ "username": user, "password": secret }),
    }))
}

/// A reference without its tag and digest, and in the short form that Docker shows for Docker Hub.
pub(super) fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    let name = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name);
    let name = ["index.docker.io/", "docker.io/"].iter().find_map(|hub| name.strip_prefix(hub)).unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

/// Appends `:latest` to a reference without tag or digest.
pub(super) fn tagged(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or_default();
    if image.is_empty() || image.contains('@') || last.contains(':') {
        image.to_owned()
    } else {
        format!("{image}:latest")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_of_the_registry_that_its_name_begins_with() {
        for (image, host) in [
            ("nginx", HUB),
            ("library/nginx:1", HUB),
            ("docker.io/me/web:1", HUB),
            ("10.0.0.1:5000/web", "10.0.0.1:5000"),
            ("localhost/web", "localhost"),
            ("ghcr.io/a/b:1", "ghcr.io"),
        ] {
            assert_eq!(registry(image), host);
        }
    }

    #[test]
    fn a_name_without_a_tag_gets_one() {
        for (image, expected) in [
            ("nginx", "nginx:latest"),
            ("a:5000/web", "a:5000/web:latest"),
            ("a:5000/web:1", "a:5000/web:1"),
            ("web@sha256:0", "web@sha256:0"),
        ] {
            assert_eq!(tagged(image), expected);
        }
    }

    #[test]
    fn a_login_is_found_under_each_address_of_its_registry() {
        for (address, registry) in [
            ("r.test", "r.test"),
            ("https://r.test", "r.test"),
            ("https://r.test/v1/", "r.test"),
            ("http://R.test:5000/v2/", "r.test:5000"),
            ("docker.io", HUB),
            (HUB, HUB),
        ] {
            assert_eq!(entry(&json!({ "other.test": 1, address: 2 }), registry), 2, "{address}");
        }
        assert!(entry(&json!({ "r.test:5000": 1 }), "r.test").is_null());
        assert!(entry(&Value::Null, "r.test").is_null());
    }

    #[test]
    fn the_variable_goes_first_and_an_empty_helper_is_none() {
        let logins = |auth| json!({"r.test": {"auth": types::base64::encode(auth)}});
        let (of_pipeline, file) = (json!({"auths": logins(b"pipeline:p")}), logins(b"of-file:pw"));
        for (of_pipeline, settings, user) in [
            (&of_pipeline, json!({"auths": file, "credsStore": "absent"}), "pipeline"),
            (&json!({"auths": {}}), json!({"auths": file, "credsStore": ""}), "of-file"),
            (&Value::Null, json!({"auths": file, "credsStore": "absent", "credHelpers": {"r.test": ""}}), "of-file"),
        ] {
            assert_eq!(find_login("r.test", of_pipeline, &settings).unwrap().unwrap()["username"], user);
        }
    }

    #[test]
    fn a_login_is_read_as_docker_keeps_it() {
        let found = stored_auth(&json!({ "auth": "dXNlcjpwYTpzcw==" })).unwrap();
        assert_eq!(found, json!({ "username": "user", "password": "pa:ss" }));
        assert_eq!(stored_auth(&json!({})), None);
    }
}
