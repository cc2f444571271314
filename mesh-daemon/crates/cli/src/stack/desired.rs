//! The specs of all objects of a stack.

use std::collections::BTreeMap;

use super::super::payload::PayloadKind;
use super::compose::{Diagnostics, Stack};
use super::field_reader::Fields;
use super::namespace::Namespace;
use super::objects::{self, Declared, Networks};
use super::service_reader::Reader;
use crate::types::{PayloadSpec, ServiceSpec};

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
        desired.check_names(&stack.diagnostics);
        stack.diagnostics.recover(stack.budget.check(&stack.tree.at));
        stack.diagnostics.check().map(|()| desired)
    }

    /// Reports objects of one kind whose names the swarm, which ignores case, cannot tell apart.
    fn check_names(&self, diagnostics: &Diagnostics) {
        let services = self.services.values().map(|it| ("service".to_owned(), &it.spec.name, &it.at));
        let networks = self.networks.own.values().map(|it| ("network".to_owned(), &it.spec.name, &it.at));
        let payloads = self.payloads.iter().map(|(kind, it)| (kind.to_string(), &it.spec.name, &it.at));
        let mut seen = BTreeMap::new();
        // An invalid name is empty here, and already reported.
        for (kind, name, at) in services.chain(networks).chain(payloads).filter(|(_, name, _)| !name.is_empty()) {
            if let Some(other) = seen.insert((kind.clone(), name.to_lowercase()), name) {
                diagnostics.error(at, format!("{kind} {name}: name conflicts with {kind} {other}: rename one of them"));
            }
        }
    }
}
