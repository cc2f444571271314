//! Whether an image of a Docker Engine is in a registry. Pure, apart from the question to that registry, which the caller asks.

use anyhow::Result;
use hyper::StatusCode;

use crate::client::ApiError;
use crate::registry::repository;
use crate::types::{ImageDetails, SystemInfo};

/// The value of `driver-type` of an engine with the containerd image store.
const CONTAINERD_STORE: &str = "io.containerd.snapshotter.v1";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The registry of its name has it under this digest.
    Registry(String),
    /// It was built, loaded or tagged on the host.
    Host,
    /// The registry does not tell, for this reason.
    Unknown(String),
}

/// One engine's copy of the image that a service names.
pub(super) struct EngineImage<'a> {
    pub(super) name: &'a str,
    pub(super) details: &'a ImageDetails,
    pub(super) engine: &'a SystemInfo,
    /// Whether the user is logged in to its registry.
    pub(super) has_login: bool,
}

impl EngineImage<'_> {
    /// `ask` returns the registry's refusal of a reference, if it does not have that.
    pub(super) fn origin(&self, ask: impl FnOnce(&str) -> Result<Option<ApiError>>) -> Result<Origin> {
        if let Some((_, digest)) = self.name.split_once('@') {
            return Ok(Origin::Registry(digest.to_owned()));
        }
        if self.name.starts_with("sha256:") {
            return Ok(Origin::Host);
        }
        let own = repository(self.name);
        // An image that was pulled under another name has a digest too.
        if !self.engine.driver_status.iter().any(|[_, value]| value == CONTAINERD_STORE) {
            let mut digests = self.details.repo_digests.iter().filter_map(|it| it.split_once('@'));
            let found = digests.find(|(name, _)| repository(name) == own);
            return Ok(found.map_or(Origin::Host, |(_, digest)| Origin::Registry(digest.to_owned())));
        }
        // That store makes up a digest for every tag, and takes it as the ID. Only its newer versions say what they have pulled.
        let digest = &self.details.id;
        let pulls = self.details.identity.iter().filter_map(|it| it["Pull"].as_array()).flatten();
        if pulls.filter_map(|it| it["Repository"].as_str()).any(|it| repository(it) == own) {
            return Ok(Origin::Registry(digest.clone()));
        }
        // Docker Hub refuses a repository that does not exist as it does a private one. Its official ones are all public.
        let would_show_it = self.has_login || !own.contains('/');
        Ok(match ask(&format!("{own}@{digest}"))? {
            None => Origin::Registry(digest.clone()),
            Some(refusal) if refusal.status == StatusCode::NOT_FOUND => Origin::Host,
            Some(refusal) if refusal.status == StatusCode::FORBIDDEN && would_show_it => Origin::Host,
            Some(refusal) => Origin::Unknown(refusal.message),
        })
    }
}

#[test]
fn only_what_the_registry_of_its_name_has_counts_as_pulled() {
    use serde_json::{from_value, json};
    let pulled = || Origin::Registry("sha256:d".to_owned());
    let unknown = || Origin::Unknown("refused".to_owned());
    // Whether the store is containerd's, the name, the repository with a digest or a pull, the login, and the registry's status.
    for (is_containerd, name, known_as, has_login, status, expected) in [
        (false, "acme/web:1", "acme/web", false, 500, pulled()),
        (false, "docker.io/library/nginx:1", "nginx", false, 500, pulled()),
        (false, "r.test:5000/web", "r.test:5000/web", false, 500, pulled()),
        (false, "db:1", "postgres", false, 200, Origin::Host),
        (false, "web:1@sha256:d", "", false, 500, pulled()),
        (true, "sha256:d", "", false, 200, Origin::Host),
        (true, "acme/web:1", "docker.io/acme/web", false, 403, pulled()),
        (true, "acme/web:1", "", false, 200, pulled()),
        (true, "acme/web:1", "", false, 404, Origin::Host),
        (true, "acme/web:1", "", true, 403, Origin::Host),
        (true, "db:1", "docker.io/library/postgres", false, 403, Origin::Host),
        (true, "acme/web:1", "", false, 403, unknown()),
        (true, "web:1", "", true, 500, unknown()),
    ] {
        let digest = format!("{}@sha256:d", if is_containerd { repository(name) } else { known_as });
        let details =
            json!({"Id": "sha256:d", "RepoDigests": [digest], "Identity": {"Pull": [{"Repository": known_as}]}});
        let engine = json!({"DriverStatus": [["driver-type", if is_containerd { CONTAINERD_STORE } else { "" }]]});
        let copy = EngineImage {
            name,
            details: &from_value(details).unwrap(),
            engine: &from_value(engine).unwrap(),
            has_login,
        };
        let status = StatusCode::from_u16(status).unwrap();
        let ask = |_: &str| Ok((!status.is_success()).then(|| ApiError { status, message: "refused".to_owned() }));
        assert_eq!(copy.origin(ask).unwrap(), expected, "{name} as {known_as}, {status}");
    }
}
