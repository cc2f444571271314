//! Other kernels than this machine's own: `cargo xtask kernel 6.1 COMMAND` runs a command under one.
//!
//! They are Debian's, unpacked below `target`. qemu emulates the CPU, since few test machines offer KVM. The command
//! finds all files of this machine; what it writes is gone with the kernel.

mod cards;
mod initramfs;

use crate::{command, setup, workspace};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::env;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Stdio};

/// The kernels that tests run under, and the package that depends on the newest of each.
pub(crate) const KERNELS: &[(&str, &str)] = &[
    ("6.1", "linux-image-cloud-amd64"),
    ("6.12", "linux-image-6.12-cloud-amd64"),
    (NEWEST, "linux-image-cloud-amd64"),
];
/// The same with the drivers of physical cards.
pub(crate) const GENERIC_KERNELS: &[(&str, &str)] =
    &[("6.1-generic", "linux-image-amd64"), ("6.12-generic", "linux-image-6.12-amd64")];
/// Of the backports for the next release of Debian.
const NEWEST: &str = "newest";

/// How a kernel ended.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// The command finished with this exit status.
    Status(String),
    /// An emulator fault: one CPU ran stale code that the other had just patched. The kernel patches itself through a temporary
    /// breakpoint, which qemu executes too late on a busy host: once (`Oops: int3`), or for ever (a soft lockup). A lockup with another
    /// cause also ends the second attempt.
    Emulator,
    /// The kernel stopped for another reason.
    Kernel,
}

/// Arguments of `cargo xtask kernel`.
#[derive(Args)]
pub(crate) struct Kernel {
    /// Give the machine three cards on one switch, as a device of qemu with its options: virtio-net-pci, e1000e, vmxnet3.
    #[arg(long)]
    card: Option<String>,
    /// 6.1, 6.12, either with -generic, newest, or a directory in target/kernels that holds an unpacked kernel package.
    version: String,
    /// Command and arguments. Runs as root, with the current directory and environment, without a network.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

impl Kernel {
    pub(crate) fn run(self) -> Result<()> {
        let folder = unpacked(&self.version)?;
        let modules = folder.join("lib/modules");
        let release = fs::read_dir(&modules)?.next().context("a kernel without modules")??.file_name();
        let release = release.to_string_lossy();
        let initramfs = initramfs::running(&self.line()?, &modules.join(&*release))?;
        let image = folder.join(format!("boot/vmlinuz-{release}"));
        let cards = self.card.as_deref().map(cards::plug).transpose()?.unwrap_or_default();
        let mut end = boot(&image, &modules, &initramfs, &cards, "tcg")?;
        if end == End::Emulator {
            println!("qemu executed stale code; retrying with all CPUs on one thread");
            end = boot(&image, &modules, &initramfs, &cards, "tcg,thread=single")?;
        }
        match end {
            End::Status(status) if status == "0" => Ok(()),
            End::Status(status) => bail!("exit status {status} under Linux {release}"),
            End::Emulator | End::Kernel => bail!("Linux {release} ended before the command did"),
        }
    }

    /// The command for a shell that has neither this folder nor this environment.
    fn line(&self) -> Result<String> {
        let folder = env::current_dir().context("find the current folder")?;
        let variables = env::vars_os().map(|(name, value)| [name, value].join("=".as_ref()));
        let mut line = Command::new("env");
        line.arg("--ignore-environment").arg("--chdir").arg(folder).args(variables);
        line.arg("MESH_EMULATED=1").args(&self.command);
        Ok(command::shell_line(&line))
    }
}

/// Returns the kernel's directory, downloading the kernel on first use.
fn unpacked(version: &str) -> Result<PathBuf> {
    let kernels = workspace::target().join("kernels");
    let folder = kernels.join(version);
    if !folder.exists() {
        let known = KERNELS.iter().chain(GENERIC_KERNELS).find(|(name, _)| *name == version);
        let (_, package) = known.with_context(|| format!("no kernel {version}, and no {}", folder.display()))?;
        // Under its name only when it is whole.
        let part = kernels.join(format!("{version}.part"));
        // An interrupted run may have left another package in it.
        crate::folder::remove(&part)?;
        if version == NEWEST {
            fs::create_dir_all(&part).with_context(|| format!("make {}", part.display()))?;
            command::run(
                command::program("sh").args(["-c", include_str!("newest.sh"), "sh", package]).current_dir(&part),
            )?;
        } else {
            setup::unpack(package, &part)?;
        }
        // As they come, busybox would load packed modules, but only after a complaint of the kernel about each.
        let script = "rm -rf lib/modules/*/kernel/sound lib/modules/*/kernel/drivers/gpu lib/modules/*/kernel/drivers/media \
            && find lib -name '*.ko.xz' -exec xz --decompress {} + && busybox depmod -b . $(ls lib/modules)";
        command::run(command::program("sh").args(["-c", script]).current_dir(&part))?;
        fs::rename(&part, &folder).context("rename the unpacked kernel")?;
    }
    Ok(folder)
}

/// The kernel command line. The timer check is off because it fails under emulation on a busy host.
const PARAMETERS: &str = "console=ttyS0 quiet panic=-1 mitigations=off no_timer_check";

/// Runs a kernel until it ends.
fn boot(image: &Path, modules: &Path, initramfs: &[u8], cards: &[String], accel: &str) -> Result<End> {
    // Neither the socket nor the archive has a name in the file system: however this ends, nothing stays.
    let socket = format!("mesh-kernel-{}", process::id());
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&socket)?).context("open a socket")?;
    let mut archive = File::from(memfd_create("initramfs", MFdFlags::MFD_CLOEXEC)?);
    archive.write_all(initramfs).context("write the initramfs")?;

    let mut files = Command::new("/usr/lib/qemu/virtiofsd");
    files.args(["--fd=0", "-o", "source=/,cache=always,sandbox=chroot"]).stdin(OwnedFd::from(listener));
    // It calls the end of each kernel an error.
    let files = files.stderr(Stdio::null()).spawn().context("start virtiofsd, which comes with qemu")?;

    let mut qemu = command::program("qemu-system-x86_64");
    qemu.args(["-machine", "pc,memory-backend=memory", "-accel", accel, "-cpu", "Westmere", "-smp", "2", "-m", "3G"])
        .args(["-object", "memory-backend-memfd,id=memory,size=3G,share=on"])
        .args(["-chardev", &format!("socket,id=files,path={socket},abstract=on")])
        .args(["-device", "vhost-user-fs-pci,chardev=files,tag=machine"])
        .args(["-nic", "none", "-display", "none", "-serial", "stdio", "-no-reboot"])
        .args(cards)
        .args(["-initrd", &format!("/proc/{}/fd/{}", process::id(), archive.as_raw_fd())])
        .args(["-append", &format!("{PARAMETERS} MODULES={}", modules.display())])
        .arg("-kernel")
        .arg(image);
    let status = qemu.stdout(Stdio::piped()).spawn().context("start qemu").and_then(|mut qemu| {
        let status = follow(&mut qemu);
        end(qemu)?;
        status
    });
    end(files)?;
    status
}

/// Forwards the command's output, which init.sh ends with a control character and the exit status.
fn follow(qemu: &mut Child) -> Result<End> {
    let output = qemu.stdout.take().context("qemu has no output")?;
    let mut end = End::Kernel;
    for line in BufReader::new(output).split(b'\n') {
        let line = line.context("read the kernel's console")?;
        let line = String::from_utf8_lossy(&line);
        if let Some((rest, status)) = line.split_once('\u{4}') {
            if !rest.is_empty() {
                println!("{rest}");
            }
            return Ok(End::Status(status.to_owned()));
        }
        if line.contains("] Oops: int3: ") {
            end = End::Emulator;
        }
        println!("{line}");
        if stuck_seconds(&line).is_some_and(|seconds| seconds > MAX_STUCK_SECONDS) {
            return Ok(End::Emulator);
        }
    }
    Ok(end)
}

/// A shorter soft lockup may come from a busy host.
const MAX_STUCK_SECONDS: u32 = 60;

fn stuck_seconds(line: &str) -> Option<u32> {
    let (_, rest) = line.split_once("BUG: soft lockup")?.1.split_once(" stuck for ")?;
    rest.split_once('s')?.0.parse().ok()
}

fn end(mut child: Child) -> Result<()> {
    child.kill().and_then(|()| child.wait()).context("stop the emulator")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_console_output_shows_how_a_kernel_ended() {
        let patched = "[   39.876310] Oops: int3: 0000 [#1] PREEMPT SMP NOPTI";
        let status = |status: &str| End::Status(status.to_owned());
        for (printed, end) in [
            ("test a ... ok\n\u{4}0\n", status("0")),
            ("test a ... FAILED\n\u{4}101\n", status("101")),
            (&format!("{patched}\n\u{4}101\n"), status("101")),
            (&format!("{patched}\nKernel panic - not syncing\n"), End::Emulator),
            ("[    1.000000] Oops: 0002 [#1] PREEMPT SMP NOPTI\n", End::Kernel),
            ("[ 120.5] watchdog: BUG: soft lockup - CPU#0 stuck for 45s! [ping:457]\n\u{4}0\n", status("0")),
            ("[ 148.5] watchdog: BUG: soft lockup - CPU#0 stuck for 71s! [ping:457]\n\u{4}0\n", End::Emulator),
            ("", End::Kernel),
        ] {
            let mut printer = command::program("printf");
            let mut printer = printer.args(["%s", printed]).stdout(Stdio::piped()).spawn().unwrap();
            assert_eq!(follow(&mut printer).unwrap(), end, "{printed}");
            printer.wait().unwrap();
        }
    }
}
