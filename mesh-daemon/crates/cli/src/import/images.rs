//! Gives each node the images that its Docker Engine has for the services, so that nothing is pulled during the outage.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek as _, Write as _};

use anyhow::{Context as _, Result, ensure};

use super::docker::{Engine, SERVICE_LABEL, Swarm, step};
use super::image_origin::{EngineImage, Origin};
use crate::client::{ApiError, Client, is_not_found};
use crate::columns::line;
use crate::digests::image_of;
use crate::types::{Distribution, HostStep, ImageDetails, ImageSource, ImportGroup};
use crate::{push, registry};

/// An image in the engine of one node.
struct Found {
    details: ImageDetails,
    origin: Origin,
}

/// Also gives the services the caller's logins, because Docker shows nobody its own. Returns what the user should know.
pub(super) fn copy(
    mesh: &Client,
    swarm: &Swarm,
    groups: &mut [ImportGroup],
    accepted: &[String],
) -> Result<Vec<String>> {
    let mut users = BTreeMap::<_, Vec<_>>::new();
    for service in groups.iter_mut().flat_map(|it| &mut it.services) {
        users.entry(image_of(&service.spec.task_template).to_owned()).or_default().push(service);
    }
    let (mut unlogged, mut unknown) = (BTreeSet::new(), BTreeMap::new());
    for (image, services) in users {
        let auth = registry::auth(&image)?;
        let copies =
            find(mesh, swarm, &image, auth.as_deref(), &services.iter().map(|it| it.spec.name.as_str()).collect())?;
        let is_local = !copies.is_empty() && !copies.values().any(|it| matches!(it.origin, Origin::Registry(_)));
        let doubt = copies.values().find_map(|it| if let Origin::Unknown(why) = &it.origin { Some(why) } else { None });
        if let Some(why) = doubt.filter(|_| is_local && !accepted.contains(&image)) {
            unknown.insert(image, why.clone());
            continue;
        }
        let (mut name, auth) = (image.clone(), auth.filter(|_| !is_local));
        line(format!("Copying image {}", image.split('@').next().unwrap_or_default()))?;
        let is_id = image.starts_with("sha256:");
        if is_local && !is_id {
            name = push(mesh, &image, &copies).with_context(|| format!("push image {image}"))?;
        }
        let ids = to_nodes(mesh, &name, auth.as_deref(), &copies).with_context(|| format!("copy image {image}"))?;
        let name = ids.into_iter().find(|id| is_id && !id.is_empty()).unwrap_or(name);
        unlogged.extend(image.split(['@']).next().filter(|_| !is_local && auth.is_none()).map(str::to_owned));
        for service in services {
            service.auth.clone_from(&auth);
            service.spec.task_template.container_spec.get_or_insert_default().image.clone_from(&name);
        }
    }
    ensure!(
        unknown.is_empty(),
        "Docker does not say whether it has pulled these images, and neither do their registries:\n{}\n\
         Log in to those, and let meshd reach them. If no registry has an image, push it to the swarm with --accept {}",
        Vec::from_iter(unknown.iter().map(|(image, why)| format!("  {image}: {why}"))).join("\n"),
        Vec::from_iter(unknown.keys().map(String::as_str)).join(",")
    );
    let unlogged = Vec::from_iter(unlogged).join(", ");
    let advice = "If one is private, log in and deploy it with --with-registry-auth, so that other nodes can pull it";
    Ok(Vec::from_iter((!unlogged.is_empty()).then(|| format!("You have no login for {unlogged}. {advice}"))))
}

/// Has each node copy its own, all at the same time. Returns their IDs in mesh.
fn to_nodes(mesh: &Client, name: &str, auth: Option<&str>, copies: &BTreeMap<String, Found>) -> Result<Vec<String>> {
    let source = |found: &Found| {
        let Origin::Registry(digest) = &found.origin else { return None };
        let repository = registry::repository(name).to_owned();
        Some(ImageSource {
            repository,
            digest: digest.clone(),
            auth: auth.map(str::to_owned),
            ..ImageSource::default()
        })
    };
    std::thread::scope(|scope| {
        let host = &mesh.selected;
        let copying = Vec::from_iter(copies.iter().map(|(node, found)| {
            let copy = HostStep::Image { id: found.details.id.clone(), name: name.to_owned(), source: source(found) };
            scope.spawn(move || Ok(step(&Client::new(host)?, node, &copy)?.data))
        }));
        copying.into_iter().map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

/// What each of mesh's nodes has in its engine. A tag may have moved since a container was started.
fn find(
    mesh: &Client,
    swarm: &Swarm,
    image: &str,
    auth: Option<&str>,
    services: &BTreeSet<&str>,
) -> Result<BTreeMap<String, Found>> {
    let (mut copies, mut refusals) = (BTreeMap::new(), BTreeMap::<String, Option<ApiError>>::new());
    for (host, node) in swarm.hosts.values().filter_map(|it| Some((it, it.node?.to_string()))) {
        let running = host
            .containers
            .iter()
            .find(|it| it.labels.get(SERVICE_LABEL).is_some_and(|it| services.contains(it.as_str())));
        let path = format!("/images/{}/json", running.map_or(image, |it| &it.image_id));
        let details: ImageDetails = match Engine::of_node(mesh, &node).get(&path) {
            Err(error) if is_not_found(&error) => continue,
            details => details?,
        };
        let ask = |reference: &str| {
            if !refusals.contains_key(reference) {
                let found =
                    mesh.get_with::<Distribution>(&format!("/distribution/{reference}/json"), &registry::headers(auth));
                refusals.insert(reference.to_owned(), found.err().map(anyhow::Error::downcast).transpose()?);
            }
            Ok(refusals[reference].clone())
        };
        let origin = EngineImage { name: image, details: &details, engine: &host.info, has_login: auth.is_some() }
            .origin(ask)?;
        copies.insert(node, Found { details, origin });
    }
    Ok(copies)
}

/// Has the managers keep an image that is in no registry, and returns its pinned name. If the nodes disagree, each keeps its own.
fn push(mesh: &Client, image: &str, copies: &BTreeMap<String, Found>) -> Result<String> {
    let kinds = BTreeMap::from_iter(copies.iter().map(|(node, it)| (&it.details.id, (node, &it.details.architecture))));
    if BTreeSet::from_iter(kinds.values().map(|(_, it)| it)).len() < kinds.len() {
        line(format!("The nodes have different images called {image}: each keeps its own"))?;
        return Ok(image.to_owned());
    }
    let mut files = Vec::new();
    for (id, (node, _)) in kinds {
        let mut file = tempfile::tempfile().context("create a temporary file")?;
        mesh.stream(&Engine::of_node(mesh, node).path(&format!("/images/{id}/get")), |chunk| {
            Ok(file.write_all(chunk)?)
        })?;
        file.rewind()?;
        files.push(file);
    }
    let name = registry::tagged(image);
    Ok(format!("{name}@{}", push::archives(mesh, files, &name)?.descriptor.digest))
}
