//! `meshctl cp`: copies files between this machine and a container, by the rules of `docker cp`.
//!
//! It differs in two ways. A source that is a symbolic link is followed, and uploaded files get the owner that fits their place.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use hyper::{HeaderMap, Method};
use serde::Deserialize;

use super::client::{Client, escape, is_not_found};
use super::columns::warn;
use super::container;
use crate::types;

/// Stands for a tar archive on stdin or stdout.
const STDIO: &str = "-";
/// Ends a source of which only the content is copied.
const CONTENT: &str = "/.";
/// The bit of a directory in Go's `os.FileMode`.
const DIRECTORY_BIT: u32 = 1 << 31;

#[derive(clap::Args)]
pub(super) struct Args {
    /// A local path, "-" for a tar archive on STDIN, or SERVICE:PATH with a service, SERVICE.SLOT or container.
    source: String,
    /// The same; one of the two is in a container.
    destination: String,
}

/// What the API tells of a path.
#[derive(Deserialize)]
struct PathStat {
    mode: u32,
    #[serde(default, rename = "linkTarget")]
    link_target: String,
}

/// The files of a container.
struct Files<'a> {
    client: &'a Client,
    container: String,
}

pub(super) fn run(client: &Client, Args { source, destination }: &Args) -> Result<()> {
    let files = |name: &str| {
        let found = container::find_running(client, name)?;
        // The other replicas have files of their own.
        if found.name.starts_with(&format!("/{name}.")) && !name.contains('.') {
            warn(&format!("Using {}", container::slot_name(&found)));
        }
        anyhow::Ok(Files { client, container: found.id })
    };
    match (split(source), split(destination)) {
        (Some((name, path)), None) => files(name)?.download(path, destination),
        (None, Some((name, path))) => files(name)?.upload(source, path),
        (Some(_), Some(_)) => bail!("copying between containers is not supported"),
        (None, None) => bail!("one of the two paths must be in a container, as in web:/etc/hosts"),
    }
}

/// The container and the path in it. A local path with a colon begins with a dot or a slash.
fn split(argument: &str) -> Option<(&str, &str)> {
    argument.split_once(':').filter(|_| !argument.starts_with(['.', '/']))
}

impl Files<'_> {
    fn url(&self, path: &str) -> String {
        format!("/containers/{}/archive?path={}", self.container, escape(path))
    }

    /// The path to which a link leads, and whether that is a directory. None if there is nothing.
    fn resolve(&self, path: &str) -> Result<Option<(String, bool)>> {
        let stat = |path: &str| match self.client.download(Method::HEAD, &self.url(path)) {
            Ok((headers, _)) => path_stat(&headers).map(Some),
            Err(error) if is_not_found(&error) => Ok(None),
            // The answer to HEAD has no words.
            Err(error) => Err(self.client.download(Method::GET, &self.url(path)).err().unwrap_or(error)),
        };
        let (path, found) = match stat(path)? {
            Some(PathStat { link_target, .. }) if !link_target.is_empty() => {
                let target = Path::new(path).with_file_name("").join(link_target).display().to_string();
                let found = stat(&target)?;
                (target, found)
            }
            found => (path.to_owned(), found),
        };
        Ok(found.map(|found| (path, found.mode & DIRECTORY_BIT != 0)))
    }

    fn download(&self, source: &str, destination: &str) -> Result<()> {
        let plain = source.strip_suffix(CONTENT).unwrap_or(source);
        let (path, is_directory) = self.resolve(plain)?.with_context(|| format!("the container has no {source}"))?;
        ensure!(Path::new(&path).file_name().is_some(), "name a file or a directory below the container's root");
        let (_, mut archive) = self.client.download(Method::GET, &self.url(&path))?;
        if destination == STDIO {
            return Ok(io::copy(&mut archive, &mut io::stdout().lock()).map(drop)?);
        }
        let mut target = PathBuf::from(destination);
        if !target.is_dir() {
            ensure!(is_directory || !destination.ends_with('/'), "the directory {destination} does not exist");
            ensure!(!is_directory || !target.exists(), "cannot copy a directory to the file {destination}");
        } else if plain == source {
            target.extend(Path::new(plain).file_name());
        }
        unpack(archive.until_signal()?, &target).with_context(|| format!("copy to {destination}"))
    }

    fn upload(&self, source: &str, destination: &str) -> Result<()> {
        let url = |directory: &str| format!("{}&copyUIDGID=true&mesh-keep-owners=true", self.url(directory));
        if source == STDIO {
            return self.client.upload_by(Method::PUT, &url(destination), io::stdin()).map(drop);
        }
        let local = fs::canonicalize(source).with_context(|| format!("open {source}"))?;
        let (directory, name) = match self.resolve(destination)? {
            Some((directory, true)) if source.ends_with(CONTENT) || source == "." => (PathBuf::from(directory), None),
            Some((directory, true)) => {
                (directory.into(), Path::new(source).file_name().or(local.file_name()).map(PathBuf::from))
            }
            Some((_, false)) if local.is_dir() => bail!("cannot copy a directory to the file {destination}"),
            None if destination.ends_with('/') && !local.is_dir() => {
                bail!("the container has no directory {destination}")
            }
            found => {
                let path = Path::new("/").join(found.map_or_else(|| destination.to_owned(), |(path, _)| path));
                (path.with_file_name(""), path.file_name().map(PathBuf::from))
            }
        };
        let (reader, writer) = io::pipe()?;
        let packing = std::thread::spawn(move || pack(&local, &name.unwrap_or_default(), writer));
        self.client.upload_by(Method::PUT, &url(&directory.display().to_string()), reader)?;
        packing.join().ok().context("pack the files")?.with_context(|| format!("read {source}"))
    }
}

fn path_stat(headers: &HeaderMap) -> Result<PathStat> {
    let encoded = headers.get("X-Docker-Container-Path-Stat").and_then(|header| header.to_str().ok());
    Ok(serde_json::from_slice(
        &encoded.and_then(types::base64::decode).context("the daemon has not described the path")?,
    )?)
}

/// An empty `name` packs the content of a directory.
#[expect(clippy::disallowed_methods, reason = "the files are the user's own, and no container changes them")]
fn pack(path: &Path, name: &Path, to: impl io::Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::BufWriter::new(to));
    archive.follow_symlinks(false);
    archive.sparse(false);
    if path.is_dir() { archive.append_dir_all(name, path) } else { archive.append_path_with_name(path, name) }?;
    io::Write::flush(&mut archive.into_inner()?)
}

/// Unpacks an archive with one top entry beside `target`, and only then moves that there. So a copy that breaks off replaces nothing.
fn unpack(mut archive: impl Read, target: &Path) -> Result<()> {
    let beside = if target.is_dir() {
        target
    } else {
        target.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))
    };
    ensure!(beside.is_dir(), "the directory {} does not exist", beside.display());
    let staged = tempfile::Builder::new().prefix(".meshctl-").tempdir_in(beside)?;
    extract(&mut archive, staged.path())?;
    // An error of the node may follow the last whole entry.
    io::copy(&mut archive, &mut io::sink())?;
    let top = fs::read_dir(staged.path())?.next().context("the archive is empty")??;
    let mut moves = vec![(top.path(), target.to_owned())];
    while let Some((from, to)) = moves.pop() {
        // An earlier copy may have left a link of the container's choice, which must not be followed.
        let is_directory = |path: &Path| fs::symlink_metadata(path).is_ok_and(|found| found.is_dir());
        if is_directory(&from) && (is_directory(&to) || to == target && to.is_dir()) {
            for entry in fs::read_dir(from)? {
                let entry = entry?;
                moves.push((entry.path(), to.join(entry.file_name())));
            }
        } else {
            fs::rename(from, &to).with_context(|| format!("write {}", to.display()))?;
        }
    }
    Ok(())
}

/// Directories come last, the deepest first, because their modes may forbid writing.
fn extract(archive: impl Read, into: &Path) -> Result<()> {
    let (mut archive, mut directories) = (tar::Archive::new(archive), Vec::new());
    for entry in archive.entries()? {
        let mut entry = entry?;
        let (kind, name) = (entry.header().entry_type(), entry.path()?.into_owned());
        // A container must not put a device on this machine.
        ensure!(!kind.is_block_special() && !kind.is_character_special(), "{name:?} is a device");
        if kind.is_dir() {
            directories.push(entry);
        } else if entry.unpack_in(into)? && kind.is_fifo() {
            // The tar crate has made an empty file of it.
            let path = into.join(name.strip_prefix("/").unwrap_or(&name));
            let permissions = fs::symlink_metadata(&path)?.permissions();
            fs::remove_file(&path)?;
            nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRUSR)?;
            fs::set_permissions(&path, permissions)?;
        }
    }
    Ok(directories.iter_mut().rev().try_for_each(|directory| directory.unpack_in(into).map(drop))?)
}

#[test]
fn a_copy_joins_what_is_there_and_follows_no_link_out() {
    let (from, to, outside) = [(); 3].map(|()| tempfile::tempdir().unwrap()).into();
    for (root, file, text) in
        [(&from, "sub/new", "new"), (&from, "both", "later"), (&to, "sub/old", "old"), (&to, "both", "earlier")]
    {
        let root: &tempfile::TempDir = root;
        fs::create_dir_all(root.path().join("sub")).unwrap();
        fs::write(root.path().join(file), text).unwrap();
    }
    nix::unistd::mkfifo(&from.path().join("pipe"), nix::sys::stat::Mode::S_IRUSR).unwrap();
    let copy = || {
        let mut archive = Vec::new();
        pack(from.path(), Path::new("top"), &mut archive).unwrap();
        unpack(&archive[..], to.path())
    };
    copy().unwrap();
    assert_eq!(
        ["sub/new", "sub/old", "both"].map(|file| fs::read_to_string(to.path().join(file)).unwrap()),
        ["new", "old", "later"]
    );
    assert!(std::os::unix::fs::FileTypeExt::is_fifo(&fs::metadata(to.path().join("pipe")).unwrap().file_type()));
    mesh_base::tree::remove(&to.path().join("sub")).unwrap();
    std::os::unix::fs::symlink(outside.path(), to.path().join("sub")).unwrap();
    assert!(copy().is_err() && fs::read_dir(outside.path()).unwrap().next().is_none());
}
