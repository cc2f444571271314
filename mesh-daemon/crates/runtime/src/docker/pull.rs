//! Pulls images through the engine.

use bollard::auth::DockerCredentials;
use bollard::errors::Error::DockerResponseServerError;
use bollard::query_parameters::CreateImageOptions;
use futures_util::StreamExt as _;
use mesh_images::pull_policy::{PullPolicy, is_local_build};
use mesh_images::{Credentials, ImageError, Origin, familiar, repository};
use oci_spec::distribution::Reference;

use super::{DockerRuntime, failed, is};
use crate::{Container, LocalImages as _, RuntimeError};

impl DockerRuntime {
    /// Pulls a container's image as its policy says.
    pub(super) async fn ensure_image(&self, container: &Container) -> Result<(), RuntimeError> {
        let (name, credentials) = (&container.spec.image, &container.credentials);
        let Some(digests) = self.repo_digests(name).await? else { return self.fetch(name, credentials).await };
        let (PullPolicy::Newer, Ok(reference)) = (container.pull, name.parse::<Reference>()) else { return Ok(()) };
        let prefix = format!("{}@", familiar(repository(&reference.whole())));
        let is_pulled = digests.iter().any(|digest| digest.starts_with(&prefix));
        if is_local_build(&reference, if is_pulled { Origin::Registry } else { Origin::Local }) {
            return Ok(());
        }
        let has_moved = async {
            let remote = format!("{prefix}{}", self.describe(name, credentials).await?.digest);
            self.repo_digests(name).await.map(|local| !local.unwrap_or_default().contains(&remote))
        };
        let pull = Box::pin(self.fetch(name, credentials));
        self.tag_checks.refresh(&reference, credentials, Box::pin(has_moved), pull).await;
        Ok(())
    }

    /// The `RepoDigests` of an image. None if it is not local.
    async fn repo_digests(&self, reference: &str) -> Result<Option<Vec<String>>, RuntimeError> {
        match self.docker.inspect_image(&by_digest(reference)).await {
            Ok(image) => Ok(Some(image.repo_digests.unwrap_or_default())),
            Err(error) if is(&error, 404) => Ok(None),
            Err(error) => Err(failed(format!("inspect image {reference}"))(error)),
        }
    }

    pub(super) async fn fetch(&self, reference: &str, credentials: &Credentials) -> Result<(), RuntimeError> {
        // Without a tag the engine would pull all tags.
        let from = if reference.contains('@') || has_tag(reference) {
            by_digest(reference)
        } else {
            format!("{reference}:latest")
        };
        let options = CreateImageOptions { from_image: Some(from), ..CreateImageOptions::default() };
        let mut progress = self.docker.create_image(Some(options), None, for_engine(credentials));
        while let Some(step) = progress.next().await {
            step.map_err(failed(format!("pull image {reference}")))?;
        }
        Ok(())
    }
}

/// Tells the registry's answers, which the engine passes on, from other failures of a lookup.
pub(super) fn lookup_error(image: &str, credentials: &Credentials, error: bollard::errors::Error) -> RuntimeError {
    let registry = image.parse::<Reference>().map(|parsed| parsed.resolve_registry().to_owned()).unwrap_or_default();
    let (reference, anonymous) = (image.to_owned(), *credentials == Credentials::Anonymous);
    match error {
        DockerResponseServerError { status_code: 404, .. } => ImageError::NotFound { registry, reference }.into(),
        DockerResponseServerError { status_code: 401 | 403, message } => {
            ImageError::Unauthorised { registry, reference, anonymous, reason: message }.into()
        }
        error => failed(format!("query the registry for {image}"))(error),
    }
}

pub(super) fn for_engine(credentials: &Credentials) -> Option<DockerCredentials> {
    match credentials {
        Credentials::Anonymous => None,
        Credentials::Basic { user, password } => Some(DockerCredentials {
            username: Some(user.clone()),
            password: Some(password.clone()),
            ..DockerCredentials::default()
        }),
        Credentials::Bearer(token) => {
            Some(DockerCredentials { registrytoken: Some(token.clone()), ..DockerCredentials::default() })
        }
        Credentials::Identity(token) => {
            Some(DockerCredentials { identitytoken: Some(token.clone()), ..DockerCredentials::default() })
        }
    }
}

/// The engine knows an image by name and digest, not by name, tag and digest.
pub(super) fn by_digest(reference: &str) -> String {
    match reference.split_once('@') {
        Some((name, digest)) => format!("{}@{digest}", without_tag(name)),
        None => reference.to_owned(),
    }
}

pub(super) fn has_tag(name: &str) -> bool {
    without_tag(name) != name
}

/// A colon after the last slash starts a tag; an earlier one starts a port.
fn without_tag(name: &str) -> &str {
    let last = name.rfind('/').map_or(0, |slash| slash + 1);
    name[last..].find(':').map_or(name, |colon| &name[..last + colon])
}
