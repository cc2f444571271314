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

#[test]
#[ignore = "needs AppArmor: `cargo xtask test kernels --long`"]
fn apparmor_denies_what_capabilities_allow() {
    let bed = Testbed::oci();
    let description = bed.runtime.description();
    assert!(description.security.contains(&"name=apparmor".to_owned()), "{description:?}");
    // These sysctls belong to the container's own namespaces. Unmounting /proc/sys makes them writable.
    let line = "cat /proc/self/attr/current; try() { (eval \"$2\") 2>/dev/null && echo $1; }; \
        try mount 'mount -t tmpfs none /data'; try umount 'umount /proc/sys'; \
        try shm 'echo 4096 >/proc/sys/kernel/shmmni'; try msg 'echo 4096 >/proc/sys/kernel/msgmni'; \
        try net 'echo 64 >/proc/sys/net/ipv4/ip_default_ttl'; try own 'echo 5 >/proc/self/oom_score_adj'; \
        try file 'echo >/data/file'; try peers 'sleep 1000 & readlink /proc/$!/cwd >/dev/null && kill $!'";
    let mut wanted = container(line);
    wanted.spec.cap_add = words(&["SYS_ADMIN", "NET_ADMIN"]);
    let allowed = |wanted: &Container| bed.block_on(bed.run(wanted)).1.replace('\n', " ");
    assert_eq!(allowed(&wanted), "mesh-default (enforce) umount shm own file peers ");
    wanted.spec.privileges.apparmor_disabled = true;
    assert_eq!(allowed(&wanted), "unconfined mount umount shm msg net own file peers ");

    std::fs::write("/sys/kernel/security/apparmor/.remove", "mesh-default").unwrap();
    bed.block_on(async {
        let id = bed.start(&container("sleep 1000")).await;
        assert_eq!(bed.exec(&id, "cat /proc/self/attr/current").await.1, "mesh-default (enforce)\n");
        assert_eq!(bed.runtime.details(&id, Default::default()).await.unwrap().security.apparmor, "mesh-default");
        assert_eq!(bed.runtime.shutdown(&id, None).await.unwrap().code, 137);
    });
}
