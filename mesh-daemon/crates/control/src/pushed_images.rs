//! The records of the images that the managers keep, and the specs that name them.

use std::sync::Arc;

use mesh_model::pushed_image::{ImageParts, MAX_PUSHED_IMAGES, PushedImage, pinned_digest};
use mesh_store::{Tables, Tx, retention};
use oci_spec::distribution::Reference;

use crate::{Error, types};

/// The pushed image that a reference names. It takes precedence over a registry's.
pub fn find<'a>(view: &'a Tables, reference: &str) -> Option<&'a Arc<PushedImage>> {
    if let Some(digest) = pinned_digest(reference) {
        return view.pushed_images().by_name(digest).next();
    }
    let name = qualified(reference).filter(|_| !view.pushed_images().is_empty())?;
    // Two managers may have tagged at once.
    view.pushed_images()
        .iter()
        .filter(|image| image.is_tagged && image.name == name)
        .max_by_key(|image| image.meta.version)
}

/// Pins a service's tag if it is that of a pushed image.
pub(crate) fn pin(view: &Tables, spec: &mut types::ServiceSpec) {
    let Some(image) = spec.task_template.container_spec.as_mut().map(|container| &mut container.image) else { return };
    if let Some(pushed) = find(view, image).filter(|_| pinned_digest(image).is_none()) {
        *image = format!("{image}@{}", pushed.parts.digest);
    }
}

/// Gives an image its name, which another one may lose.
pub fn record(tx: &mut Tx, image: &PushedImage) -> Result<(), Error> {
    let named: Vec<_> = tx.pushed_images().iter().filter(|other| other.name == image.name).cloned().collect();
    for other in named {
        if other.parts.digest == image.parts.digest {
            tx.remove::<PushedImage>(other.id)?;
        } else if other.is_tagged {
            tx.modify::<PushedImage>(other.id, |other| other.is_tagged = false)?;
        }
    }
    if tx.pushed_images().len() >= MAX_PUSHED_IMAGES {
        let fix = "remove some with `meshctl image rm --pushed`";
        return Err(Error::bad(format!("the swarm has {MAX_PUSHED_IMAGES} pushed images, which is the limit: {fix}")));
    }
    Ok(tx.create(image.clone())?)
}

/// The whole name, with registry and tag. None if it is invalid or has a digest.
pub fn qualified(name: &str) -> Option<String> {
    name.parse::<Reference>().ok().filter(|name| name.digest().is_none()).map(|name| name.whole())
}

/// Refuses an image that no node can run.
pub fn check_architectures(view: &Tables, name: &str, parts: &ImageParts) -> Result<(), Error> {
    let machines = view.nodes().iter().filter_map(|node| node.description.as_ref());
    let nodes: std::collections::BTreeSet<_> =
        machines.map(|machine| types::image_architecture(&machine.platform.architecture)).collect();
    if nodes.iter().any(|architecture| parts.configs.contains_key(*architecture)) {
        return Ok(());
    }
    let has = Vec::from_iter(parts.configs.keys().map(String::as_str)).join(", ");
    let needs = Vec::from_iter(nodes.iter().map(|architecture| format!("linux/{architecture}"))).join(",");
    Err(Error::bad(format!("image {name} is for {has}, which no node is: build it with --platform {needs}")))
}

/// Frees a name. An image that is in use stays without it; an image that is named by its digest must be unused.
pub fn remove(tx: &mut Tx, name: &str) -> Result<(), Error> {
    let image = find(tx, name).cloned().ok_or_else(|| Error::not_found("pushed image", name))?;
    match retention::image_users(tx).remove(image.parts.digest.as_str()) {
        None => Ok(tx.remove::<PushedImage>(image.id)?),
        Some(user) if pinned_digest(name).is_some() => Err(Error::bad(format!("image {name} is used by {user}"))),
        Some(_) => Ok(tx.modify::<PushedImage>(image.id, |image| image.is_tagged = false)?),
    }
}
