//! Unit tests of the CA, key files and encryption at rest.

mod cipher;
mod fuzz;
mod key_files;
mod root;
mod root_rotation;
mod rotation_request;
mod token;

use std::time::{Duration, SystemTime};

use mesh_model::id::{ClusterId, NodeId};
use mesh_model::node::Role;

use crate::ca::{Root, Subject};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

fn root() -> Root {
    Root::create(now()).unwrap()
}

fn subject(node: u128, role: Role) -> Subject {
    Subject { node: NodeId::from_u128(node), role, cluster: ClusterId::from_u128(42) }
}
