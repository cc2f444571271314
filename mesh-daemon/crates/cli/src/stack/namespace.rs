//! The stack namespace: the name prefix and the label of a stack's objects.

use anyhow::Result;
use mesh_deployment::planner::World;

use super::super::batch;
use super::super::client::Client;
use crate::conditions;
use crate::types::Labels;

/// Label with the stack name, set on every object of the stack.
pub(super) const NAMESPACE: &str = "com.docker.stack.namespace";

/// Label with the image reference as written in the Compose file.
pub(super) const IMAGE: &str = "com.docker.stack.image";

/// A stack's name.
pub(super) struct Namespace<'a>(&'a str);

impl<'a> Namespace<'a> {
    pub(super) fn new(name: &'a str) -> Result<Self> {
        let quoted = name.contains(['"', '\'']) || name.contains(char::is_whitespace);
        if name.is_empty() || quoted {
            return Err(batch::bare(format!("invalid stack name: \"{name}\"")));
        }
        Ok(Self(name))
    }

    pub(super) fn text(&self) -> &'a str {
        self.0
    }

    /// Prefixes a name with the stack name.
    pub(super) fn of(&self, name: &str) -> String {
        format!("{}_{name}", self.0)
    }

    /// Adds the namespace label.
    pub(super) fn label(&self, mut labels: Labels) -> Labels {
        labels.insert(NAMESPACE.to_owned(), self.0.to_owned());
        labels
    }

    /// The stack's services as they are, without the rest of the swarm.
    pub(super) fn world(&self, client: &Client) -> Result<World> {
        let services = conditions::list(client, Some(&self.filter()))?.into_iter();
        Ok(World { services: services.map(|it| (it.service.spec.name.clone(), it)).collect(), ..World::default() })
    }

    /// The label filter that selects the stack's objects.
    pub(super) fn filter(&self) -> String {
        format!("{NAMESPACE}={}", self.0)
    }
}
