//! What the kernel denies a container of the embedded runtime.

use mesh_daemon::model::container::{Mount, MountKind, Seccomp};
use mesh_daemon::runtime::Container;

use super::testbed::{Testbed, container, words};

/// A container that makes system calls, each a number and its arguments, by the host's perl. It prints the errno of each.
fn calling(calls: &[&str]) -> Container {
    let script =
        "for (@ARGV) { my ($n, @a) = map { $_ + 0 } split; print syscall($n, @a, 0, 0, 0) < 0 ? $! + 0 : 0, q( ) }";
    let mut wanted = container("");
    wanted.spec.command = words(&[&["/usr/bin/perl", "-e", script][..], calls].concat());
    let bind = |path: &str| Mount {
        kind: MountKind::Bind,
        source: path.to_owned(),
        target: path.to_owned(),
        read_only: true,
        ..Mount::default()
    };
    wanted.spec.mounts = ["/usr", "/lib", "/lib64"].map(bind).into();
    wanted
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "has the system call numbers of x86-64")]
fn only_listed_system_calls_reach_the_kernel() {
    use nix::libc::{EFAULT, EINVAL, ENOSYS, EPERM};
    // The errno by default, and with CAP_SYS_ADMIN. Where the kernel gets invalid arguments, it answers EINVAL or EFAULT.
    let cases = [
        ("getpid", "39", 0, 0),
        ("socket(AF_INET)", "41 2 1", 0, 0),
        ("socket(AF_NETLINK)", "41 16 3", 0, 0),
        ("socket(AF_ALG)", "41 38 5", EPERM, EPERM),
        ("socket(AF_VSOCK)", "41 40 1", EPERM, EPERM),
        ("personality(PER_LINUX32)", "135 8", 0, 0),
        ("personality(ADDR_NO_RANDOMIZE)", "135 262144", EPERM, EPERM),
        ("clone(CLONE_THREAD)", "56 65536", EINVAL, EINVAL),
        ("clone(CLONE_THREAD | CLONE_NEWUSER)", "56 268500992", EPERM, EINVAL),
        ("clone3", "435", ENOSYS, EINVAL),
        ("unshare(0)", "272", EPERM, 0),
        ("sethostname(NULL, 1)", "170 0 1", EPERM, EFAULT),
        ("keyctl", "250", EPERM, EPERM),
        ("io_uring_setup", "425", EPERM, EPERM),
    ];
    let bed = Testbed::oci();
    let errnos = |wanted: &Container| {
        let (exit, out, err) = bed.block_on(bed.run(wanted));
        assert_eq!(exit.code, 0, "{err}");
        out.split_whitespace().map(|errno| errno.parse().unwrap()).collect::<Vec<i32>>()
    };
    let mut wanted = calling(&cases.map(|(_, call, ..)| call));
    let by_default = errnos(&wanted);
    wanted.spec.cap_add = words(&["SYS_ADMIN"]);
    let for_admin = errnos(&wanted);
    for (at, (name, _, default, admin)) in cases.into_iter().enumerate() {
        assert_eq!((by_default[at], for_admin[at]), (default, admin), "{name}");
    }
    if bed.runtime.description().engine.starts_with("runc") {
        assert_eq!(errnos(&calling(&["1000"])), [ENOSYS], "a call of a future kernel");
    }
    let mut unconfined = calling(&["135 262144"]);
    unconfined.spec.privileges.seccomp = Seccomp::Unconfined;
    assert_eq!(errnos(&unconfined), [0]);
}
