//! The options of mounts that `docker stack` drops, and its two keys for a tmpfs.

use std::path::Path;

use super::super::spanned::{Node, Value};
use super::super::{Stack, services};
use super::Judge;

impl Judge<'_> {
    pub(super) fn mounts(&mut self, service: &mut Node) {
        let mut relabelled = Vec::new();
        if let Some(Value::List(mounts)) = service.get_mut("volumes").map(|list| &mut list.value) {
            mounts.iter_mut().for_each(|mount| relabelled.extend(self.mount(mount)));
        }
        if let Some((first, _)) = relabelled.first() {
            let list = Vec::from_iter(relabelled.iter().map(|(_, item)| item.as_str())).join(",");
            self.extend(service, "selinux", first, &list);
        }
        let first =
            service.get("tmpfs").and_then(|list| list.items().first()?.text()?.split(':').next()).map(str::to_owned);
        for (name, target) in [("tmpfs", first), ("shm_size", Some("/dev/shm".to_owned()))] {
            let mut live = self
                .live()
                .and_then(|it| it.task_template.container_spec.as_ref())
                .into_iter()
                .flat_map(|it| &it.mounts);
            let is_applied = target.is_none_or(|target| live.any(|it| Path::new(&it.target) == Path::new(&target)));
            drop(live);
            if self.is_dockers() && !is_applied {
                service.take(name).iter().for_each(|node| self.withhold(name, node));
            }
        }
    }

    /// Returns the mount's item for the label `selinux`, if it has one.
    fn mount(&mut self, mount: &mut Node) -> Option<(Node, String)> {
        let is_anonymous = mount.get("source").and_then(Node::text).is_none_or(str::is_empty);
        if let Some(options) =
            mount.get_mut("volume").filter(|it| is_anonymous && it.map().is_some_and(|it| !it.is_empty()))
            && !self.honours("the options of an anonymous volume", options)
        {
            options.map_mut()?.clear();
        }
        let long = mount.get("bind").and_then(|bind| bind.get("selinux")?.plain());
        let mut relabel = None;
        for option in mount.literal.iter().flat_map(|all| all.split(',')).chain(long.as_deref()) {
            match option {
                "z" | "Z" => relabel = Some((mount.clone(), format!("{}:{option}", mount.get("target")?.text()?))),
                _ => self.fail(
                    &format!("the mount option \"{option}\""),
                    mount,
                    "it is unknown; `ro` makes a mount read-only",
                ),
            }
        }
        relabel
    }
}

/// Warns of the options that the long syntax of `stack config` leaves out.
pub(in crate::stack) fn warn_of_lost_options(stack: &Stack) {
    for (key, service) in services(&stack.tree) {
        for mount in service.get("volumes").into_iter().flat_map(Node::items) {
            if let Some(options) = &mount.literal {
                stack
                    .diagnostics
                    .warn(format!("{}: service {key}: the output lacks the mount options \"{options}\"", mount.at));
            }
        }
    }
}
