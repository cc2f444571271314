//! Decodes a batch item by item, so that an item of a newer manager does not fail the others.

use serde::Deserialize;
use serde_json::value::RawValue;

use super::{Batch, ItemKey};
use crate::id::{CertificateId, NetworkId, NodeId, ServiceId, TaskId};

/// An item from a newer manager that this version cannot decode.
#[derive(Debug)]
pub struct UnknownItem {
    /// Its key, if that can be decoded.
    pub key: Option<ItemKey>,
    /// The decoding error.
    pub error: serde_json::Error,
}

/// A [`Batch`] with undecoded items.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RawBatch<'a> {
    #[serde(borrow)]
    set: Vec<&'a RawValue>,
    #[serde(borrow)]
    gone: Vec<&'a RawValue>,
    more: bool,
    differing: Option<Vec<u16>>,
}

impl Batch {
    /// Decodes item by item, so that an unknown item does not fail the batch.
    ///
    /// # Errors
    ///
    /// If the JSON is not a batch.
    pub fn read(json: &[u8]) -> Result<(Self, Vec<UnknownItem>), serde_json::Error> {
        let RawBatch { set, gone, more, differing } = serde_json::from_slice(json)?;
        let (mut batch, mut unread) = (Self { more, differing, ..Self::default() }, Vec::new());
        for item in set {
            match serde_json::from_str(item.get()) {
                Ok(item) => batch.set.push(item),
                Err(error) => unread.push(UnknownItem { key: key_of(item), error }),
            }
        }
        for key in gone {
            match serde_json::from_str(key.get()) {
                Ok(key) => batch.gone.push(key),
                // An item of an unknown kind was never stored.
                Err(error) => unread.push(UnknownItem { key: None, error }),
            }
        }
        Ok((batch, unread))
    }
}

/// Decodes only the key of an item.
fn key_of(item: &RawValue) -> Option<ItemKey> {
    #[derive(Deserialize)]
    struct Named<Id> {
        id: Id,
    }
    #[derive(Deserialize)]
    struct Task {
        task: Named<TaskId>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Kind {
        Network(Named<NetworkId>),
        Member(Named<NodeId>),
        Service(Named<ServiceId>),
        Backend(Named<TaskId>),
        Task(Task),
        Certificate(Named<CertificateId>),
    }
    match serde_json::from_str(item.get()).ok()? {
        Kind::Network(network) => Some(ItemKey::Network(network.id)),
        Kind::Member(member) => Some(ItemKey::Member(member.id)),
        Kind::Service(service) => Some(ItemKey::Service(service.id)),
        Kind::Backend(backend) => Some(ItemKey::Backend(backend.id)),
        Kind::Task(assigned) => Some(ItemKey::Task(assigned.task.id)),
        Kind::Certificate(certificate) => Some(ItemKey::Certificate(certificate.id)),
    }
}
