//! The [mark](Mark) beside a volume's files, and the node's report of its copies. The mark is in the volume's own directory, with both
//! runtimes, so it goes when the volume is removed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mesh_base::atomic_file;
use mesh_model::volume::{FoundCopy, Mark, Use};

use crate::{Runtime, RuntimeError};

/// Length of a generated volume name. No service finds such a volume again.
const GENERATED_NAME_LEN: usize = 64;

/// Tasks that share a volume start at the same time.
static WRITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// Held while a move creates and marks a volume, and while a prune looks at one and removes it.
pub static ARRIVING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

fn path(data: &Path) -> PathBuf {
    data.with_file_name("mesh-mark.json")
}

/// The mark beside a volume's data directory. One that cannot be read says nothing.
#[must_use]
pub fn read(data: &Path) -> Mark {
    atomic_file::read_json(&path(data)).ok().flatten().unwrap_or_default()
}

/// Changes a mark durably.
///
/// # Errors
/// It cannot be written. It is then removed, because an older one would make the copy pass for outdated.
pub fn change(data: &Path, change: impl FnOnce(&mut Mark)) -> io::Result<()> {
    let _alone = WRITING.lock();
    let (before, path) = (read(data), path(data));
    let mut mark = before.clone();
    change(&mut mark);
    match mark {
        _ if mark == before => Ok(()),
        _ if mark == Mark::default() => atomic_file::remove(&path),
        _ => atomic_file::write(&path, &serde_json::to_vec(&mark)?, 0o600)
            .inspect_err(|_| drop(atomic_file::remove(&path))),
    }
}

/// Whether a data directory has anything in it. One that cannot be read may have.
#[must_use]
pub fn has_files(data: &Path) -> bool {
    match fs::read_dir(data) {
        Ok(mut entries) => entries.any(|entry| !entry.is_ok_and(|it| it.file_name() == "lost+found")),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Whether this is the name of an anonymous volume.
#[must_use]
pub fn is_generated(name: &str) -> bool {
    name.len() == GENERATED_NAME_LEN && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The file that keeps a volume from being removed while an import can be undone.
#[must_use]
pub fn hold(data: &Path) -> PathBuf {
    data.with_file_name("mesh-import")
}

/// The [hold] on a volume that an undo of an import would give back to Docker.
pub async fn find_hold(runtime: &Runtime, volume: &str) -> Option<PathBuf> {
    let (data, _) = runtime.find_volume(volume).await.ok()??;
    Some(hold(&data)).filter(|file| file.exists())
}

/// Whether a prune leaves a volume alone: an import holds it, it is a standby copy, a move has brought files with which no container has started yet, or it says
/// where a move has taken its files.
pub async fn is_spared(runtime: &Runtime, volume: &str) -> bool {
    let Ok(Some((data, _))) = runtime.find_volume(volume).await else { return false };
    let look = move || {
        let mark = read(&data);
        Ok(mark.incoming.is_some()
            || mark.moved_to.is_some()
            || hold(&data).exists()
            || mesh_transfer::Standby::new(&data).exists())
    };
    crate::oci::blocking(look).await.unwrap_or(true)
}

/// Checks that a standalone container would not take an emptied volume for the data.
///
/// # Errors
/// A sentence for the user: a move has taken the files of one of these volumes away.
pub async fn check_not_moved(runtime: &Runtime, volumes: &[String]) -> Result<(), String> {
    for volume in volumes {
        let Ok(Some((data, _))) = runtime.find_volume(volume).await else { continue };
        let moved_to = crate::oci::blocking(move || Ok(read(&data).moved_to.filter(|_| !has_files(&data)))).await;
        if let Ok(Some(node)) = moved_to {
            let node = if node.is_empty() { "another node".to_owned() } else { format!("node {node}") };
            return Err(format!(
                "volume {volume} has moved to {node}: run the container there, or run `docker volume create {volume}` to use an \
                 empty volume here"
            ));
        }
    }
    Ok(())
}

/// Records that a container is about to write to a volume.
///
/// # Errors
/// The volume cannot be found, or its mark cannot be written.
pub async fn add_use(runtime: &Runtime, volume: &str, user: Use) -> Result<(), RuntimeError> {
    change_named(runtime, volume, |mark, _| mark.add(user)).await
}

/// Records that a user has created a volume, which may exist already. One with files says nothing about starting empty.
///
/// # Errors
/// The volume cannot be found, or its mark cannot be written.
pub async fn note_creation(runtime: &Runtime, volume: &str) -> Result<(), RuntimeError> {
    change_named(runtime, volume, |mark, data| (mark.moved_to, mark.is_created) = (None, !has_files(data))).await
}

async fn change_named(
    runtime: &Runtime,
    volume: &str,
    edit: impl FnOnce(&mut Mark, &Path) + Send + 'static,
) -> Result<(), RuntimeError> {
    let Some((data, _)) = runtime.find_volume(volume).await? else { return Ok(()) };
    crate::oci::blocking(move || change(&data, |mark| edit(mark, &data)).map_err(RuntimeError::file("mark", &data)))
        .await
}

/// The node's volumes whose names are wanted. What a move has left empty counts as removed.
///
/// # Errors
/// The runtime cannot list them.
pub async fn copies(runtime: &Runtime, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<FoundCopy>, RuntimeError> {
    let mut found = Vec::new();
    for (name, running) in runtime.volume_users().await? {
        if is_wanted(&name) && !is_generated(&name) {
            found.extend(runtime.find_volume(&name).await?.map(|(data, spec)| (name, running, data, spec)));
        }
    }
    let look = move || {
        let copies = found.into_iter().filter_map(|(name, running, data, spec)| {
            let has_files = !spec.options.contains_key("device") && has_files(&data);
            let Mark { uses, moved_to, is_created, .. } = read(&data);
            (has_files || moved_to.is_none()).then_some(FoundCopy { name, has_files, is_created, uses, running })
        });
        Ok(copies.collect())
    };
    crate::oci::blocking(look).await
}
