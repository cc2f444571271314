//! Decides on which node a slot has its data, from the stored volumes and a [`Survey`] of the nodes. It does no I/O, and orders nothing by
//! a clock. docs/design/volumes.md has the states and invariants, and the manager's simulation checks them.
//!
//! All decisions are methods of [`Registry`], a working copy of the store. The leader's controller runs them and commits what they have
//! changed. The API runs them to refuse a spec early, and stores only the user's choices.

mod choice;
mod doubt;
mod findings;
mod locate;
pub mod moves;
mod record;
mod recovery;
mod registry;
mod site;
mod slot;
mod survey;

pub use self::choice::unplaced_slots;
pub use self::doubt::Doubt;
pub use self::findings::{VolumeState, former_volume};
pub use self::locate::{Need, Place};
pub use self::recovery::{Survivor, absent_hosts, doubt_all};
pub use self::registry::{Change, Registry};
pub use self::slot::Slot;
pub use self::survey::{Question, Survey};
