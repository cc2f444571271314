//! Renumbers the networks whose VNI contradicts their encryption. Version 0.1 let users choose any.

use mesh_model::id::NetworkId;
use mesh_model::network::{Network, VNI_OPTION, Vni};

use crate::{Error, Tables, Tx};

/// The networks with such a VNI.
pub(super) fn misnumbered(view: &Tables) -> Vec<NetworkId> {
    let is_misnumbered =
        |network: &Network| network.vni.is_some_and(|vni| (vni >= Vni::FIRST_ENCRYPTED) != network.spec.is_encrypted());
    view.networks().iter().filter(|network| is_misnumbered(network)).map(|network| network.id).collect()
}

/// Gives a network the lowest free VNI of its range. It keeps its subnets.
pub(super) fn renumber(tx: &mut Tx, id: NetworkId) -> Result<(), Error> {
    let Some(network) = tx.networks().get(id) else { return Ok(()) };
    let range = if network.spec.is_encrypted() {
        Vni::FIRST_ENCRYPTED.0..Vni::LAST.0
    } else {
        Vni::FIRST.0..Vni::FIRST_ENCRYPTED.0
    };
    let is_free =
        |vni: &Vni| *vni != Vni::ENCRYPTED_INGRESS && tx.networks().iter().all(|other| other.vni != Some(*vni));
    let vni = range.map(Vni).find(is_free).ok_or_else(|| Error::Refused(format!("no VNI is free for network {id}")))?;
    tx.modify::<Network>(id, |network| {
        network.vni = Some(vni);
        network.driver_options.insert(VNI_OPTION.to_owned(), vni.0.to_string());
    })
}
