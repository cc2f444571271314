//! Looks at what tests may leave on a machine - namespaces, links, BPF programs, pins, mounts,
//! processes, firewall tables - before and after a layer, and names the difference.
//!
//! Only the namespaces of this process are looked at: what lies in a namespace dies with it.

use crate::command;
use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Time for the kernel to free namespaces, links and programs. A closed TCP socket whose peer is gone holds its namespace, with the
/// programs in it, while it retransmits: 102 s by default (`tcp_orphan_retries` in tcp(7)).
const RELEASE_TIMEOUT: Duration = Duration::from_secs(120);

/// One line per resource: `namespace a`, `bpf program 12 xdp underlay`.
type Resources = BTreeSet<String>;

/// The machine's resources at one moment.
#[derive(Debug)]
pub(super) struct Snapshot(Resources);

impl Snapshot {
    pub(super) fn take() -> Result<Self> {
        let mut resources = Resources::new();
        resources.extend(entries("namespace", Path::new("/run/netns")));
        resources.extend(entries("link", Path::new("/sys/class/net")));
        resources.extend(mounts(&fs::read_to_string("/proc/self/mountinfo").context("read the mounts")?));
        pins(Path::new("/sys/fs/bpf"), &mut resources);
        for kind in ["prog", "map", "link"] {
            let listed = listed(kind)?;
            resources.extend(bpf_objects(kind, &listed).with_context(|| format!("parse bpftool's {kind} list"))?);
        }
        let tables = command::read(command::program("nft").args(["list", "tables"]))?;
        resources.extend(tables.lines().map(|line| format!("nftables {}", line.trim())));
        resources.extend(children().into_iter().map(|(pid, name)| format!("process {pid} {name}")));
        Ok(Self(resources))
    }

    /// Lists resources leaked or wrongly removed since the snapshot. Waits for the kernel, then kills leaked processes.
    pub(super) fn differences(&self) -> Result<Vec<String>> {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let found = differences(&self.0, &Self::take()?.0);
            if found.is_empty() || Instant::now() > deadline {
                end_processes_left_behind(&found);
                return Ok(found);
            }
            thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Lists objects with bpftool, which fails if the kernel frees one concurrently, as happens after tests.
fn listed(kind: &str) -> Result<String> {
    let list = || command::read(command::program("bpftool").args(["--json", kind, "show"]));
    for _ in 0..20 {
        if let Ok(listed) = list() {
            return Ok(listed);
        }
        thread::sleep(Duration::from_millis(100));
    }
    list()
}

fn differences(before: &Resources, after: &Resources) -> Vec<String> {
    let left: Vec<&String> = after.difference(before).collect();
    // A pinned folder stands for what is in it.
    let inside = |thing: &str| left.iter().any(|outer| thing.starts_with(&format!("{outer}/")));
    let left = left.iter().filter(|thing| !inside(thing)).map(|thing| format!("+ {thing}"));
    // The rest comes and goes with whoever else uses this machine; these belong to the machine.
    let stays = |thing: &&String| ["link ", "mount ", "nftables "].iter().any(|kind| thing.starts_with(kind));
    let gone = before.difference(after).filter(stays).map(|thing| format!("- {thing}"));
    left.chain(gone).collect()
}

fn end_processes_left_behind(found: &[String]) {
    for thing in found {
        let pid = thing.strip_prefix("+ process ").and_then(|rest| rest.split(' ').next()?.parse().ok());
        if let Some(pid) = pid {
            // It may have ended by itself meanwhile, which is as good.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

fn entries(kind: &str, folder: &Path) -> Resources {
    // A folder that does not exist holds nothing.
    let names = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.map(|name| format!("{kind} {}", name.to_string_lossy())).collect()
}

fn pins(folder: &Path, resources: &mut Resources) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        resources.insert(format!("pin {}", entry.path().display()));
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            pins(&entry.path(), resources);
        }
    }
}

/// The mounts that tests may make: BPF file systems and those inside `/tmp` or `/run`. Namespaces
/// are mounts too, but are counted by name.
fn mounts(mountinfo: &str) -> Resources {
    let parse = |line: &str| {
        let (left, right) = line.split_once(" - ")?;
        let point = left.split(' ').nth(4)?;
        let kind = right.split(' ').next()?;
        let ours = kind == "bpf" || (kind != "nsfs" && (point.starts_with("/tmp/") || point.starts_with("/run/")));
        (ours && !point.starts_with("/run/netns")).then(|| format!("mount {kind} on {point}"))
    };
    mountinfo.lines().filter_map(parse).collect()
}

/// The objects in what `bpftool --json prog|map|link show` prints, less those that an init system
/// makes for control groups at any time.
fn bpf_objects(kind: &str, json: &str) -> Result<Resources> {
    if json.trim().is_empty() {
        return Ok(Resources::new());
    }
    let list: Vec<Value> = serde_json::from_str(json)?;
    let text = |object: &Value, key: &str| object[key].as_str().unwrap_or("-").to_owned();
    let ours = list.iter().filter(|object| !text(object, "type").starts_with("cgroup"));
    Ok(ours.map(|o| format!("bpf {kind} {} {} {}", o["id"], text(o, "type"), text(o, "name"))).collect())
}

/// The live children of this process, which include leaked daemons ([`become_reaper`]). cargo is excluded: it runs a concurrent
/// layer.
fn children() -> Vec<(i32, String)> {
    let live = all_children().into_iter().filter(|child| !child.is_zombie && child.name != "cargo");
    live.map(|child| (child.pid, child.name)).collect()
}

#[derive(Debug, PartialEq, Eq)]
struct Child {
    pid: i32,
    name: String,
    /// Whether it has exited and is not yet reaped.
    is_zombie: bool,
}

fn all_children() -> Vec<Child> {
    let me = std::process::id().to_string();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let stats = processes.filter_map(|entry| fs::read_to_string(entry.path().join("stat")).ok());
    stats.filter_map(|stat| child_of(&stat, &me)).collect()
}

/// A process from a line of /proc/PID/stat, if its parent is `parent`.
fn child_of(stat: &str, parent: &str) -> Option<Child> {
    let (pid, rest) = stat.split_once(" (")?;
    // The name may hold anything, a closing bracket too.
    let (name, rest) = rest.rsplit_once(") ")?;
    let mut fields = rest.split(' ');
    let (state, its_parent) = (fields.next()?, fields.next()?);
    (its_parent == parent)
        .then(|| Some(Child { pid: pid.parse().ok()?, name: name.to_owned(), is_zombie: state == "Z" }))?
}

/// Makes this process a subreaper and reaps orphans: a container does not exit until all its processes are reaped.
pub(super) fn become_reaper() -> Result<()> {
    nix::sys::prctl::set_child_subreaper(true).context("become the parent of orphaned test processes")?;
    thread::spawn(|| {
        let mut waiting: BTreeMap<i32, u32> = BTreeMap::new();
        loop {
            thread::sleep(Duration::from_millis(500));
            // The runner itself asks how cargo ended.
            let orphans = all_children().into_iter().filter(|child| child.is_zombie && child.name != "cargo");
            let zombies: BTreeSet<_> = orphans.map(|child| child.pid).collect();
            waiting.retain(|pid, _| zombies.contains(pid));
            for pid in zombies {
                let looks = waiting.entry(pid).or_default();
                *looks += 1;
                // Who started a process himself asks at once.
                if *looks > 3 {
                    let _ = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG));
                }
            }
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resources(lines: &[&str]) -> Resources {
        lines.iter().map(|line| (*line).to_owned()).collect()
    }

    #[test]
    fn what_is_new_and_what_is_gone_is_named() {
        let before = resources(&["link eth0", "link lo", "bpf prog 3 xdp other"]);
        let after = resources(&["link lo", "namespace a", "bpf prog 9 xdp underlay"]);
        assert_eq!(differences(&before, &after), ["+ bpf prog 9 xdp underlay", "+ namespace a", "- link eth0"]);
        assert!(differences(&before, &before).is_empty());
    }

    #[test]
    fn a_pinned_folder_is_named_once() {
        let after = resources(&[
            "pin /sys/fs/bpf/a",
            "pin /sys/fs/bpf/a/maps",
            "pin /sys/fs/bpf/a/maps/NODE",
            "pin /sys/fs/bpf/ab",
        ]);
        assert_eq!(differences(&Resources::new(), &after), ["+ pin /sys/fs/bpf/a", "+ pin /sys/fs/bpf/ab"]);
    }

    #[test]
    fn objects_of_control_groups_are_not_ours() {
        let json = r#"[{"id":2,"type":"cgroup_device","name":"sd_devices"},{"id":7,"type":"xdp","name":"underlay"}]"#;
        assert_eq!(bpf_objects("prog", json).unwrap(), resources(&["bpf prog 7 xdp underlay"]));
        assert!(bpf_objects("prog", "[]").unwrap().is_empty());
        assert!(bpf_objects("prog", "{").is_err());
    }

    #[test]
    fn only_mounts_that_tests_make_are_looked_at() {
        let info = "22 1 0:20 / /proc rw - proc proc rw\n\
            31 1 0:27 / /sys/fs/bpf rw shared:3 - bpf bpf rw\n\
            40 1 0:4 net:[402] /run/netns/a rw - nsfs nsfs rw\n\
            41 1 0:44 / /tmp/mesh-1/bpf rw - bpf none rw\n";
        assert_eq!(mounts(info), resources(&["mount bpf on /sys/fs/bpf", "mount bpf on /tmp/mesh-1/bpf"]));
    }

    #[test]
    fn a_child_is_distinguished_from_zombies_and_strangers() {
        let child = |name: &str, is_zombie| Some(Child { pid: 12, name: name.to_owned(), is_zombie });
        assert_eq!(child_of("12 (a) b) S 7 12 0", "7"), child("a) b", false));
        assert_eq!(child_of("12 (meshd) Z 7 12 0", "7"), child("meshd", true));
        assert_eq!(child_of("12 (meshd) S 8 12 0", "7"), None);
    }
}
