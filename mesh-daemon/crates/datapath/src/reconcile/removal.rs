//! Takes a node's data path off its host.

use std::collections::BTreeSet;

use mesh_base::report::chain;
use tracing::warn;

use super::DatapathError;
use crate::facts::Observer;
use crate::gate::task_device;
use crate::maps::Maps;
use crate::pins::Pins;
use crate::reserved::Reserved;
use crate::{attach, clsact, esp, floating, gro_device, loopback, lro};

/// Detaches everything and removes every pin of a node.
///
/// # Errors
/// Something could not be removed.
pub async fn remove(pins: &Pins) -> Result<(), DatapathError> {
    let observer = Observer::open()?;
    let facts = observer.read_interfaces().await?;
    for (ifindex, error) in attach::clear_xdp(pins, &facts, |_| false) {
        warn!(
            ifindex,
            error = chain(&error),
            "failed to detach the XDP program; bind the card's driver anew, or reboot"
        );
    }
    clsact::remove(observer.handle(), &facts, &BTreeSet::new()).await?;
    gro_device::remove(observer.handle(), &facts).await?;
    task_device::remove(observer.handle(), &facts).await?;
    esp::remove(observer.handle(), &facts).await?;
    floating::release_all();
    loopback::close(&pins.memory());
    lro::restore(&pins.memory(), &facts);
    // Of another version's maps nothing is known.
    if let Ok(tables) = Maps::open(pins).and_then(|maps| maps.tables()) {
        Reserved::of(&tables).end();
    }
    pins.remove().map_err(DatapathError::Pins)
}
