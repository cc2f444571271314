//! Images of one node.

use super::{ErrorBody, Labels, wire};

wire! {
    ImageSummary {
        id "Id": String,
        parent_id "ParentId": String,
        repo_tags "RepoTags": Vec<String>,
        repo_digests "RepoDigests": Vec<String>,
        created "Created": i64,
        size "Size": u64,
        shared_size "SharedSize": i64,
        labels "Labels": Option<Labels>,
        containers "Containers": i64,
    }
    ImageDetails {
        id "Id": String,
        repo_tags "RepoTags": Vec<String>,
        repo_digests "RepoDigests": Vec<String>,
        parent "Parent": String,
        comment "Comment": String,
        created "Created": String,
        docker_version "DockerVersion"?: String,
        author "Author": String,
        config "Config": serde_json::Value,
        architecture "Architecture": String,
        variant "Variant"?: String,
        os "Os": String,
        size "Size": u64,
        graph_driver "GraphDriver": serde_json::Value,
        root_fs "RootFS": ImageRootFs,
        metadata "Metadata": ImageMetadata,
        identity "Identity"?: Option<serde_json::Value>,
    }
    ImageRootFs {
        kind "Type": String,
        layers "Layers"?: Vec<String>,
    }
    ImageMetadata {
        last_tag_time "LastTagTime": String,
    }
    /// One build step of an image.
    ImageHistory {
        id "Id": String,
        created "Created": i64,
        created_by "CreatedBy": String,
        tags "Tags": Option<Vec<String>>,
        size "Size": u64,
        comment "Comment": String,
    }
    /// One entry of the response to an image removal.
    ImageRemoved {
        untagged "Untagged"?: String,
        deleted "Deleted"?: String,
    }
    /// Registry credentials.
    AuthConfig {
        username "username"?: String,
        password "password"?: String,
        server_address "serveraddress"?: String,
        identity_token "identitytoken"?: String,
        registry_token "registrytoken"?: String,
    }
    AuthResponse {
        status "Status": String,
        identity_token "IdentityToken": String,
    }
    /// One line of a progress stream: a status or an error.
    Progress {
        stream "stream"?: String,
        status "status"?: String,
        id "id"?: String,
        error "error"?: String,
        error_detail "errorDetail"?: Option<ErrorBody>,
    }
}

/// Extracts `HOST[:PORT]` from a registry address such as `https://HOST/v1/`. An empty address means Docker Hub.
#[must_use]
pub fn registry_host(address: &str) -> String {
    let address = address.trim().to_ascii_lowercase();
    let bare = address.strip_prefix("https://").or_else(|| address.strip_prefix("http://")).unwrap_or(&address);
    match bare.split('/').next().unwrap_or_default() {
        "" | "docker.io" | "index.docker.io" | "registry-1.docker.io" => "index.docker.io".to_owned(),
        host => host.to_owned(),
    }
}
