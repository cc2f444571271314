//! Finds the other names that the host has for a container's [`Places`].

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::time::Duration;

use mesh_model::container::ContainerSpec;
use mesh_model::places::Places;
use mesh_runtime::{ContainerId, Runtime};

/// Maximum wait for the links in a path to be followed, which hangs while a share's server is away.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The places of a container, also behind their links. `spec` stands in if the runtime has not recorded one.
pub(crate) async fn places_of(runtime: &Runtime, container: &ContainerId, spec: ContainerSpec) -> Places {
    let assigned = spec.places();
    resolve(runtime.details(container, spec).await.map_or(assigned, |details| details.places)).await
}

/// Adds the host's other names for these places.
pub(crate) async fn resolve(spelt: Places) -> Places {
    if !spelt.0.iter().any(|place| place.is_absolute()) {
        return spelt;
    }
    let paths = spelt.0.clone();
    let resolved = tokio::task::spawn_blocking(move || Places(paths.into_iter().flat_map(spellings).collect()));
    tokio::time::timeout(RESOLVE_TIMEOUT, resolved).await.ok().and_then(Result::ok).unwrap_or(spelt)
}

/// A place, its real path, and its inode, which a bind mount of the host shares. Nothing for what holds no data: a socket, a
/// character device, or a file of the system such as /etc/localtime.
fn spellings(place: PathBuf) -> Vec<PathBuf> {
    // With a trailing slash only a directory would be found.
    let place: PathBuf = place.components().collect();
    let real = place.is_absolute().then(|| place.canonicalize().ok()).flatten();
    let Some((real, found)) = real.and_then(|real| real.metadata().ok().map(|found| (real, found))) else {
        return vec![place];
    };
    let is_of_system = found.is_file() && (real.starts_with("/etc") || real.starts_with("/usr/share"));
    if is_of_system || found.file_type().is_socket() || found.file_type().is_char_device() {
        return Vec::new();
    }
    // No volume has a space in its name. The host's root does not count. The time of birth tells a reused inode apart.
    let inode = format!("inode {} {} {:?}", found.dev(), found.ino(), found.created().ok());
    let inode = real.parent().map(|_| inode.into());
    [place, real].into_iter().chain(inode).collect()
}

#[test]
fn a_place_is_known_by_its_inode_and_a_socket_is_none() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let of = |name: &str| Places(spellings(path(name).join("")));
    std::fs::write(path("disk"), "").unwrap();
    std::os::unix::fs::symlink("disk", path("link")).unwrap();
    let (disk, link) = (of("disk"), of("link"));
    std::fs::rename(path("disk"), path("moved")).unwrap();
    assert!(disk.overlap(&link) && disk.overlap(&of("moved")) && !disk.overlap(&of("other")));
    let _socket = std::os::unix::net::UnixListener::bind(path("socket")).unwrap();
    assert_eq!([of("socket").0, spellings("/etc/passwd/".into())], [[] as [PathBuf; 0], []]);
}
