//! Images that the managers keep. A mesh extension.

use std::collections::BTreeMap;

use super::wire;

wire! {
    /// `Tagged` is false once a later push has taken the name. `Configs` has the configuration's digest for each architecture,
    /// and `UsedBy` one thing that needs the image.
    PushedImage {
        name "Name": String,
        is_tagged "Tagged": bool,
        digest "Digest": String,
        configs "Configs": BTreeMap<String, String>,
        size "Size": u64,
        pushed_at "PushedAt": String,
        used_by "UsedBy": String,
    }
    /// The blobs of an image, or those of them that a manager lacks. A layer's digest is its diff id.
    BlobList {
        digests "Digests": Vec<String>,
    }
    /// The request that ends a push: the name, and the digest of a configuration for each architecture.
    ImagePush {
        name "Name": String,
        configs "Configs": Vec<String>,
    }
}

/// A node's architecture (`uname -m`) as images name it.
#[must_use]
pub fn image_architecture(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
