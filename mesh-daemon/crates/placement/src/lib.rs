//! Whether a task fits a node. The scheduler decides by this, and the check before a drain foresees its decisions by it.

mod candidate;
mod filter;
mod resources;

pub use self::candidate::Candidate;
pub use self::filter::{FilterFailures, Filters};
