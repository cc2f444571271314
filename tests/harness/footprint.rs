//! The memory that a node takes besides its tasks.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Result;

use crate::{Netns, registry};

/// In KiB.
#[derive(Clone, Copy, Debug, Default)]
pub struct Footprint {
    /// Anonymous memory of the daemons.
    pub daemons: u64,
    /// The same of the containers' parents.
    pub shims: u64,
    /// Resident pages of files, which the kernel can drop. They count once for each program.
    pub code: u64,
    /// BPF maps.
    pub maps: u64,
}

impl Footprint {
    /// Of all processes in a node's network namespace.
    pub fn of(node: &Netns) -> Result<Self> {
        let (mut sum, mut code, mut maps) = (Self::default(), BTreeMap::new(), BTreeMap::new());
        for pid in registry::inside(&[node.path()])? {
            let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
            let (status, Ok(program)) = (read("status"), fs::read_link(format!("/proc/{pid}/exe"))) else { continue };
            let is_shim = read("cmdline").split('\0').take(2).any(|word| word.contains("shim"));
            *if is_shim { &mut sum.shims } else { &mut sum.daemons } += number(&status, "RssAnon:").unwrap_or(0);
            let most: &mut u64 = code.entry(program).or_default();
            *most = number(&status, "RssFile:").unwrap_or(0).max(*most);
            for descriptor in fs::read_dir(format!("/proc/{pid}/fdinfo")).into_iter().flatten().flatten() {
                let info = fs::read_to_string(descriptor.path()).unwrap_or_default();
                maps.extend(number(&info, "map_id:").zip(number(&info, "memlock:")));
            }
        }
        Ok(Self { code: code.values().sum(), maps: maps.values().sum::<u64>() >> 10, ..sum })
    }
}

fn number(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}
