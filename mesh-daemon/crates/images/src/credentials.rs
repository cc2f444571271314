//! Registry credentials, and their encoding by Docker clients.

use serde::Deserialize;

/// Credentials for a registry.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Credentials {
    /// No authentication.
    #[default]
    Anonymous,
    /// HTTP basic authentication.
    Basic {
        /// The user name.
        user: String,
        /// Password or token.
        password: String,
    },
    /// A bearer token issued by the registry.
    Bearer(String),
    /// An identity token (OAuth 2 refresh token), which replaces the password and is exchanged for bearer tokens.
    Identity(String),
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Anonymous => "anonymous",
            Self::Basic { .. } => "a user and a password",
            Self::Bearer(_) => "a token",
            Self::Identity(_) => "an identity token",
        })
    }
}

/// An error in parsing credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    /// The input is not Docker's `AuthConfig` JSON.
    #[error("registry credentials are not valid Docker AuthConfig JSON")]
    Form,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Docker {
    username: Option<String>,
    password: Option<String>,
    registrytoken: Option<String>,
    identitytoken: Option<String>,
}

impl Credentials {
    /// Parses the base64-decoded `X-Registry-Auth` header.
    ///
    /// # Errors
    /// The input is not Docker's `AuthConfig` JSON.
    pub fn of_docker(json: &[u8]) -> Result<Self, CredentialsError> {
        let docker: Docker = serde_json::from_slice(json).map_err(|_| CredentialsError::Form)?;
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        Ok(match (given(docker.registrytoken), given(docker.username), given(docker.identitytoken)) {
            (Some(token), _, _) => Self::Bearer(token),
            (None, _, Some(token)) => Self::Identity(token),
            (None, Some(user), None) => Self::Basic { user, password: docker.password.unwrap_or_default() },
            (None, None, None) => Self::Anonymous,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_auth_config_is_parsed() {
        let basic = Credentials::Basic { user: "u".to_owned(), password: "p".to_owned() };
        for (json, expected) in [
            ("{}", Ok(Credentials::Anonymous)),
            (r#"{"username":"u","password":"p","serveraddress":"x"}"#, Ok(basic)),
            (r#"{"registrytoken":"t","username":null}"#, Ok(Credentials::Bearer("t".to_owned()))),
            (r#"{"identitytoken":"t"}"#, Ok(Credentials::Identity("t".to_owned()))),
            ("7", Err(CredentialsError::Form)),
            ("", Err(CredentialsError::Form)),
        ] {
            assert_eq!(Credentials::of_docker(json.as_bytes()), expected, "{json}");
        }
    }

    #[test]
    fn a_password_is_not_printed() {
        let basic = Credentials::Basic { user: "u".to_owned(), password: "hidden".to_owned() };
        assert!(!format!("{basic:?}").contains("hidden"));
    }
}
