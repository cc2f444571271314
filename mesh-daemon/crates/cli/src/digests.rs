//! Pins the image of a service to a digest, and decides what becomes of a tag that the registry does not resolve.

use std::collections::btree_map::{BTreeMap, Entry};

use anyhow::Result;
use hyper::StatusCode;

use super::client::{ApiError, Client};
use super::columns::warn;
use super::registry::{headers, tagged};
use crate::types::{self, ServiceSpec, TaskSpec};

/// The lookups of one command, so that an image shared by several services is resolved once.
#[derive(Default)]
pub(super) struct Digests {
    lookups: BTreeMap<(String, Option<String>), Result<types::Distribution, ApiError>>,
    /// The images that this command has built, which need no lookup.
    pub(super) built: BTreeMap<String, types::Distribution>,
    warnings: Vec<String>,
}

/// Why the nodes may not get the image that a tag stands for.
pub(super) struct Missing(pub(super) String);

impl Digests {
    /// Pins the image to its current digest, so that all nodes run the same image, and sets the supported platforms.
    ///
    /// If the lookup fails, the tag stays for the nodes to resolve, unless that could run other code than the registry has. `deployed` is
    /// the service's present task template.
    pub(super) fn pin(
        &mut self,
        client: &Client,
        spec: &mut ServiceSpec,
        deployed: Option<&TaskSpec>,
        auth: Option<&str>,
    ) -> Result<Option<Missing>> {
        let Some(container) = &mut spec.task_template.container_spec else { return Ok(None) };
        container.image = tagged(&container.image);
        let image = container.image.clone();
        if image.contains('@') || image.is_empty() {
            let is_new = !image.is_empty() && deployed.is_none_or(|task| image_of(task) != image);
            return if is_new { find_missing(client, spec, auth) } else { Ok(None) };
        }
        let (status, reason) = match self.look_up(client, &image, auth)? {
            Ok(found) => {
                container.image = format!("{image}@{}", found.descriptor.digest);
                if !found.platforms.is_empty() {
                    let placement = spec.task_template.placement.get_or_insert_default();
                    placement.platforms = found.platforms.iter().map(platform).collect();
                }
                return Ok(None);
            }
            Err(error) => (error.status, error.message.clone()),
        };
        let is_answer = matches!(status, StatusCode::NOT_FOUND | StatusCode::FORBIDDEN);
        // Nodes may have been given an image without a registry by hand, and its name then leads to Docker Hub.
        let is_of_registry = names_registry(&image) || deployed.is_some_and(|task| image_of(task).contains('@'));
        let missing = match is_answer {
            true => find_missing(client, spec, auth)?,
            false => is_of_registry.then(|| Missing(format!("the registry of image {image} has failed: {reason}"))),
        };
        if missing.is_some() {
            return Ok(missing);
        }
        self.note(format!(
            "{reason}\nimage {image} could not be accessed on a registry to record\nits digest. Each node will access {image} independently,\npossibly leading to different nodes running different\nversions of the image.\n"
        ));
        Ok(None)
    }

    /// Prints the warnings about failed lookups.
    pub(super) fn warn(&self) {
        self.warnings.iter().for_each(|warning| warn(warning));
    }

    fn note(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    fn look_up(
        &mut self,
        client: &Client,
        image: &str,
        auth: Option<&str>,
    ) -> Result<&Result<types::Distribution, ApiError>> {
        Ok(match self.lookups.entry((image.to_owned(), auth.map(str::to_owned))) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) if self.built.contains_key(image) => new.insert(Ok(self.built[image].clone())),
            Entry::Vacant(new) => {
                new.insert(match client.get_with(&format!("/distribution/{image}/json"), &headers(auth)) {
                    Ok(found) => Ok(found),
                    Err(error) => Err(error.downcast()?),
                })
            }
        })
    }
}

/// Whether a reference begins with a host. Podman puts `localhost` before the names of images that no registry has.
fn names_registry(image: &str) -> bool {
    image.split_once('/').is_some_and(|(first, _)| first.contains(['.', ':']))
}

/// The image of a task template.
pub(super) fn image_of(task: &TaskSpec) -> &str {
    task.container_spec.as_ref().map_or("", |container| &container.image)
}

/// Gives a task template the deployed image and its platforms.
pub(super) fn keep(task: &mut TaskSpec, deployed: &TaskSpec) {
    image_of(deployed).clone_into(&mut task.container_spec.get_or_insert_default().image);
    if let Some(placement) = &deployed.placement {
        task.placement.get_or_insert_default().platforms.clone_from(&placement.platforms);
    }
}

/// Asks the swarm whether its nodes can do without the registry.
pub(super) fn find_missing(client: &Client, spec: &ServiceSpec, auth: Option<&str>) -> Result<Option<Missing>> {
    let Err(error) = client.post_empty_with("/mesh/validate/image", spec, &headers(auth)) else { return Ok(None) };
    let ApiError { status, message } = error.downcast()?;
    // dockerd answers 404.
    Ok((status == StatusCode::BAD_REQUEST).then_some(Missing(message)))
}

/// Omits the architecture `arm`, as the docker CLI does: an image for one ARM variant may run on others.
fn platform(platform: &types::ImagePlatform) -> types::Platform {
    let architecture = if platform.architecture == "arm" { String::new() } else { platform.architecture.clone() };
    types::Platform { architecture, os: platform.os.clone(), ..types::Platform::default() }
}
