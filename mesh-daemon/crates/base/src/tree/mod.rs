//! Walks and removes directory trees that a container or an image has shaped, and that may change meanwhile.
//!
//! Nothing here recurses, and a walk has a bounded number of descriptors, so a tree may have any depth. Each entry is reached by
//! its name in an open directory. Thus no path exceeds `PATH_MAX`, and no symbolic link is followed.

mod remove;
#[cfg(test)]
mod tests;
mod walk;

pub use self::remove::{remove, remove_at};
pub use self::walk::{Entry, Visit, Walk};
