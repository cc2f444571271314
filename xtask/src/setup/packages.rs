//! The one list of what mesh needs from Debian, with a reason each.

use clap::ValueEnum;

/// A set of dependencies. Each except `Dist` includes the preceding ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Purpose {
    /// Building meshd and meshctl.
    Build,
    /// The demo too.
    Demo,
    /// The tests too.
    Test,
    /// All checks of continuous integration, and benchmarks.
    All,
    /// Building and packaging, also for other architectures.
    Dist,
}

impl Purpose {
    /// Whether it includes the dependencies of `first`.
    pub(super) fn needs(self, first: Self) -> bool {
        match self {
            Self::Dist => matches!(first, Self::Build | Self::Dist),
            Self::Build | Self::Demo | Self::Test | Self::All => first <= self,
        }
    }
}

/// A package of Debian 12.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Package {
    /// Its name for apt.
    pub(super) name: &'static str,
    /// A file that it installs, to detect installations that bypass dpkg.
    pub(super) file: &'static str,
    /// What mesh does with it.
    pub(super) why: &'static str,
    /// The service that its installation would start and enable.
    pub(super) service: Option<&'static str>,
}

const fn package(name: &'static str, file: &'static str, why: &'static str) -> Package {
    Package { name, file, why, service: None }
}

const fn with_service(package: Package, service: &'static str) -> Package {
    Package { service: Some(service), ..package }
}

/// All packages, by the first purpose that needs them.
const PACKAGES: &[(Purpose, &[Package])] = &[
    (
        Purpose::Build,
        &[
            package("build-essential", "/usr/bin/cc", "rustc links with cc; some crates build C"),
            package("ca-certificates", "/etc/ssl/certs/ca-certificates.crt", "cargo and rustup fetch over TLS"),
            package(
                "llvm-22-dev",
                "/usr/lib/llvm-22/bin/llvm-config",
                "bpf-linker links the LLVM that rustc 1.95 was built with",
            ),
            package("libpolly-22-dev", "/usr/lib/llvm-22/lib/libPolly.a", "that LLVM's static libraries refer to it"),
            package("libzstd-dev", "/usr/include/zstd.h", "that LLVM's static libraries refer to it"),
        ],
    ),
    (
        Purpose::Demo,
        &[
            package("iproute2", "/usr/bin/ip", "tests and the demo make namespaces and links"),
            package("ethtool", "/usr/sbin/ethtool", "tests, the demo and benchmarks switch offloads of links"),
            package("iputils-ping", "/usr/bin/ping", "tests and the demo send ICMP through the overlay"),
            package("curl", "/usr/bin/curl", "tests and the demo speak HTTP through the overlay"),
            package("netcat-openbsd", "/usr/bin/nc", "tests and the demo open plain connections"),
            package("tcpdump", "/usr/bin/tcpdump", "tests and the demo look at the frames on the wire"),
            package("runc", "/usr/sbin/runc", "the embedded runtime's OCI runtime"),
            package("buildah", "/usr/bin/buildah", "tests and the demo build images"),
        ],
    ),
    (
        Purpose::Test,
        &[
            package("git", "/usr/bin/git", "tidy lists tracked files; gen reads earlier commits"),
            package("bpftool", "/usr/sbin/bpftool", "tests detect leaked programs and links; inspects maps"),
            package("procps", "/usr/bin/pgrep", "finds running daemons"),
            package(
                "libfaketime",
                "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
                "tests shift the wall clock of single daemons",
            ),
            package("nftables", "/usr/sbin/nft", "tests cut links one way; the baseline that benchmarks compare with"),
            package("ufw", "/usr/sbin/ufw", "tests and benchmarks run it in their own namespaces"),
            package("kmod", "/bin/kmod", "tests load br_netfilter to filter the wire"),
            package("conntrack", "/usr/sbin/conntrack", "a test lists what the host's firewall tracks"),
            package("iperf3", "/usr/bin/iperf3", "tests and benchmarks generate bulk traffic"),
            package("crun", "/usr/bin/crun", "a second OCI runtime for tests"),
            package("busybox-static", "/bin/busybox", "tests build shell images without a registry"),
            package("skopeo", "/usr/bin/skopeo", "tests push images to a registry of their own"),
            package("openssh-client", "/usr/bin/ssh", "tests reach a node by ssh://"),
            with_service(package("openssh-server", "/usr/sbin/sshd", "tests start an sshd on a node"), "ssh"),
            package("rsync", "/usr/bin/rsync", "the benchmark moves a volume with it"),
            package("tini", "/usr/bin/tini-static", "the init process of containers run with --init"),
            with_service(
                package("docker.io", "/usr/sbin/dockerd", "tests start an engine for the docker runtime"),
                "docker",
            ),
            with_service(
                package(
                    "docker-registry",
                    "/usr/bin/docker-registry",
                    "tests pull images from a registry of their own",
                ),
                "docker-registry",
            ),
            package("jq", "/usr/bin/jq", "the hooks for clouds read JSON"),
            with_service(package("haproxy", "/usr/sbin/haproxy", "a benchmark compares with it"), "haproxy"),
            with_service(package("nginx-light", "/usr/sbin/nginx", "benchmarks and tests need a real server"), "nginx"),
            package(
                "qemu-system-x86",
                "/usr/bin/qemu-system-x86_64",
                "tests run under other kernels than this machine's",
            ),
            package("apparmor", "/sbin/apparmor_parser", "tests load the profile of containers under other kernels"),
            package(
                "python3-venv",
                "/usr/bin/python3",
                "tests drive a manager by docker-py, in an environment of its own",
            ),
            with_service(
                package("prometheus", "/usr/bin/prometheus", "tests check service discovery and alerts"),
                "prometheus",
            ),
            package("postgresql-15", "/usr/lib/postgresql/15/bin/postgres", "the drill runs a real database"),
            // Listed by itself, so that the service of a PostgreSQL that was there before is left alone.
            with_service(package("postgresql-common", "/usr/bin/pg_lsclusters", "the server needs it"), "postgresql"),
            package("gunicorn", "/usr/bin/gunicorn", "a test runs the application of docs/example"),
            package(
                "python3-psycopg2",
                "/usr/lib/python3/dist-packages/psycopg2/__init__.py",
                "that application's database driver",
            ),
            package("restic", "/usr/bin/restic", "that application's backup"),
            package("pebble", "/usr/bin/pebble", "the authority from which sites get their certificates"),
            package("podman", "/usr/bin/podman", "tests build images with each builder"),
            package("chromium-driver", "/usr/bin/chromedriver", "tests drive the dashboard in Chromium"),
            package("e2fsprogs", "/usr/sbin/mkfs.ext4", "tests make disks for volumes, and disks to fill"),
            package("xfsprogs", "/usr/sbin/mkfs.xfs", "tests export volumes from XFS"),
            package("btrfs-progs", "/usr/sbin/mkfs.btrfs", "and from Btrfs"),
            package("sqlite3", "/usr/bin/sqlite3", "a database that must recover from an export"),
        ],
    ),
    (
        Purpose::All,
        &[
            package("wrk", "/usr/bin/wrk", "benchmarks measure requests and their latency"),
            with_service(
                package("redis-server", "/usr/bin/redis-server", "benchmarks run it as an application"),
                "redis-server",
            ),
            with_service(
                package("keepalived", "/usr/sbin/keepalived", "benchmarks compare failover with it"),
                "keepalived",
            ),
        ],
    ),
    (
        Purpose::Dist,
        &[
            package("dpkg", "/usr/bin/dpkg-deb", "the tarball and the .rpm have the files of the .deb"),
            package("python3-venv", "/usr/bin/python3", "installs the C cross-compiler from PyPI"),
            package(
                "mmdebstrap",
                "/usr/bin/mmdebstrap",
                "`cargo xtask test boot` installs packages on a Debian of its own",
            ),
        ],
    ),
];

/// What a purpose needs.
pub(super) fn needed(purpose: Purpose) -> Vec<Package> {
    PACKAGES.iter().filter(|(first, _)| purpose.needs(*first)).flat_map(|(_, packages)| *packages).copied().collect()
}

/// The packages that are not installed according to dpkg's output (status, tab, name on each line).
pub(super) fn missing(packages: &[Package], dpkg: &str) -> Vec<Package> {
    let installed: Vec<&str> = dpkg
        .lines()
        .filter_map(|line| line.split_once('\t'))
        .filter(|(status, _)| status.trim_end() == "ii")
        .map(|(_, name)| name)
        .collect();
    packages.iter().filter(|package| !installed.contains(&package.name)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn names(packages: &[Package]) -> Vec<&str> {
        packages.iter().map(|package| package.name).collect()
    }

    #[test]
    fn a_package_is_missing_unless_dpkg_calls_it_installed() {
        let list =
            [package("curl", "", ""), package("wrk", "", ""), package("nftables", "", ""), package("bpftool", "", "")];
        let dpkg = "ii \tcurl\nrc \twrk\nun \tnftables\n";
        assert_eq!(names(&missing(&list, dpkg)), ["wrk", "nftables", "bpftool"]);
    }

    #[test]
    fn a_name_that_starts_like_another_is_not_taken_for_it() {
        assert_eq!(names(&missing(&[package("llvm-22", "", "")], "ii \tllvm-22-dev\n")), ["llvm-22"]);
    }

    #[test]
    fn a_purpose_needs_what_those_before_it_do() {
        let demo = needed(Purpose::Demo);
        let demo = names(&demo);
        assert!(
            demo.contains(&"build-essential") && demo.contains(&"runc") && !demo.contains(&"docker.io"),
            "{demo:?}"
        );
        let dist = needed(Purpose::Dist);
        let dist = names(&dist);
        assert!(dist.contains(&"build-essential") && dist.contains(&"dpkg") && !dist.contains(&"runc"), "{dist:?}");
    }

    #[test]
    fn every_package_is_named_once_with_a_path_and_a_reason() {
        let all = needed(Purpose::All);
        let unique: BTreeSet<&str> = names(&all).into_iter().collect();
        assert_eq!(unique.len(), all.len());
        for package in all {
            assert!(package.file.starts_with('/') && !package.why.is_empty(), "{}", package.name);
        }
    }
}
