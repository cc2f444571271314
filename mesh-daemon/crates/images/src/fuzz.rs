//! The fuzz target for the manifests and configurations that a registry sends.

use std::fs;

use mesh_fuzz::Target;
use serde_json::json;

use super::content::Content;
use super::manifest::{self, Document};
use super::{ARCHITECTURE, Digest, ImageConfig, MAX_LAYERS};

/// An index yields this platform. An image has few layers, volumes below the root, and a configuration that can be
/// stored. The input is a manifest, a line feed and the configuration, whose digest replaces `CONFIG`.
#[test]
fn image_manifest() {
    let blob = |kind: &str, digest: &str| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": 7});
    let digest = Digest::of(b"layer").to_string();
    let image = json!({"schemaVersion": 2, "config": blob("config.v1+json", "CONFIG"), "layers": [blob("layer.v1.tar", &digest)]});
    let config = json!({"architecture": ARCHITECTURE, "rootfs": {"diff_ids": [digest]}, "config": {
        "Cmd": "sh", "Env": ["A=1"], "Volumes": {"a/../../b": {}, "/c": {}}, "Healthcheck": {"Test": ["NONE"], "Retries": 3},
    }});
    let mut entry = blob("manifest.v1+json", &digest);
    entry["platform"] = json!({"os": "linux", "architecture": ARCHITECTURE});
    let index = json!({"schemaVersion": 2, "manifests": [blob("manifest.v1+json", &digest), entry]});
    let root = tempfile::tempdir().unwrap();
    Target::new([format!("{image}\n{config}"), index.to_string()]).mutations(1000).max_heap_bytes(4 << 20).run_text(
        move |text| {
            let (document, config) = text.split_once('\n').unwrap_or((text, ""));
            let document = document.replacen("CONFIG", &Digest::of(config.as_bytes()).to_string(), 1);
            match Document::parse("document", document.as_bytes()) {
                Ok(Document::Index(index)) => {
                    let chosen =
                        manifest::Search::default().next("image", &index).ok().map(|digest| digest.to_string());
                    let fits = |of: &oci_spec::image::Platform| {
                        [ARCHITECTURE, "386"].contains(&&*of.architecture().to_string())
                    };
                    let mut entries =
                        index.manifests().iter().filter(|entry| entry.platform().as_ref().is_none_or(fits));
                    assert!(chosen.is_none_or(|chosen| entries.any(|entry| entry.digest().to_string() == chosen)));
                }
                Ok(Document::Manifest(_)) => check_image(&Content::open(root.path()).unwrap(), &document, config),
                Err(_) => {}
            }
        },
    );
}

fn check_image(content: &Content, document: &str, config: &str) {
    let paths = [document, config].map(|text| {
        let path = content.path(&Digest::of(text.as_bytes()));
        fs::write(&path, text).unwrap();
        path
    });
    let image = manifest::read(content, &Digest::of(document.as_bytes()));
    paths.iter().try_for_each(fs::remove_file).unwrap();
    let Ok(image) = image else { return };
    assert!(image.layers.len() <= MAX_LAYERS);
    for volume in image.config.volumes.iter().flat_map(|volumes| volumes.keys()) {
        assert!(volume.starts_with('/') && volume.split('/').all(|part| part != ".."), "{volume}");
    }
    let stored: ImageConfig = serde_json::from_value(json!(image.config)).unwrap();
    assert_eq!(stored, image.config);
}
