//! The SELinux labels of containers. All share a type; two MCS categories of its own keep each from the files of the others.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use mesh_model::container::{Relabel, SelinuxContext};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::relabel::relabel;
use crate::RuntimeError;
use crate::oci::state_dir::{self, StateDir};

/// The MCS categories of a policy, c0 to c1023.
const CATEGORIES: u32 = 1024;
/// The level of files that all containers may use.
const SHARED_LEVEL: &str = "s0";
/// The file with a container's [`Contexts`].
const FILE: &str = "selinux.json";

/// Whether containers get SELinux labels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum SelinuxLabelling {
    /// If SELinux is enabled and its policy has types for containers.
    #[default]
    Auto,
    /// Never.
    Off,
}

/// SELinux on a host that has loaded a policy.
pub(in crate::oci) struct Selinux {
    /// The policy's contexts for containers, or why there are none.
    defaults: Result<Contexts, &'static str>,
    /// Whether the policy knows a context.
    is_valid: fn(&str) -> bool,
    /// Held from choosing categories until they are stored.
    allocating: Mutex<()>,
}

/// The contexts of a container, each `USER:ROLE:TYPE:LEVEL`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::oci) struct Contexts {
    pub(in crate::oci) process: String,
    pub(in crate::oci) file: String,
}

impl Selinux {
    /// None if SELinux is disabled.
    pub(in crate::oci) fn detect(labelling: SelinuxLabelling) -> Option<Self> {
        let own = fs::read_to_string("/proc/self/attr/current").unwrap_or_default();
        // Without a policy every process is `kernel`.
        if !Path::new("/sys/fs/selinux/enforce").exists() || !own.contains(':') {
            return None;
        }
        let config = fs::read_to_string("/etc/selinux/config").unwrap_or_default();
        let policy = setting(&config, "SELINUXTYPE").unwrap_or("targeted");
        let files = ["/usr/share/containers/selinux/contexts", &format!("/etc/selinux/{policy}/contexts/lxc_contexts")]
            .map(|path| fs::read_to_string(path).unwrap_or_default());
        Some(Self::new(labelling, &files, |context| fs::write("/sys/fs/selinux/context", context).is_ok()))
    }

    /// Takes the contexts from the first of the files that has valid ones.
    fn new(labelling: SelinuxLabelling, files: &[String], is_valid: fn(&str) -> bool) -> Self {
        let parse = |text: &String| {
            let context = |name| setting(text, name).filter(|context| is_valid(context)).map(str::to_owned);
            Some(Contexts { process: context("process")?, file: context("file")? })
        };
        let defaults = match labelling {
            SelinuxLabelling::Auto => {
                files.iter().find_map(parse).ok_or("the policy has no types for containers: install container-selinux")
            }
            SelinuxLabelling::Off => Err("the daemon runs with --selinux-labels off"),
        };
        Self { defaults, is_valid, allocating: Mutex::default() }
    }

    /// Says why new containers run without labels, if they do.
    pub(in crate::oci) fn warning(&self) -> Option<String> {
        self.defaults.as_ref().err().map(|why| format!("containers run without SELinux labels: {why}"))
    }

    /// The contexts that a container has got.
    pub(in crate::oci) fn stored(&self, directory: &StateDir) -> Result<Option<Contexts>, RuntimeError> {
        if self.defaults.is_ok() { state_dir::read(&directory.path.join(FILE)) } else { Ok(None) }
    }

    /// Gives a new container its contexts. An existing one keeps what it has, as its files do.
    pub(in crate::oci) fn allocate(
        &self,
        directory: &StateDir,
        wanted: Option<&SelinuxContext>,
    ) -> Result<Option<Contexts>, RuntimeError> {
        let refused = |why: String| RuntimeError::spec("SELinuxContext", why);
        let wanted = wanted.cloned().unwrap_or_default();
        if wanted.disable || directory.record().exists() {
            return self.stored(directory);
        }
        let defaults = match &self.defaults {
            Ok(defaults) => defaults,
            Err(_) if wanted == SelinuxContext::default() => return Ok(None),
            Err(why) => return Err(refused(format!("cannot be applied on this node: {why}"))),
        };
        let _alone = self.allocating.lock();
        let SelinuxContext { user, role, kind, mut level, disable: _ } = wanted;
        if level.is_empty() {
            level = free_level(directory).ok_or_else(|| refused("all MCS categories are in use".to_owned()))?;
        }
        let process = replace(&defaults.process, [&user, &role, &kind, &level]);
        let contexts = Contexts { process, file: replace(&defaults.file, [&user, "", "", &level]) };
        // A context becomes a quoted mount option, and the kernel validates it only up to a NUL.
        let is_valid = |context: &str| !context.contains(['"', '\0']) && (self.is_valid)(context);
        if let Some(invalid) = [&contexts.process, &contexts.file].into_iter().find(|context| !is_valid(context)) {
            return Err(refused(format!("\"{invalid}\" is not valid in this node's policy")));
        }
        state_dir::write(&directory.path.join(FILE), &contexts)?;
        Ok(Some(contexts))
    }
}

impl Contexts {
    /// Makes directories of the host accessible to the container.
    pub(in crate::oci) fn relabel(&self, paths: &[(PathBuf, Relabel)]) -> Result<(), RuntimeError> {
        paths.iter().try_for_each(|(path, how)| {
            let level = match how {
                Relabel::Shared => SHARED_LEVEL,
                Relabel::Private => "",
            };
            let context = replace(&self.file, ["", "", "", level]);
            relabel(path, &context).map_err(RuntimeError::file("set the SELinux label of", path))
        })
    }
}

/// A level with two categories that no other container has. The search starts at a pair that the id selects, so a removed
/// container's pair is rarely reused.
fn free_level(directory: &StateDir) -> Option<String> {
    let others = fs::read_dir(directory.path.parent()?).ok()?.flatten();
    let others = others.filter_map(|entry| state_dir::read_if_valid::<Contexts>(&entry.path().join(FILE)));
    let taken: BTreeSet<_> = others.filter_map(|of| Some(of.process.splitn(4, ':').nth(3)?.to_owned())).collect();
    let start = directory.id().0.get(..5).and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or_default();
    let pairs = (start..start + CATEGORIES * CATEGORIES).map(|at| (at / CATEGORIES % CATEGORIES, at % CATEGORIES));
    let mut levels = pairs.filter(|(a, b)| a != b).map(|(a, b)| format!("{SHARED_LEVEL}:c{},c{}", a.min(b), a.max(b)));
    levels.find(|level| !taken.contains(level))
}

/// Replaces those fields of a context for which a value is given.
fn replace(context: &str, fields: [&str; 4]) -> String {
    let mut own = context.splitn(4, ':');
    let pick = |field| Some(field).filter(|field: &&str| !field.is_empty());
    fields.map(|field| pick(field).unwrap_or(own.next().unwrap_or_default())).join(":")
}

/// The value of a line `NAME = "VALUE"` or `NAME=VALUE`.
fn setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str =
        "# file = \"a\"\nprocess = \"u:r:container_t:s0\"\nro_file=\"b\"\nfile = \"u:object_r:file_t:s0\"\n";

    fn allocate(selinux: &Selinux, root: &Path, id: &str, wanted: &SelinuxContext) -> String {
        let directory = StateDir { path: root.join(id) };
        fs::create_dir_all(&directory.path).unwrap();
        match selinux.allocate(&directory, Some(wanted)) {
            Ok(contexts) => {
                fs::write(directory.record(), "").unwrap();
                contexts.map(|of| format!("{} {}", of.process, of.file)).unwrap_or_default()
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn each_container_has_its_own_categories_and_keeps_them() {
        let root = tempfile::tempdir().unwrap();
        let selinux = Selinux::new(SelinuxLabelling::Auto, &[String::new(), POLICY.to_owned()], |_| true);
        // The ids select the same pair, the same pair in reverse, and one category twice.
        for (id, level) in
            [("00402a", "c1,c2"), ("00402b", "c1,c3"), ("00801", "c2,c3"), ("fffff", "c0,c1"), ("00402a", "c1,c2")]
        {
            let expected = format!("u:r:container_t:s0:{level} u:object_r:file_t:s0:{level}");
            assert_eq!(allocate(&selinux, root.path(), id, &SelinuxContext::default()), expected);
        }
    }

    #[test]
    fn a_context_of_the_spec_is_applied_or_refused() {
        let (auto, off) = (SelinuxLabelling::Auto, SelinuxLabelling::Off);
        for (labelling, policy, wanted, expected) in [
            (
                auto,
                POLICY,
                r#"{"user": "me", "kind": "spc_t", "level": "s0:c5"}"#,
                "me:r:spc_t:s0:c5 me:object_r:file_t:s0:c5",
            ),
            (auto, POLICY, r#"{"disable": true}"#, ""),
            (auto, POLICY, r#"{"role": "nosuch"}"#, "is not valid in this node's policy"),
            (auto, POLICY, r#"{"level": "s0\",ro"}"#, "is not valid in this node's policy"),
            (auto, "process = \"nosuch\"\nfile = \"a\"", "{}", ""),
            (auto, "", r#"{"kind": "spc_t"}"#, "install container-selinux"),
            (off, POLICY, "{}", ""),
        ] {
            let selinux = Selinux::new(labelling, &[policy.to_owned()], |context| !context.contains("nosuch"));
            let root = tempfile::tempdir().unwrap();
            let got = allocate(&selinux, root.path(), "abcde", &serde_json::from_str(wanted).unwrap());
            assert!(got.ends_with(expected) && got.is_empty() == expected.is_empty(), "{wanted}: {got}");
            assert_eq!(selinux.warning().is_none(), labelling == auto && policy == POLICY);
        }
    }
}
