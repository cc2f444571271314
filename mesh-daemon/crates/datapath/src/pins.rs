//! Where maps and links are pinned: one bpffs directory a node, with the ABI version in the path,
//! so that an upgrade never reads bytes of another shape.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mesh_base::report::chain;
use mesh_base::tree;
use mesh_common::ABI_VERSION;

/// Default directory. Several nodes on one host each get their own.
pub const DEFAULT_DIR: &str = "/sys/fs/bpf/mesh";

/// The ABI version of 0.4.
pub(super) const FORMER_ABI: u32 = 17;

/// The maps that version 0.4 pins under another name, as (its name, ours).
const RENAMED_MAPS: [(&str, &str); 6] = [
    ("GUESTS", "ACL"),
    ("LABELS", "STATS_LABELS"),
    ("LIVE", "CONNECTIONS"),
    ("LOCALS", "LOCAL_ADDRS"),
    ("PACE", "LB_STATE"),
    ("TALLIES", "STATS"),
];

/// The pin directory of a node.
#[derive(Clone, Debug)]
pub struct Pins {
    root: PathBuf,
}

impl Pins {
    /// Pins below `root`, which must lie on a bpffs.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The directory itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    fn version(&self) -> PathBuf {
        self.folder_of(ABI_VERSION)
    }

    fn folder_of(&self, version: u32) -> PathBuf {
        self.root.join(format!("v{version}"))
    }

    /// Where the maps are.
    pub fn maps(&self) -> PathBuf {
        self.version().join("maps")
    }

    /// Where larger copies of maps are until their programs are verified.
    pub(super) fn staged(&self) -> PathBuf {
        self.version().join("staged")
    }

    /// A directory that exists once every link has run this version.
    pub(super) fn in_use(&self) -> PathBuf {
        self.version().join("in-use")
    }

    /// Where the attachments are. Not versioned: an upgrade replaces the program of each.
    pub fn links(&self) -> PathBuf {
        self.root.join("links")
    }

    /// Where the previous values of sysctls are saved. Not versioned.
    pub fn memory(&self) -> PathBuf {
        self.root.join("memory")
    }

    /// Where the choice of each interface's hook is recorded. Not versioned.
    pub fn hooks(&self) -> PathBuf {
        self.root.join("hooks")
    }

    /// Where `meshctl datapath compare` asks for other hooks. Not versioned.
    pub fn trial(&self) -> PathBuf {
        self.root.join("trial")
    }

    /// The pin of one map.
    pub fn map(&self, name: &str) -> PathBuf {
        self.maps().join(name)
    }

    /// The pin of a program's attachment to an interface. bpffs refuses dots in names, interface
    /// names have them (`eth0.100`), so the index stands in.
    pub fn link(&self, program: &str, ifindex: u32) -> PathBuf {
        self.links().join(format!("{program}-{ifindex}"))
    }

    /// The pin of a program that others attach. Not versioned.
    pub fn program(&self, program: &str) -> PathBuf {
        self.root.join(program)
    }

    /// Attachments in place, as (program, interface index).
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn attached(&self) -> io::Result<Vec<(String, u32)>> {
        let mut attached = Vec::new();
        for entry in entries(&self.links())? {
            let name = entry.file_name();
            let Some((program, ifindex)) = name.to_str().and_then(|name| name.rsplit_once('-')) else { continue };
            if let Ok(ifindex) = ifindex.parse() {
                attached.push((program.to_owned(), ifindex));
            }
        }
        attached.sort();
        Ok(attached)
    }

    /// The pin of a map of another ABI version.
    pub fn map_of(&self, version: u32, name: &str) -> PathBuf {
        self.folder_of(version).join("maps").join(name)
    }

    /// The other ABI versions that there are maps of, the highest last.
    pub fn other_versions(&self) -> Vec<u32> {
        let number = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_prefix('v')?.parse().ok();
        let found = entries(&self.root).unwrap_or_default().into_iter().filter_map(number);
        let mut others: Vec<_> = found.filter(|version| *version != ABI_VERSION).collect();
        others.sort_unstable();
        others
    }

    /// Makes the directories, and removes the copies that an interrupted daemon has staged.
    ///
    /// # Errors
    /// One of them cannot be made.
    pub fn create(&self) -> io::Result<()> {
        tree::remove(&self.staged())?;
        fs::create_dir_all(self.staged())?;
        fs::create_dir_all(self.maps())?;
        fs::create_dir_all(self.links())
    }

    /// Gives the maps of the running programs of version 0.4 our names, under which they are migrated.
    pub(super) fn rename_former_maps(&self) {
        for (former, name) in RENAMED_MAPS {
            if let Err(error) = fs::rename(self.map_of(FORMER_ABI, former), self.map_of(FORMER_ABI, name))
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(map = name, error = chain(&error), "failed to take over a map; it starts empty");
            }
        }
    }

    /// Removes maps of other ABI versions: nothing reads them once every link runs this version.
    ///
    /// # Errors
    /// One of them cannot be removed.
    pub fn remove_other_versions(&self) -> io::Result<()> {
        let current = self.version();
        for entry in entries(&self.root)? {
            let path = entry.path();
            let is_version = entry.file_name().to_string_lossy().starts_with('v');
            if is_version && path != current {
                tree::remove(&path)?;
            }
        }
        Ok(())
    }

    /// Removes every pin, which detaches every program.
    ///
    /// # Errors
    /// One of them cannot be removed.
    pub fn remove(&self) -> io::Result<()> {
        tree::remove(&self.root)
    }
}

fn entries(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

#[test]
fn a_map_that_the_last_version_pinned_under_another_name_is_taken_over() {
    let root = tempfile::tempdir().unwrap();
    let pins = Pins::new(root.path());
    fs::create_dir_all(pins.map_of(FORMER_ABI, "")).unwrap();
    fs::write(pins.map_of(FORMER_ABI, "LIVE"), "counts").unwrap();
    pins.rename_former_maps();
    assert_eq!(fs::read_to_string(pins.map_of(FORMER_ABI, super::maps::CONNECTIONS)).unwrap(), "counts");
    assert_eq!(entries(&pins.map_of(FORMER_ABI, "")).unwrap().len(), 1);
    assert!(RENAMED_MAPS.iter().all(|(_, name)| super::maps::NAMES.contains(name)));
}
