//! Helpers and maps, behind safe wrappers.

pub(crate) mod bpf;
pub(crate) mod lookup_cache;
pub(crate) mod maps;
pub(crate) mod verdicts;
