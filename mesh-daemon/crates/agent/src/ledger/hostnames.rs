//! Keeps the data of a renamed host: a mount's source that has `{{.Node.Hostname}}` goes on with the name that the host had at its
//! first use on this node. With the new name it would be another volume or directory, and empty.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mesh_base::atomic_file;
use mesh_base::report::chain;
use mesh_model::container::Mount;
use mesh_model::node::NodeDescription;
use mesh_model::task::Task;
use mesh_model::template::{TemplateContext, fill};
use parking_lot::Mutex;

/// Further sources follow the present name, with a warning in the log.
const MAX_SOURCES: usize = 4096;

/// The host name of each source that has the template.
pub(crate) struct SourceHostnames {
    file: PathBuf,
    by_source: Mutex<BTreeMap<String, String>>,
}

impl SourceHostnames {
    pub(crate) fn load(file: PathBuf) -> Self {
        let stored = atomic_file::read_json(&file).unwrap_or_else(|error| {
            tracing::warn!(error = chain(&error), "failed to read the host names in the sources of mounts");
            None
        });
        Self { file, by_source: Mutex::new(stored.unwrap_or_default()) }
    }

    /// Expands those sources of a task's mounts that keep a former name. One that fails stays, and fails again with the whole spec.
    pub(crate) fn keep(&self, mounts: &mut [Mount], task: &Task, node: &NodeDescription) {
        for mount in mounts.iter_mut().filter(|mount| task.acts_as().is_some() && mount.has_hostname_in_source()) {
            let hostname = self.first_name(&mount.source, &node.hostname);
            if hostname != node.hostname {
                let facts = TemplateContext::new(task, &NodeDescription { hostname, ..node.clone() });
                mount.source = fill(&mount.source, &facts, None).unwrap_or_else(|_| mount.source.clone());
            }
        }
    }

    /// The file is small, and is written once for each source.
    fn first_name(&self, source: &str, present: &str) -> String {
        let (source, mut by_source) = (source.replace(' ', ""), self.by_source.lock());
        if let Some(first) = by_source.get(&source) {
            return first.clone();
        }
        if by_source.len() >= MAX_SOURCES {
            tracing::warn!(
                source,
                "this source would change with the host's name: the node knows {MAX_SOURCES} such sources already"
            );
            return present.to_owned();
        }
        by_source.insert(source, present.to_owned());
        let json = serde_json::to_vec(&*by_source).unwrap_or_default();
        if let Err(error) = atomic_file::write(&self.file, &json, 0o600) {
            tracing::warn!(error = chain(&error), "failed to store the host name in the source of a mount");
        }
        present.to_owned()
    }
}
