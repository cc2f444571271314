//! Volumes and paths of the node in a container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount as mount_at};
use rustix::fs::OFlags;
use serde_json::Value;

use super::bundle::Bind;
use super::rootfs::{open_below, open_inside};
use super::state_dir::{self, Record, StateDir};
use crate::atomic_file;
use crate::model::container::{Mount, MountKind};
use crate::runtime::images::{Digest, ImageConfig};
use crate::runtime::{Container, ContainerId, RuntimeError, Volume};

/// The volumes of a node.
#[derive(Clone, Debug)]
pub(super) struct Volumes {
    pub(super) root: PathBuf,
    /// What stands in for Docker's socket.
    pub(super) api: Option<PathBuf>,
    /// Held by who makes one: another container may want the same.
    pub(super) making: Arc<Mutex<()>>,
}

/// Where the files of a volume are, as in Docker.
const DATA: &str = "_data";
/// Where they are until all of them are there.
const NEW: &str = "_new";

/// Where people find Docker's socket on a node.
const DOCKER: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// What a container sees of the node.
#[derive(Debug, Default)]
pub(super) struct Mounted {
    pub(super) binds: Vec<Bind>,
    /// The names of its volumes.
    pub(super) volumes: Vec<String>,
    /// Volumes without a name of their own: they go with the container.
    pub(super) nameless: Vec<String>,
}

impl Volumes {
    /// Makes what the spec and the image want: volumes that are not there yet, with the files that the image
    /// has in their place.
    pub(super) fn mount(
        &self,
        directory: &StateDir,
        id: &str,
        container: &Container,
        image: &ImageConfig,
        mounted: &mut Mounted,
    ) -> Result<(), RuntimeError> {
        let mounts = &container.spec.mounts;
        for mount in mounts {
            target(&mount.target)?;
            let bind = match mount.kind {
                MountKind::Bind => self.bind(mount)?,
                MountKind::Volume => self.volume(directory, id, mount, mounted)?,
                // The bundle has it.
                MountKind::Tmpfs => continue,
                MountKind::Npipe => return Err(unsupported("a named pipe of Windows")),
                MountKind::Cluster => return Err(unsupported("a cluster volume")),
                MountKind::Image => return Err(unsupported("a mount of an image")),
            };
            mounted.binds.push(bind);
        }
        let taken = |path: &str| mounts.iter().any(|mount| mount.is_at(path));
        for path in image.volumes.iter().flatten().map(|(path, _)| path).filter(|path| !taken(path)) {
            let mount = Mount { target: path.clone(), ..Mount::default() };
            target(path)?;
            let bind = self.volume(directory, id, &mount, mounted)?;
            mounted.binds.push(bind);
        }
        Ok(())
    }

    fn bind(&self, mount: &Mount) -> Result<Bind, RuntimeError> {
        let is_docker = DOCKER.contains(&mount.source.as_str()) && !Path::new(&mount.source).exists();
        match self.api.as_ref().filter(|_| is_docker) {
            Some(api) => bind(&Mount { source: api.display().to_string(), ..mount.clone() }),
            None => bind(mount),
        }
    }

    fn volume(
        &self,
        directory: &StateDir,
        id: &str,
        mount: &Mount,
        mounted: &mut Mounted,
    ) -> Result<Bind, RuntimeError> {
        let options = mount.volume.clone().unwrap_or_default();
        if !matches!(options.driver.as_str(), "" | "local") {
            return Err(unsupported("a volume of a driver other than local"));
        }
        let data = if options.driver_options.is_empty() {
            self.data(directory, id, mount, mounted)?
        } else {
            mount_with_driver(directory, &mount.target, &options.driver_options)?
        };
        let source =
            if options.subpath.is_empty() { data } else { mount_subpath(directory, mount, &data, &options.subpath)? };
        Ok(Bind { source, target: mount.target.clone(), options: access(mount, "rbind", "rprivate") })
    }

    /// Where the files of a volume are. A new one has those that the image has in its place, if it is to.
    fn data(
        &self,
        directory: &StateDir,
        id: &str,
        mount: &Mount,
        mounted: &mut Mounted,
    ) -> Result<PathBuf, RuntimeError> {
        let name = if mount.source.is_empty() {
            let name = Digest::of(format!("{id}:{}", mount.target).as_bytes()).hex().to_owned();
            mounted.nameless.push(name.clone());
            name
        } else {
            named(&mount.source)?
        };
        let volume = self.root.join(&name);
        mounted.volumes.push(name);
        let data = volume.join(DATA);
        let _alone = self.making.lock().unwrap_or_else(PoisonError::into_inner);
        if !data.exists() {
            let copies = !mount.volume.as_ref().is_some_and(|options| options.no_copy);
            begin(&volume, |new| if copies { fill(directory, &mount.target, new) } else { Ok(false) })?;
        }
        Ok(data)
    }

    /// All that are here. A container whose record cannot be read may have any.
    pub(super) fn list(&self, containers: &[StateDir]) -> Result<Vec<Volume>, RuntimeError> {
        let (mut mounts, mut unknown) = (Vec::new(), Vec::new());
        for container in containers {
            let configuration: Value = state_dir::read_if_valid(&container.configuration()).unwrap_or_default();
            let id = container.id();
            let sources = configuration["mounts"].as_array().into_iter().flatten();
            let sources = sources.filter_map(|mount| Some(PathBuf::from(mount["source"].as_str()?)));
            // Of a part of a volume the source is a mount of its own.
            let record = state_dir::read::<Record>(&container.record());
            unknown.extend(record.is_err().then(|| id.clone()));
            let named =
                record.ok().flatten().into_iter().flat_map(|record| record.mounted).map(|name| self.root.join(name));
            mounts.extend(sources.chain(named).map(|source| (source, id.clone())));
        }
        let entries = fs::read_dir(&self.root).map_err(RuntimeError::file("list", &self.root))?;
        let volume = |entry: fs::DirEntry| {
            let made = entry.metadata().and_then(|of| of.modified()).ok();
            let has = |(source, id): &(PathBuf, ContainerId)| source.starts_with(entry.path()).then(|| id.clone());
            let containers: BTreeSet<_> = mounts.iter().filter_map(has).chain(unknown.iter().cloned()).collect();
            Volume {
                name: entry.file_name().to_string_lossy().into_owned(),
                path: entry.path().join(DATA),
                made: made.and_then(|made| made.try_into().ok()).unwrap_or_default(),
                containers: containers.into_iter().collect(),
            }
        };
        let mut all: Vec<_> = entries.flatten().map(volume).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Makes one that is filled by the first container that has it.
    pub(super) fn make(&self, name: &str) -> Result<(), RuntimeError> {
        let path = self.root.join(named(name)?);
        fs::create_dir_all(&path).map_err(RuntimeError::file("make", &path))
    }

    /// Removes one that no container has; how many bytes it had.
    pub(super) fn discard(&self, name: &str, containers: &[StateDir]) -> Result<u64, RuntimeError> {
        let all = self.list(containers)?;
        let found = all.into_iter().find(|volume| volume.name == name);
        let found = found.ok_or_else(|| RuntimeError::NoVolume { name: name.to_owned() })?;
        if let Some(by) = found.containers.into_iter().next() {
            return Err(RuntimeError::VolumeInUse { name: found.name, by });
        }
        let bytes = bytes(&found.path);
        self.remove(&[found.name])?;
        Ok(bytes)
    }

    /// Removes volumes that went with a container.
    pub(super) fn remove(&self, names: &[String]) -> Result<(), RuntimeError> {
        for path in names.iter().map(|name| self.root.join(name)).filter(|path| path.exists()) {
            fs::remove_dir_all(&path).map_err(RuntimeError::file("remove", &path))?;
        }
        Ok(())
    }
}

/// What files below a directory hold.
fn bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let held = |entry: fs::DirEntry| match entry.metadata() {
        Ok(of) if of.is_dir() => bytes(&entry.path()),
        Ok(of) => of.len(),
        Err(_) => 0,
    };
    entries.map(held).sum()
}

/// What the driver `local` mounts as its options say: a share, a device, a path. Each container has a mount of
/// its own, which goes with it, so that no other has to be asked whether it is still needed.
fn mount_with_driver(
    directory: &StateDir,
    target: &str,
    options: &BTreeMap<String, String>,
) -> Result<PathBuf, RuntimeError> {
    let wrong = |why: String| RuntimeError::spec("Mounts.VolumeOptions.DriverConfig.Options", why);
    if let Some(name) = options.keys().find(|name| !["type", "o", "device"].contains(&name.as_str())) {
        return Err(wrong(format!("there is no \"{name}\": there are type, o and device")));
    }
    let option = |name: &str| options.get(name).map_or("", String::as_str);
    if option("device").is_empty() {
        return Err(wrong("a device is needed".to_owned()));
    }
    let place = directory.mounts().join(Digest::of(target.as_bytes()).hex());
    fs::create_dir_all(&place).map_err(RuntimeError::file("make", &place))?;
    let (device, rest) = share(option("device"), option("o"));
    let mut mount = Command::new("mount");
    for (flag, value) in [("-t", option("type")), ("-o", &rest)] {
        if !value.is_empty() {
            mount.args([flag, value]);
        }
    }
    mount.arg("--").arg(device).arg(&place);
    run(mount).map_err(|why| wrong(format!("{}: {why}", option("device"))))?;
    Ok(place)
}

/// A device and its options as mount's helpers read them. Docker has the host of a share in an option of its own:
/// `addr=HOST` beside `:/PATH` is `HOST:/PATH`, and beside `//HOST/PATH` it says nothing new unless it is an address.
fn share(device: &str, options: &str) -> (String, String) {
    let address = |option: &&str| option.starts_with("addr=");
    let host = options.split(',').find(address).map_or("", |option| &option["addr=".len()..]);
    let is_apart = device.starts_with(':') && !host.is_empty();
    if !is_apart && host.parse::<IpAddr>().is_ok() {
        return (device.to_owned(), options.to_owned());
    }
    let others: Vec<_> = options.split(',').filter(|option| !address(option)).collect();
    let device = match host.contains(':') {
        _ if !is_apart => device.to_owned(),
        true => format!("[{host}]{device}"),
        false => format!("{host}{device}"),
    };
    (device, others.join(","))
}

#[test]
fn shares_are_mounted_as_docker_users_write_them() {
    for (device, options, expected) in [
        (":/data", "addr=10.0.0.9,rw,nfsvers=4", ("10.0.0.9:/data", "rw,nfsvers=4")),
        (":/data", "rw,addr=fd00::9", ("[fd00::9]:/data", "rw")),
        ("files:/data", "rw,soft", ("files:/data", "rw,soft")),
        ("//files/a", "username=b,addr=files", ("//files/a", "username=b")),
        ("//files/a", "addr=10.0.0.9,username=b", ("//files/a", "addr=10.0.0.9,username=b")),
        ("/srv", "bind", ("/srv", "bind")),
        ("tmpfs", "", ("tmpfs", "")),
    ] {
        assert_eq!(share(device, options), (expected.0.to_owned(), expected.1.to_owned()));
    }
}

/// Runs a program to its end; the error is the first that it says, or why it did not start.
fn run(mut program: Command) -> Result<(), String> {
    let output = program.stdin(Stdio::null()).stdout(Stdio::null()).output().map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default().to_owned())
}

fn unsupported(what: &'static str) -> RuntimeError {
    RuntimeError::Unsupported { what, runtime: "oci" }
}

fn access(mount: &Mount, bind: &str, propagation: &str) -> Vec<String> {
    let mut options = vec![bind.to_owned(), propagation.to_owned()];
    if mount.read_only {
        options.push("ro".to_owned());
    }
    options
}

fn bind(mount: &Mount) -> Result<Bind, RuntimeError> {
    let options = mount.bind.clone().unwrap_or_default();
    let source = Path::new(&mount.source);
    if !source.is_absolute() {
        let why = format!("\"{}\" is not an absolute path", mount.source);
        return Err(RuntimeError::spec("Mounts.Source", why));
    }
    if !source.exists() {
        if !options.create_mountpoint {
            let why = format!("\"{}\" does not exist on this node", mount.source);
            return Err(RuntimeError::spec("Mounts.Source", why));
        }
        fs::create_dir_all(source).map_err(RuntimeError::file("make", source))?;
    }
    let propagation = match options.propagation.as_str() {
        "" => "rprivate",
        known @ ("rprivate" | "private" | "rshared" | "shared" | "rslave" | "slave") => known,
        other => {
            let why = format!("there is no propagation \"{other}\"");
            return Err(RuntimeError::spec("Mounts.BindOptions.Propagation", why));
        }
    };
    let how = if options.non_recursive { "bind" } else { "rbind" };
    Ok(Bind { source: source.to_owned(), target: mount.target.clone(), options: access(mount, how, propagation) })
}

fn target(path: &str) -> Result<(), RuntimeError> {
    let parsed = Path::new(path);
    let leads_up = parsed.components().any(|part| part == Component::ParentDir);
    if !parsed.is_absolute() || leads_up || parsed == Path::new("/") || path.contains('\0') {
        return Err(RuntimeError::spec("Mounts.Target", format!("\"{path}\" is no absolute path below the root")));
    }
    Ok(())
}

/// A name that is one directory, as Docker allows it.
fn named(name: &str) -> Result<String, RuntimeError> {
    let mut letters = name.chars();
    let first = letters.next().is_some_and(|letter| letter.is_ascii_alphanumeric());
    let rest = letters.all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '.' | '-'));
    if first && rest && name.len() <= 255 {
        return Ok(name.to_owned());
    }
    Err(RuntimeError::spec("Mounts.Source", format!("\"{name}\" is no name of a volume")))
}

fn inside(subpath: &str) -> Result<PathBuf, RuntimeError> {
    let path = Path::new(subpath);
    if path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Ok(path.to_owned());
    }
    Err(RuntimeError::spec("Mounts.VolumeOptions.Subpath", format!("\"{subpath}\" leads out of the volume")))
}

/// Mounts a part of a volume for a container. Whoever else writes there may leave links, and exchange them at any time:
/// the path is resolved inside the volume, and what it led to then is what the container gets.
fn mount_subpath(directory: &StateDir, mount: &Mount, data: &Path, subpath: &str) -> Result<PathBuf, RuntimeError> {
    let found = match open_below(data, &inside(subpath)?, OFlags::PATH) {
        Ok(found) => found,
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => {
            let why = format!("volume \"{}\" has no \"{subpath}\"", mount.source);
            return Err(RuntimeError::spec("Mounts.VolumeOptions.Subpath", why));
        }
        Err(errno) => return Err(RuntimeError::file("open", &data.join(subpath))(errno.into())),
    };
    let shown = PathBuf::from(format!("/proc/self/fd/{}", found.as_raw_fd()));
    let place = directory.mounts().join(Digest::of(format!("{}:{subpath}", mount.target).as_bytes()).hex());
    let make = || {
        fs::create_dir_all(directory.mounts())?;
        if shown.is_dir() { fs::create_dir(&place) } else { File::create_new(&place).map(drop) }
    };
    make().map_err(RuntimeError::file("make", &place))?;
    mount_at(Some(&shown), &place, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
        .map_err(|errno| RuntimeError::file("mount a part of a volume on", &place)(errno.into()))?;
    Ok(place)
}

/// Makes the files of a new volume: all of them, or after a crash none. `fill` says whether it wrote any.
fn begin(volume: &Path, fill: impl FnOnce(&Path) -> Result<bool, RuntimeError>) -> Result<(), RuntimeError> {
    let (new, data) = (volume.join(NEW), volume.join(DATA));
    match fs::remove_dir_all(&new) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(RuntimeError::file("remove", &new)(error)),
        _ => {}
    }
    fs::create_dir_all(&new).map_err(RuntimeError::file("make", &new))?;
    let put = |filled| {
        if filled {
            // All at once: one by one they would take a sync each.
            rustix::fs::syncfs(File::open(&new)?)?;
        }
        atomic_file::put(&new, &data)
    };
    let done = fill(&new).and_then(|filled| put(filled).map_err(RuntimeError::file("put in place", &data)));
    done.inspect_err(|_| {
        // The first error is the one to tell.
        let _ = fs::remove_dir_all(&new);
    })
}

/// Copies what the image has at the target, with owners and permissions; whether it has anything. cp follows no link
/// below it, and the target itself is found inside the root.
fn fill(directory: &StateDir, target: &str, data: &Path) -> Result<bool, RuntimeError> {
    let from = match open_inside(directory, target) {
        Ok(from) => from,
        // The image has nothing there.
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(false),
        Err(errno) => return Err(RuntimeError::file("open in the image", Path::new(target))(errno.into())),
    };
    let source = format!("/proc/{}/fd/{}/.", std::process::id(), from.as_raw_fd());
    if !Path::new(&source).is_dir() {
        return Ok(false);
    }
    let mut copy = Command::new("cp");
    copy.arg("-a").arg("--").arg(&source).arg(data);
    run(copy).map_err(|why| RuntimeError::file("fill the volume", data)(std::io::Error::other(why)))?;
    Ok(true)
}
