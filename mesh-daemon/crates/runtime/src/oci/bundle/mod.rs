//! Generates `config.json` of an OCI bundle (runtime-spec). Pure.

mod capabilities;
mod process;
mod resources;
mod seccomp;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use mesh_images::ImageConfig;
use mesh_model::container::ContainerSpec;
use mesh_model::extension::Namespace;
use serde_json::{Value, json};

use crate::{Container, RuntimeError, SecurityLabels};

pub(crate) use process::Accounts;
pub(super) use process::{command, environment, exec_process};
pub(super) use resources::HostFeatures;

/// As Docker masks them.
const MASKED: &[&str] = &[
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
/// `HOST_NAME_MAX`.
const MAX_HOSTNAME_BYTES: usize = 64;
/// The beginnings of the sysctls that a namespace has for itself.
const NAMESPACED: &[&str] =
    &["net.", "fs.mqueue.", "kernel.msg", "kernel.sem", "kernel.shm", "kernel.domainname", "user."];
const READ_ONLY: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// A bind mount from the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Bind {
    pub(super) source: PathBuf,
    pub(super) target: String,
    pub(super) options: Vec<String>,
}

/// A device of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeviceFile {
    pub(super) target: PathBuf,
    /// `b` or `c`.
    pub(super) kind: &'static str,
    /// The major and the minor number.
    pub(super) numbers: [u32; 2],
    pub(super) mode: u32,
    /// User and group.
    pub(super) owner: [u32; 2],
    /// Some of `r`, `w` and `m`.
    pub(super) access: String,
}

/// The inputs of `config.json`.
pub(super) struct SpecInputs<'a> {
    pub(super) id: &'a str,
    pub(super) container: &'a Container,
    pub(super) image: &'a ImageConfig,
    /// Users and groups of the image.
    pub(super) accounts: &'a Accounts,
    /// Bind mounts of volumes, files and host paths, in mount order.
    pub(super) binds: &'a [Bind],
    pub(super) devices: &'a [DeviceFile],
    /// The init binary, for `--init`.
    pub(super) init: Option<&'a Path>,
    pub(super) host: &'a HostFeatures,
    pub(super) security: &'a SecurityLabels,
}

/// Converts a capability bit mask to names.
pub(super) fn capabilities_of(bits: u64) -> Vec<String> {
    let set = capabilities::ALL.iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1);
    set.map(|(_, name)| (*name).to_owned()).collect()
}

/// The path of the init binary inside a container.
const INIT: &str = "/sbin/docker-init";

/// The configuration of a container.
pub(super) fn configuration(parts: &SpecInputs<'_>) -> Result<Value, RuntimeError> {
    let spec = &parts.container.spec;
    let hostname = hostname(parts.id, parts.container);
    let identity = parts.accounts.identity(user(parts), &spec.groups)?;
    let mut args = command(spec, parts.image)?;
    if parts.init.is_some() {
        args.splice(0..0, [INIT, "--"].map(str::to_owned));
    }
    // The OCI runtime then finds the home directory, after it has mounted that file.
    let has_own_users = parts.binds.iter().any(|bind| Path::new("/etc/passwd").starts_with(&bind.target));
    let environment = environment(spec, parts.image, Some(&*identity.home).filter(|_| !has_own_users), &hostname);
    let capabilities = capabilities::of(&spec.cap_add, &spec.cap_drop, &parts.host.capabilities)?;
    let mut process = json!({
        "terminal": spec.tty,
        "user": identity.json(),
        "args": args,
        "env": environment,
        "cwd": directory(&spec.dir, parts.image),
        "capabilities": capabilities::json(&capabilities, identity.uid),
        "rlimits": resources::rlimits(&spec.ulimits)?,
        // Always set, so that the container does not inherit the daemon's OOM protection.
        "oomScoreAdj": spec.oom_score_adj,
    });
    // youki 0.7 treats the field as true whenever it is present.
    if spec.privileges.no_new_privileges {
        process["noNewPrivileges"] = json!(true);
    }
    let mut linux = json!({
        "cgroupsPath": format!("{}/{}", parts.host.cgroup_parent, parts.id),
        "resources": resources::limits(parts.container, parts.host),
        "namespaces": namespaces(parts),
        "sysctl": sysctls(parts),
    });
    resources::add_devices(&mut linux, &spec.extensions, parts.devices);
    if !spec.extensions.is_privileged {
        let masked = MASKED.iter().copied().chain(parts.host.masked_paths.iter().map(String::as_str));
        (linux["maskedPaths"], linux["readonlyPaths"]) = (masked.collect(), json!(READ_ONLY));
    }
    if let Some(filter) = seccomp::filter(&spec.privileges.seccomp, &capabilities, parts.host)? {
        linux["seccomp"] = filter;
    }
    // The default makes every mount of the host a slave, before the bind mounts are made.
    if parts.binds.iter().flat_map(|bind| &bind.options).any(|option| option == "shared" || option == "rshared") {
        linux["rootfsPropagation"] = json!("shared");
    }
    set_label(&mut process, "apparmorProfile", &parts.security.apparmor);
    set_label(&mut process, "selinuxLabel", &parts.security.process);
    set_label(&mut linux, "mountLabel", &parts.security.mount);
    let mut configuration = json!({
        "ociVersion": "1.0.2",
        "process": process,
        "root": { "path": "rootfs", "readonly": spec.read_only },
        "mounts": mounts(parts)?,
        "annotations": parts.container.labels,
        "linux": linux,
    });
    if !spec.extensions.shares(Namespace::Uts) {
        configuration["hostname"] = json!(hostname);
    }
    Ok(configuration)
}

/// Without an entry the container inherits the host's namespace.
fn namespaces(parts: &SpecInputs<'_>) -> Vec<Value> {
    let own = &parts.container.spec.extensions;
    let kinds = [(Namespace::Pid, "pid"), (Namespace::Ipc, "ipc"), (Namespace::Uts, "uts")];
    let kinds = kinds.into_iter().filter(|(namespace, _)| !own.shares(*namespace)).map(|(_, kind)| kind);
    let mut namespaces = Vec::from_iter(kinds.chain(["mount"]).map(|kind| json!({ "type": kind })));
    match &parts.container.netns {
        Some(_) if parts.container.is_on_node() => {}
        Some(path) => namespaces.push(json!({ "type": "network", "path": path })),
        None => namespaces.push(json!({ "type": "network" })),
    }
    if own.has_private_cgroup || parts.host.unified && !own.shares(Namespace::Cgroup) {
        namespaces.push(json!({ "type": "cgroup" }));
    }
    namespaces
}

fn set_label(object: &mut Value, name: &str, label: &str) {
    if !label.is_empty() {
        object[name] = json!(label);
    }
}

/// The objects of a configuration that have labels. `docker ps` reads them for each container, and skips the long seccomp profile.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct Labelled {
    process: ObjectLabels,
    linux: ObjectLabels,
}

#[derive(Default, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ObjectLabels {
    apparmor_profile: String,
    selinux_label: String,
    mount_label: String,
}

/// The labels in a configuration.
pub(super) fn security(Labelled { process, linux }: Labelled) -> SecurityLabels {
    SecurityLabels { apparmor: process.apparmor_profile, process: process.selinux_label, mount: linux.mount_label }
}

/// Defaults to the short container id, or in the host's network to the host's name, as in Docker.
pub(super) fn hostname(id: &str, container: &Container) -> String {
    if container.spec.extensions.shares(Namespace::Uts) {
        return container.host_names.hostname.clone();
    }
    let of_host = container.is_on_node().then_some(&container.host_names.hostname);
    let given = [&container.spec.hostname].into_iter().chain(of_host).find(|name| !name.is_empty());
    given.cloned().unwrap_or_else(|| id.chars().take(12).collect())
}

fn user<'a>(parts: &SpecInputs<'a>) -> &'a str {
    let spec = &parts.container.spec;
    if spec.user.is_empty() { parts.image.user.as_deref().unwrap_or_default() } else { &spec.user }
}

fn directory(wanted: &str, image: &ImageConfig) -> String {
    let wanted = if wanted.is_empty() { image.working_dir.as_deref().unwrap_or_default() } else { wanted };
    if wanted.starts_with('/') { wanted.to_owned() } else { format!("/{wanted}") }
}

/// Docker's defaults: in a private network namespace, low ports and ping need no privilege.
fn sysctls(parts: &SpecInputs<'_>) -> Value {
    let mut sysctls = match parts.container.is_on_node() {
        // Leave the host's settings alone.
        true => json!({}),
        false => json!({ "net.ipv4.ip_unprivileged_port_start": "0", "net.ipv4.ping_group_range": "0 2147483647" }),
    };
    let own = &parts.container.spec.extensions;
    // Older OCI runtimes lack the field `domainname`.
    if !own.domain_name.is_empty() && !own.shares(Namespace::Uts) {
        sysctls["kernel.domainname"] = json!(own.domain_name);
    }
    for (key, value) in &parts.container.spec.sysctls {
        sysctls[key] = json!(value);
    }
    sysctls
}

fn mounts(parts: &SpecInputs<'_>) -> Result<Vec<Value>, RuntimeError> {
    let mount = |target: &str, kind: &str, source: &str, options: &[&str]| json!({ "destination": target, "type": kind, "source": source, "options": options });
    let extensions = &parts.container.spec.extensions;
    let of_system = ["nosuid", "noexec", "nodev", if extensions.is_privileged { "rw" } else { "ro" }];
    let mut mounts = vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        mount("/sys", "sysfs", "sysfs", &of_system),
        mount("/sys/fs/cgroup", "cgroup", "cgroup", &of_system),
        mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        match extensions.shares(Namespace::Ipc) {
            true => mount("/dev/shm", "bind", "/dev/shm", &["rbind", "rprivate"]),
            false => mount("/dev/shm", "tmpfs", "shm", &["nosuid", "noexec", "nodev", "mode=1777", "size=65536k"]),
        },
    ];
    let own = &parts.container.spec.mounts;
    mounts.retain(|it| it["destination"] != "/dev/shm" || !own.iter().any(|mount| mount.is_at("/dev/shm")));
    let standard = mounts.len();
    let binds = parts.binds.iter().map(
        |bind| json!({ "destination": bind.target, "type": "bind", "source": bind.source, "options": bind.options }),
    );
    mounts.extend(binds);
    mounts.extend(resources::tmpfs(&parts.container.spec.mounts)?);
    if let Some(init) = parts.init {
        mounts.push(json!({ "destination": INIT, "type": "bind", "source": init, "options": ["bind", "ro"] }));
    }
    // Mount parents before their children.
    let depth = |mount: &Value| Path::new(mount["destination"].as_str().unwrap_or_default()).components().count();
    mounts[standard..].sort_by_key(depth);
    Ok(mounts)
}

/// Checks what the kernel would refuse, without generating a bundle. A Docker Engine refuses the same values.
pub fn check_process(spec: &ContainerSpec) -> Result<(), RuntimeError> {
    crate::secret_files::check_targets(spec)?;
    if spec.env.iter().any(|variable| variable.starts_with('=')) {
        return Err(RuntimeError::spec("Env", "a variable has no name"));
    }
    if spec.hostname.len() > MAX_HOSTNAME_BYTES {
        return Err(RuntimeError::spec(
            "Hostname",
            format!("\"{}\" is longer than {MAX_HOSTNAME_BYTES} bytes", spec.hostname),
        ));
    }
    if !(-1000..=1000).contains(&spec.oom_score_adj) {
        return Err(RuntimeError::spec("OomScoreAdj", format!("{} is not from -1000 to 1000", spec.oom_score_adj)));
    }
    check_isolation(spec)?;
    let is_namespaced = |name: &str| NAMESPACED.iter().any(|prefix| name.replace('/', ".").starts_with(prefix));
    if let Some(name) = spec.sysctls.keys().find(|name| !is_namespaced(name)) {
        return Err(RuntimeError::spec("Sysctls", format!("{name} is one for the whole host: set it on the nodes")));
    }
    capabilities::of(&spec.cap_add, &spec.cap_drop, &[])?;
    resources::rlimits(&spec.ulimits).map(drop)
}

/// Refuses the isolation modes of Windows.
pub(super) fn check_isolation(spec: &ContainerSpec) -> Result<(), RuntimeError> {
    if matches!(spec.isolation.to_lowercase().as_str(), "" | "default") {
        return Ok(());
    }
    Err(RuntimeError::spec("Isolation", format!("\"{}\" is not supported on Linux", spec.isolation)))
}

/// Checks tmpfs options likewise.
pub(super) fn check_tmpfs(spec: &ContainerSpec) -> Result<(), RuntimeError> {
    resources::tmpfs(&spec.mounts).map(drop)
}
