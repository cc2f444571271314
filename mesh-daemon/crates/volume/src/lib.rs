//! Decides on which node a slot has its data, from the stored volumes and a [`Survey`] of the nodes. It does no I/O, and orders nothing by
//! a clock. docs/design/volumes.md has the states and invariants, and the manager's simulation checks them.
//!
//! [`place()`] is the one rule of placement. It reads a [`Registry`], a working copy of the store, whose methods record what tasks have done
//! and what users have chosen. The leader's controller commits those changes. The API runs the same rule to refuse a spec early.

mod admission;
mod anonymous;
mod choice;
mod copy;
mod doubt;
mod findings;
mod grant;
mod group;
mod latest;
pub mod moves;
mod place;
mod protection;
mod record;
mod recovery;
mod registry;
mod slot;
mod standby;
#[cfg(test)]
mod standby_tests;
mod survey;

pub use self::admission::unplaced_slots;
pub use self::doubt::Doubt;
pub use self::findings::{VolumeState, former_volume};
pub use self::grant::Grant;
pub use self::place::{Need, Place, need, place};
pub use self::recovery::{Survivor, absent_hosts, doubt_all};
pub use self::registry::{Change, Registry};
pub use self::slot::Slot;
pub use self::standby::{Promotion, Route, StandbyStatus, Wish};
pub use self::survey::{Question, Survey};
