//! `cargo xtask test boot`: what an administrator does with the package, on a Debian with systemd that boots in an emulator.
//!
//! The steps stand in steps.sh, which the Debian runs at each of its starts. It sees no network but its emulator's.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail};
use nix::unistd::Uid;

use crate::dist::Dist;
use crate::setup::{self, Purpose};
use crate::{command, workspace};

/// Packages installed on top of the Debian base system.
const PACKAGES: &str =
    "systemd-sysv,dbus,udev,linux-image-cloud-amd64,runc,ca-certificates,iproute2,busybox-static,procps";

/// The outcome of one boot.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// All steps are done.
    Passed,
    /// The machine shut down or is due for a power cut; the next boot continues.
    Continue,
}

pub(super) fn run(package: Option<PathBuf>) -> Result<()> {
    if !Uid::effective().is_root() {
        bail!("files of a system belong to root: `sudo -E env PATH=\"$PATH\" cargo xtask test boot`");
    }
    setup::ensure(Purpose::Test)?;
    let package = package.map_or_else(Dist::for_this_machine, Ok)?;
    let folder = workspace::target().join("boot");
    let system = system(&folder)?;
    let disk = folder.join("disk");
    write(&system, &package, &disk)?;
    let ended = (|| {
        // The steps are three, and one that began anew each time would never end.
        for _ in 0..3 {
            if boot(&system, &disk)? == End::Passed {
                return Ok(());
            }
        }
        bail!("the steps did not finish within three boots")
    })();
    fs::remove_file(&disk).context("remove the disk")?;
    ended
}

/// Returns a Debian root directory, creating it on first use.
fn system(folder: &Path) -> Result<PathBuf> {
    let system = folder.join("system");
    if !system.exists() {
        let sources =
            ["indextargets", "--format", "$(REPO_URI)", "Created-By: Packages", "Origin: Debian", "Codename: bookworm"];
        let sources = command::read(command::program("apt-get").args(sources))?;
        let mirror = sources.lines().next().context("apt knows no source of Debian 12")?;
        // Under its name only when it is whole.
        let part = folder.join("system.part");
        crate::folder::remove(&part)?;
        fs::create_dir_all(folder).with_context(|| format!("make {}", folder.display()))?;
        let mut debian = command::program("mmdebstrap");
        debian.args([
            "--quiet",
            "--format=directory",
            "--variant=minbase",
            &format!("--include={PACKAGES}"),
            "bookworm",
        ]);
        command::run(debian.arg(&part).arg(mirror))?;
        fs::rename(&part, &system).context("rename the new root directory")?;
    }
    Ok(system)
}

/// Puts the steps and the package into the system, and all of it on a disk.
fn write(system: &Path, package: &Path, disk: &Path) -> Result<()> {
    let steps = system.join("package");
    fs::create_dir_all(&steps).with_context(|| format!("make {}", steps.display()))?;
    fs::copy(package, steps.join("mesh.deb")).context("copy the package")?;
    let put = |path: PathBuf, text: &str, mode: u32| {
        let written =
            fs::write(&path, text).and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(mode)));
        written.with_context(|| format!("write {}", path.display()))
    };
    put(steps.join("steps.sh"), include_str!("steps.sh"), 0o755)?;
    put(system.join("etc/systemd/system/steps.service"), include_str!("steps.service"), 0o644)?;
    put(system.join("etc/systemd/network/all.network"), "[Match]\nName=en*\n[Network]\nDHCP=yes\n", 0o644)?;
    let mut enable = command::program("systemctl");
    enable.arg("--root").arg(system).args(["--quiet", "enable", "steps.service", "systemd-networkd.service"]);
    command::run(&mut enable)?;
    // It would take the line that the steps print to.
    let mut login = command::program("systemctl");
    command::run(login.arg("--root").arg(system).args(["--quiet", "mask", "serial-getty@ttyS0.service"]))?;
    let mut make = command::program("mkfs.ext4");
    command::run(make.args(["-q", "-F", "-d"]).arg(system).arg(disk).arg("4G"))
}

/// Boots the machine and forwards the steps' output until they report an outcome.
fn boot(system: &Path, disk: &Path) -> Result<End> {
    let mut qemu = command::program("qemu-system-x86_64");
    qemu.args(["-machine", "pc", "-accel", "tcg", "-cpu", "Westmere", "-smp", "2", "-m", "2G", "-no-reboot"])
        .args(["-display", "none", "-serial", "stdio", "-nic", "user,restrict=on,model=virtio-net-pci"])
        .args(["-drive", &format!("file={},format=raw,if=virtio", disk.display())])
        .args(["-append", "root=/dev/vda rw console=ttyS0 quiet mitigations=off systemd.show_status=0"])
        .arg("-kernel")
        .arg(system.join("vmlinuz"))
        .arg("-initrd")
        .arg(system.join("initrd.img"));
    println!("  $ {}", command::shell_line(&qemu));
    let mut qemu = qemu.stdout(Stdio::piped()).spawn().context("start qemu")?;
    let output = qemu.stdout.take().context("qemu has no output")?;
    let end = follow(BufReader::new(output));
    // Its power is gone, unless it has shut down.
    qemu.kill().and_then(|()| qemu.wait()).context("end qemu")?;
    end
}

fn follow(output: impl BufRead) -> Result<End> {
    let mut end = None;
    for line in output.split(b'\n') {
        let line = line.context("read the machine's console")?;
        let line = String::from_utf8_lossy(&line);
        match line.trim_end().rsplit_once('\u{4}') {
            None => println!("{line}"),
            Some((_, "passed")) => return Ok(End::Passed),
            Some((_, "power-cut")) => return Ok(End::Continue),
            // It shuts down by itself, which may take its time.
            Some((_, "reboot")) => end = Some(End::Continue),
            Some((_, word)) => bail!("the steps ended: {word}"),
        }
    }
    end.context("the machine ended before its steps did")
}
