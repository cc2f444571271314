//! `GET /images/NAME/json` and `GET /images/NAME/history`, from the image configuration.

use jiff::Timestamp;
use mesh_images::{ARCHITECTURE, ImageDetails, ImageSummary};
use serde_json::{Value, json};

use super::{digests, tags};
use crate::types;

/// Go's zero time.
const NEVER: &str = "0001-01-01T00:00:00Z";

pub(super) fn inspect(image: &ImageSummary, details: &ImageDetails) -> types::ImageDetails {
    let file = &details.configuration;
    // Clients index these fields without checking for them.
    let mut config = json!({
        "User": "", "Env": null, "Cmd": null, "Volumes": null, "WorkingDir": "", "Entrypoint": null, "OnBuild": null,
        "Labels": null,
    });
    for (name, value) in file["config"].as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
        let is_word = value.is_string() && matches!(name.as_str(), "Cmd" | "Entrypoint");
        config[name] = if is_word { json!([value]) } else { value.clone() };
    }
    let layers = file["rootfs"]["diff_ids"].as_array().into_iter().flatten().map(text).collect();
    let last_step = file["history"].as_array().and_then(|steps| steps.last()).unwrap_or(&Value::Null);
    let last_tag_time = image.tagged.map_or_else(|| NEVER.to_owned(), |tagged| tagged.to_string());
    types::ImageDetails {
        id: image.id.to_string(),
        repo_tags: tags(image),
        repo_digests: digests(image),
        comment: text(file.get("comment").unwrap_or(&last_step["comment"])),
        created: image.created.clone().unwrap_or_default(),
        docker_version: text(&file["docker_version"]),
        author: text(&file["author"]),
        config,
        // The runtime stores only this host's platform.
        architecture: ARCHITECTURE.to_owned(),
        variant: text(&file["variant"]),
        os: "linux".to_owned(),
        size: image.bytes(),
        graph_driver: json!({ "Name": "overlay2", "Data": {} }),
        root_fs: types::ImageRootFs { kind: "layers".to_owned(), layers, ..types::ImageRootFs::default() },
        metadata: types::ImageMetadata { last_tag_time, ..types::ImageMetadata::default() },
        ..types::ImageDetails::default()
    }
}

/// The build steps, newest first. A layer that no step describes gets a row with only its size.
pub(super) fn history(image: &ImageSummary, details: &ImageDetails) -> Vec<types::ImageHistory> {
    let row = |step: &Value, size| types::ImageHistory {
        id: "<missing>".to_owned(),
        created: text(&step["created"]).parse().map_or(0, Timestamp::as_second),
        created_by: text(&step["created_by"]),
        size,
        comment: text(&step["comment"]),
        ..types::ImageHistory::default()
    };
    let (mut sizes, mut rows) = (details.layer_bytes.iter().copied(), Vec::new());
    for step in details.configuration["history"].as_array().into_iter().flatten() {
        let is_empty = step["empty_layer"].as_bool().unwrap_or_default();
        rows.push(row(step, if is_empty { 0 } else { sizes.next().unwrap_or_default() }));
    }
    rows.extend(sizes.map(|size| row(&Value::Null, size)));
    rows.reverse();
    if let Some(top) = rows.first_mut() {
        top.id = image.id.to_string();
        top.tags = Some(tags(image));
    }
    rows
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
