//! Finds the published ports that a daemon of version 0.4 keeps open past the host's firewall, and that this version would close.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::ask_host;
use crate::api::types::HostQuestion;
use crate::datapath::gate::{self, HostFirewall};
use crate::node::error::NodeError;

use super::config::Config;

/// Fails if there are such ports. A user who restarts the daemon all the same has accepted that.
pub(super) fn check(config: &Config) -> Result<(), NodeError> {
    let datapath = &config.datapath;
    if datapath.attach.host_firewall == HostFirewall::Ignore {
        return Ok(());
    }
    let ports =
        BTreeMap::from_iter(gate::ungated_ports(&datapath.pins).into_iter().map(|port| (port, BTreeSet::new())));
    if ports.is_empty() {
        return Ok(());
    }
    let closed = ask_host(&HostQuestion { ports, ..HostQuestion::default() }).closed;
    if closed.is_empty() { Ok(()) } else { Err(NodeError::ClosedPorts(Vec::from_iter(closed.into_keys()).join(", "))) }
}
