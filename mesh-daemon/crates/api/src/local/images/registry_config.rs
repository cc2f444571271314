//! The registry settings that `docker info` shows.

use mesh_base::cidr::Cidr;
use mesh_images::{DOCKER_HUB, RegistryOptions};
use serde_json::json;

use crate::types;

const LOOPBACK: [&str; 2] = ["::1/128", "127.0.0.0/8"];

pub(crate) fn registry_config(options: &RegistryOptions) -> types::RegistryConfig {
    let (ranges, hosts): (Vec<_>, Vec<_>) =
        options.insecure.iter().map(String::as_str).partition(|listed| listed.parse::<Cidr>().is_ok());
    let mirrors = |name: &str| -> Vec<String> {
        options.mirrors.iter().filter(|mirror| mirror.registry == name).map(|mirror| mirror.url.to_string()).collect()
    };
    let index = |name: &str| {
        let (is_secure, is_official) = (!hosts.contains(&name), name == DOCKER_HUB);
        (
            name.to_owned(),
            json!({ "Name": name, "Mirrors": mirrors(name), "Secure": is_secure, "Official": is_official }),
        )
    };
    let mirrored = options.mirrors.iter().map(|mirror| mirror.registry.as_str());
    types::RegistryConfig {
        insecure_registry_cidrs: LOOPBACK.into_iter().chain(ranges).map(str::to_owned).collect(),
        index_configs: hosts.iter().copied().chain(mirrored).chain([DOCKER_HUB]).map(index).collect(),
        mirrors: mirrors(DOCKER_HUB),
        ..types::RegistryConfig::default()
    }
}
