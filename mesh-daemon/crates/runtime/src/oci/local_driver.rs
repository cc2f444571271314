//! The options of the `local` volume driver: mounts a share, a device or a path.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mesh_images::Digest;
use nix::mount::MsFlags;

use super::runtime_cli::run;
use super::state_dir::StateDir;
use crate::RuntimeError;

/// The options of CIFS and Ceph whose values are secret.
const SECRET_OPTIONS: &[&str] = &["pass", "pass2", "password", "password2", "secret"];
/// The file systems whose clients in the kernel need nothing but the server's address.
const SHARES: [&str; 4] = ["nfs", "nfs4", "cifs", "smb3"];
/// Where mount(8) looks for helpers.
const HELPER_DIRECTORIES: [&str; 2] = ["/sbin", "/usr/sbin"];

/// Why a device or share could not be mounted.
#[derive(Debug, thiserror::Error)]
enum MountError {
    #[error("resolve \"{0}\"")]
    Resolve(String, #[source] std::io::Error),
    #[error("\"{0}\" has no address")]
    NoAddress(String),
    #[error("{}", .0.desc())]
    Kernel(nix::errno::Errno),
    #[error(transparent)]
    Program(super::runtime_cli::ProgramError),
}
/// The options that mount(8) turns into flags, and does not pass to the file system.
const FLAGS: &[(&str, MsFlags)] = &[
    ("ro", MsFlags::MS_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noexec", MsFlags::MS_NOEXEC),
    ("sync", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", MsFlags::MS_DIRSYNC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("relatime", MsFlags::MS_RELATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
];
/// The options of mount(8) that name a default, or concern only fstab.
const NO_EFFECT: &[&str] =
    &["defaults", "rw", "suid", "dev", "exec", "async", "atime", "diratime", "auto", "noauto", "nofail", "_netdev"];

/// Validates the options of the `local` driver.
pub(super) fn check_options(options: &BTreeMap<String, String>) -> Result<(), String> {
    if let Some(name) = options.keys().find(|name| !["type", "o", "device"].contains(&name.as_str())) {
        return Err(format!("unknown option \"{name}\": valid options are type, o and device"));
    }
    if options.get("device").is_none_or(String::is_empty) {
        return Err("the device option is required".to_owned());
    }
    Ok(())
}

/// Whether the options choose the owner or mode of the file system's root.
pub(super) fn sets_owner(options: &BTreeMap<String, String>) -> bool {
    options.get("o").is_some_and(|list| value_of(list, &["uid", "gid", "mode", "dir_mode"]).is_some())
}

/// Where earlier versions mounted the volume for a target in the container.
pub(super) fn former_mount_point(directory: &StateDir, target: &str) -> PathBuf {
    directory.mounts().join(Digest::of(target.as_bytes()).hex())
}

/// Mounts a volume according to its options.
pub(super) fn mount(at: &Path, options: &BTreeMap<String, String>) -> Result<(), RuntimeError> {
    let wrong = |why: String| RuntimeError::spec("Mounts.VolumeOptions.DriverConfig.Options", why);
    let [kind, device, list] = ["type", "device", "o"].map(|name| options.get(name).map_or("", String::as_str));
    let has_helper = HELPER_DIRECTORIES.iter().any(|folder| Path::new(folder).join(format!("mount.{kind}")).exists());
    let mount = if needs_system_call(kind, list, has_helper) { by_system_call } else { by_program };
    mount(kind, device, list, at).map_err(|why| wrong(format!("{device}: {}", mesh_base::report::chain(&why))))
}

/// mount(8) cannot name a server to the kernel without a helper, and every local user can read the arguments of a process.
fn needs_system_call(kind: &str, options: &str, has_helper: bool) -> bool {
    value_of(options, SECRET_OPTIONS).is_some() || !has_helper && SHARES.contains(&kind)
}

/// Runs mount(8), which knows the helpers of all file systems.
fn by_program(kind: &str, device: &str, options: &str, at: &Path) -> Result<(), MountError> {
    let (device, options) = share(device, options);
    let mut mount = Command::new("mount");
    for (flag, value) in [("-t", kind), ("-o", &options)] {
        if !value.is_empty() {
            mount.args([flag, value]);
        }
    }
    run(mount.arg("--").arg(device).arg(at).stdin(Stdio::null())).map_err(MountError::Program)
}

/// Calls mount(2), as Docker does.
fn by_system_call(kind: &str, device: &str, options: &str, at: &Path) -> Result<(), MountError> {
    let resolve = |host: &str| {
        let first = (host, 0).to_socket_addrs().map_err(|error| MountError::Resolve(host.to_owned(), error))?.next();
        first.map(|address| address.ip()).ok_or_else(|| MountError::NoAddress(host.to_owned()))
    };
    let (flags, data) = for_kernel(kind, device, options, resolve)?;
    nix::mount::mount(Some(device), at, Some(kind), flags, Some(data.as_str())).map_err(MountError::Kernel)
}

/// Splits options into the flags and the data of mount(2). The kernel resolves no names, so the data gets the server's address.
fn for_kernel(
    kind: &str,
    device: &str,
    options: &str,
    resolve: impl Fn(&str) -> Result<IpAddr, MountError>,
) -> Result<(MsFlags, String), MountError> {
    const ADDRESS: &[&str] = &["addr", "ip"];
    let of_device = match kind {
        "nfs" | "nfs4" => device.split_once(":/").map(|(host, _)| host.trim_matches(['[', ']'])),
        _ => device.strip_prefix("//").and_then(|share| share.split('/').next()),
    };
    let host = value_of(options, ADDRESS).or(of_device);
    let mut data: Vec<_> =
        host.map(resolve).transpose()?.map(|address| format!("addr={address}")).into_iter().collect();
    let mut flags = MsFlags::empty();
    for option in options.split(',') {
        match FLAGS.iter().find(|(name, _)| *name == option) {
            Some((_, flag)) => flags |= *flag,
            None if NO_EFFECT.contains(&option) || value_of(option, ADDRESS).is_some() => {}
            // Empty ones too: CIFS writes a comma in a password twice.
            None => data.push(option.to_owned()),
        }
    }
    Ok((flags, data.join(",")))
}

/// The value of the first option that has one of these names.
fn value_of<'a>(options: &'a str, names: &[&str]) -> Option<&'a str> {
    let mut pairs = options.split(',').filter_map(|option| option.split_once('='));
    pairs.find(|(name, _)| names.contains(name)).map(|(_, value)| value)
}

/// Converts Docker's device and options for mount(8). `addr=HOST` with `:/PATH` becomes `HOST:/PATH`; with `//HOST/PATH`,
/// `addr` is dropped unless it is an IP address.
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

#[test]
fn the_kernel_gets_flags_and_the_servers_address() {
    let resolve = |host: &str| {
        if host == "files" { Ok([10, 0, 0, 9].into()) } else { Err(MountError::NoAddress(host.to_owned())) }
    };
    for (kind, device, options, flags, data) in [
        ("nfs", ":/data", "addr=files,rw,nfsvers=4", MsFlags::empty(), "addr=10.0.0.9,nfsvers=4"),
        ("nfs4", "files:/data", "soft", MsFlags::empty(), "addr=10.0.0.9,soft"),
        ("cifs", "//files/a", "username=b,password=c,,d", MsFlags::empty(), "addr=10.0.0.9,username=b,password=c,,d"),
        ("cifs", "//other/a", "ro,pass=c,addr=files,_netdev", MsFlags::MS_RDONLY, "addr=10.0.0.9,pass=c"),
        ("ceph", "10.0.0.1:/", "name=b,noatime,secret=c==", MsFlags::MS_NOATIME, "name=b,secret=c=="),
    ] {
        assert_eq!(for_kernel(kind, device, options, resolve).unwrap(), (flags, data.to_owned()));
    }
}

#[test]
fn a_share_needs_no_helper() {
    assert!(needs_system_call("nfs", "addr=files", false) && needs_system_call("cifs", "password=p", true));
    assert!(!needs_system_call("nfs", "addr=files", true) && !needs_system_call("ext4", "", false));
}
