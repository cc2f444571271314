//! `GET /images/json` with its filters, and the disk usage of images.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Extension, State};
use jiff::Timestamp;
use mesh_images::{Digest, ImageSummary, repository};
use mesh_runtime::Status;

use super::pattern::Pattern;
use super::{Api, all, created, digests, select, tags};
use crate::http::error::Error;
use crate::http::filters::Filters;
use crate::http::query::Params;
use crate::http::version::{IMAGES_COUNT_CONTAINERS, Version};
use crate::{ApiContext, runtime_error, types};

pub(super) const FILTERS: &[&str] = &["before", "dangling", "label", "label!", "reference", "since", "until"];

pub(crate) async fn list(
    State(api): Api,
    Extension(version): Extension<Version>,
    params: Params,
) -> Result<Json<Vec<types::ImageSummary>>, Error> {
    let filters = params.filters(FILTERS)?;
    let images = all(&api).await?;
    let parts = params.flag("shared-size").then(|| parts(&images));
    let rows = filter(&images, &filters, api.node.now())?.into_iter().map(|(image, row)| match &parts {
        Some(parts) => types::ImageSummary { shared_size: shared(image, parts), ..row },
        None => row,
    });
    let mut rows: Vec<_> = rows.collect();
    if version >= IMAGES_COUNT_CONTAINERS {
        let containers = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
        rows.iter_mut().for_each(|row| row.containers = count(&containers, &row.id));
    }
    Ok(Json(rows))
}

fn count(containers: &[Status], image: &str) -> i64 {
    containers.iter().filter(|one| one.image_id == image).count().try_into().unwrap_or(i64::MAX)
}

/// The matching images with their rows, newest first. A row has only the names that match `reference`.
pub(super) fn filter<'a>(
    images: &'a [ImageSummary],
    filters: &Filters,
    now: Timestamp,
) -> Result<Vec<(&'a ImageSummary, types::ImageSummary)>, Error> {
    let times = |key: &str| -> Result<Vec<_>, Error> {
        filters.values(key).iter().map(|name| select(images, name).map(created)).collect()
    };
    let before = times("before")?.into_iter().fold(filters.until(now)?, Timestamp::min);
    let since = times("since")?.into_iter().max();
    let dangling = filters.truth("dangling")?;
    let patterns =
        filters.values("reference").iter().map(|text| Pattern::parse(text)).collect::<Result<Vec<_>, _>>()?;
    let is_wanted = |name: &String| patterns.iter().any(|one| one.matches(name) || one.matches(repository(name)));
    let fits = |image: &&ImageSummary| {
        created(image) < before
            && since.is_none_or(|since| since < created(image))
            && dangling.is_none_or(|dangling| dangling == tags(image).is_empty())
            && filters.prunes(&image.labels)
    };
    let mut rows: Vec<_> = images.iter().filter(fits).map(|image| (image, summary(image))).collect();
    if !patterns.is_empty() {
        rows.retain_mut(|(_, row)| {
            row.repo_tags.retain(is_wanted);
            let is_of_tag = |digest: &str| row.repo_tags.iter().any(|tag| repository(tag) == repository(digest));
            row.repo_digests.retain(|digest| is_wanted(digest) || is_of_tag(digest));
            !row.repo_tags.is_empty() || !row.repo_digests.is_empty()
        });
    }
    rows.sort_by(|(_, a), (_, b)| b.created.cmp(&a.created).then_with(|| a.repo_tags.cmp(&b.repo_tags)));
    Ok(rows)
}

/// All images with their container counts, and their total size in bytes.
pub(crate) async fn used(api: &ApiContext) -> Result<(Vec<types::ImageSummary>, u64), Error> {
    let images = all(api).await?;
    let containers = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    let parts = parts(&images);
    let used = |image: &ImageSummary| {
        let counted = count(&containers, &image.id.to_string());
        let shared_size = shared(image, &parts);
        types::ImageSummary { containers: counted, shared_size, ..summary(image) }
    };
    Ok((images.iter().map(used).collect(), total_bytes(&images)))
}

/// The size of the images, with shared content counted once.
pub(super) fn total_bytes(images: &[ImageSummary]) -> u64 {
    parts(images).values().map(|(bytes, _)| bytes).sum()
}

/// The size and reference count of each distinct blob and layer.
pub(super) fn parts(all: &[ImageSummary]) -> BTreeMap<&Digest, (u64, usize)> {
    let mut parts = BTreeMap::new();
    for (part, bytes) in all.iter().flat_map(|image| &image.parts) {
        parts.entry(part).or_insert((*bytes, 0)).1 += 1;
    }
    parts
}

/// Bytes that the image shares with other images.
pub(super) fn shared(image: &ImageSummary, parts: &BTreeMap<&Digest, (u64, usize)>) -> i64 {
    let have = |part: &Digest| parts.get(part).is_some_and(|(_, images)| *images > 1);
    image
        .parts
        .iter()
        .filter(|(part, _)| have(part))
        .map(|(_, bytes)| bytes)
        .sum::<u64>()
        .try_into()
        .unwrap_or(i64::MAX)
}

fn summary(image: &ImageSummary) -> types::ImageSummary {
    types::ImageSummary {
        id: image.id.to_string(),
        repo_tags: tags(image),
        repo_digests: digests(image),
        created: created(image).as_second(),
        labels: (!image.labels.is_empty()).then(|| image.labels.clone()),
        size: image.bytes(),
        // Docker's value for "not calculated".
        shared_size: -1,
        containers: -1,
        ..types::ImageSummary::default()
    }
}
