//! The places to which a container can write and which others may see: named volumes, host directories and devices.

use std::path::{Path, PathBuf};

use super::container::{ContainerSpec, Mount, MountKind};
use super::meta::Labels;
use super::node::NodeDescription;
use super::state::TaskState;
use super::task::Task;
use super::template::{TemplateContext, fill};

/// A volume is a relative path that begins with its name. The others are paths of the host, or a share's `device`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Places(pub Vec<PathBuf>);

impl Places {
    /// Whether a file can be in both. The host's root does not count, because agents mount it beside every service.
    #[must_use]
    pub fn overlap(&self, other: &Self) -> bool {
        let holds = |outer: &Path, inner: &Path| outer.parent().is_some() && inner.starts_with(outer);
        self.0.iter().any(|own| other.0.iter().any(|its| holds(own, its) || holds(its, own)))
    }

    /// Whether they may differ between the tasks of a service.
    #[must_use]
    pub fn has_template(&self) -> bool {
        self.0.iter().any(|place| place.to_string_lossy().contains("{{"))
    }

    /// Whether they may differ between nodes.
    #[must_use]
    pub fn depend_on_node(&self) -> bool {
        self.has_template() && self.0.iter().any(|place| place.to_string_lossy().contains(".Node"))
    }

    /// Expands the templates for a task. One that fails stays as it is: its task will not run.
    #[must_use]
    pub fn expand(self, task: &Task, node: Option<&NodeDescription>) -> Self {
        if !self.has_template() {
            return self;
        }
        let facts = TemplateContext::new(task, node.unwrap_or(&NodeDescription::default()));
        let expand = |place: PathBuf| fill(&place.to_string_lossy(), &facts, None).map_or(place, PathBuf::from);
        Self(self.0.into_iter().map(expand).collect())
    }

    /// Adds the directory, disk or share that the options of a volume name.
    pub fn add_device(&mut self, options: &Labels, subpath: &str) {
        let device = options.get("device").filter(|device| device.contains(['/', '=']));
        self.0.extend(device.map(|device| Path::new(device).join(subpath)));
    }
}

impl Task {
    /// Whether it has run with files that others may see.
    #[must_use]
    pub fn has_written(&self) -> bool {
        let was_due = matches!(self.desired_state, TaskState::Running | TaskState::Complete);
        let has_run =
            was_due && matches!(self.status.state, TaskState::Running | TaskState::Complete | TaskState::Failed);
        self.history.has_written || (has_run && self.spec.container.writes_shared_files())
    }
}

impl ContainerSpec {
    /// Whether the container can write files that another task may see.
    #[must_use]
    pub fn writes_shared_files(&self) -> bool {
        self.shared_writable_mounts().next().is_some()
    }

    /// The places as the spec spells them. Only a node can follow links, or knows the options stored with a volume.
    #[must_use]
    pub fn places(&self) -> Places {
        let mut places = Places::default();
        for mount in self.shared_writable_mounts() {
            let subpath = mount.volume.as_ref().map_or("", |volume| &volume.subpath);
            places.0.push(Path::new(&mount.source).join(subpath));
            if let Some(volume) = &mount.volume {
                places.add_device(&volume.driver_options, subpath);
            }
        }
        places
    }

    /// The names of its named volumes.
    #[must_use]
    pub fn volume_names(&self) -> Vec<String> {
        self.mounts.iter().filter(|mount| mount.is_passed_on()).map(|mount| mount.source.clone()).collect()
    }

    /// The writable named volumes and bind mounts.
    pub fn shared_writable_mounts(&self) -> impl Iterator<Item = &Mount> {
        let is_shared =
            |mount: &Mount| matches!(mount.kind, MountKind::Volume | MountKind::Bind) && !mount.source.is_empty();
        self.mounts.iter().filter(move |mount| is_shared(mount) && !mount.read_only)
    }
}

#[test]
fn places_overlap_however_they_are_spelt() {
    use serde_json::{Value, from_value, json};
    let places = |mount: &Value| from_value::<ContainerSpec>(json!({ "mounts": [mount] })).unwrap().places();
    let bind = |source| json!({"kind": "bind", "source": source});
    let volume = |name, device| json!({"source": name, "volume": {"driver_options": {"device": device}}});
    let part = |subpath| json!({"source": "data", "volume": {"subpath": subpath}});
    for (one, other, overlap) in [
        (bind("/srv/pg"), bind("/srv//pg/"), true),
        (bind("/srv/pg"), bind("/srv"), true),
        (bind("/srv/pg"), bind("/srv/pg2"), false),
        (bind("/srv/pg"), bind("/"), false),
        (bind("/srv/pg"), json!({"kind": "bind", "source": "/srv/pg", "read_only": true}), false),
        (bind("/srv/pg"), volume("data", "/srv/pg"), true),
        (volume("a", ":/export"), volume("b", ":/export/"), true),
        (volume("a", "tmpfs"), volume("b", "tmpfs"), false),
        (part("a"), part(""), true),
        (part("a"), part("b"), false),
    ] {
        let (own, its) = (places(&one), places(&other));
        assert_eq!((own.overlap(&its), its.overlap(&own)), (overlap, overlap), "{one} {other}");
    }
}
