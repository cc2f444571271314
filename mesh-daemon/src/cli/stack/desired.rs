//! The specs of all objects of a stack.

use std::collections::BTreeMap;

use super::super::payload::PayloadKind;
use super::compose::Stack;
use super::field_reader::Fields;
use super::namespace::Namespace;
use super::objects::{self, Declared, Networks};
use super::service_reader::Reader;
use crate::api::types::{PayloadSpec, ServiceSpec};

/// The desired state of a stack. Services refer to the other objects by name.
pub(super) struct DesiredStack {
    pub(super) networks: Networks,
    pub(super) payloads: Vec<(PayloadKind, Declared<PayloadSpec>)>,
    /// By their key in the file.
    pub(super) services: BTreeMap<String, Declared<ServiceSpec>>,
}

impl DesiredStack {
    /// Converts a stack, reading the files that it refers to. Fails with all errors, including the loader's.
    pub(super) fn new(stack: &Stack, name: &Namespace<'_>) -> Result<Self, String> {
        let services = Fields::of(Some(&stack.tree)).entries("services").map(|(key, node)| {
            let spec = Reader { stack, name, key, service: Fields::of(Some(node)), node }.spec();
            (key.clone(), Declared { at: node.at.clone(), spec })
        });
        let desired = Self {
            services: services.collect(),
            networks: objects::networks(&stack.tree, name),
            payloads: objects::payloads(stack, name),
        };
        stack.diagnostics.check().map(|()| desired)
    }
}
