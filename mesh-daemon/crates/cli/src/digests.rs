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

/// Why no node could get an image.
pub(super) struct Missing(pub(super) String);

impl Digests {
    /// Pins the image to its current digest, so that all nodes run the same image, and sets the supported platforms.
    ///
    /// If the lookup fails, the tag stays for the nodes to resolve. Where they may be unable to, the `deployed` digest of the
    /// same tag is kept instead: a node that has pulled it does not know it by its tag.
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
            return Ok(None);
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
        let missing = if is_answer { find_missing(client, spec, auth)? } else { None };
        let pinned = deployed.filter(|task| image_of(task).starts_with(&format!("{image}@")));
        if let Some(deployed) = pinned.filter(|_| !is_answer || missing.is_some()) {
            keep(&mut spec.task_template, deployed);
            self.note(format!("image {image} keeps its deployed digest, even if the tag has moved: {reason}"));
            return Ok(None);
        }
        self.note(format!(
            "{reason}\nimage {image} could not be accessed on a registry to record\nits digest. Each node will access {image} independently,\npossibly leading to different nodes running different\nversions of the image.\n"
        ));
        Ok(missing)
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
