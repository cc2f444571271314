//! The part of a plan that follows from the settings of each Docker Engine, which mesh does not read.

use super::docker::{Host, Swarm};
use super::plan::Plan;
use super::specs::mounts;
use crate::types::Service;

/// What an engine can impose on all its containers, and how to do without.
const CONFINEMENTS: [(&str, &str); 2] = [
    ("no-new-privileges", "give the services that `security_opt` after the move"),
    ("userns", "stay on Docker if the files of volumes belong to remapped users"),
];
/// The runtimes that add nothing to what mesh's does.
const PLAIN_RUNTIMES: [&str; 5] = ["", "runc", "io.containerd.runc.v2", "crun", "youki"];
/// The seccomp profiles that are not stricter than mesh's.
const PLAIN_PROFILES: [&str; 4] = ["", "default", "builtin", "unconfined"];
const SNAP_ROOT: &str = "/var/snap/";

impl Plan {
    pub(super) fn of_engine(&mut self, swarm: &Swarm, node: &str, host: &Host) {
        let info = &host.info;
        let has = |option| info.security_options.iter().any(|it| it.strip_prefix("name=") == Some(option));
        for (option, remedy) in CONFINEMENTS.into_iter().filter(|(option, _)| has(*option)) {
            self.doubt(option, format!("mesh does not follow the setting {option} of Docker on node {node}"), remedy);
        }
        let mut profiles = info.security_options.iter().filter_map(|it| it.strip_prefix("name=seccomp,profile="));
        if let Some(profile) = profiles.find(|it| !PLAIN_PROFILES.contains(it)) {
            let found = format!("mesh does not apply the seccomp profile {profile} of Docker on node {node}");
            self.doubt("seccomp", found, "give the services that `security_opt` after the move");
        }
        if !PLAIN_RUNTIMES.contains(&info.default_runtime.as_str()) {
            let found =
                format!("Docker on node {node} runs its tasks with {}, and mesh would not", info.default_runtime);
            self.doubt("runtime", found, "move by hand to `--runtime docker` if they need its sandbox or its GPUs");
        }
        let binding =
            Vec::from_iter(swarm.services.iter().filter(|it| is_hindered_by_labels(it)).map(|it| &*it.spec.name));
        if host.answer.enforces_selinux && !has("selinux") && !binding.is_empty() {
            let found = format!(
                "mesh gives tasks SELinux labels on node {node}, and Docker does not: that closes the bind mounts of {}",
                binding.join(", ")
            );
            let remedy = "set `selinux-labels = \"off\"` in meshd.toml or label their sources, and accept that. Otherwise stay on Docker";
            self.doubt("selinux", found, remedy);
        }
        if !info.http_proxy.is_empty() || !info.https_proxy.is_empty() {
            self.notes.insert(format!(
                "Docker on node {node} pulls through a proxy: give meshd HTTPS_PROXY and NO_PROXY too"
            ));
        }
        if info.docker_root_dir.starts_with(SNAP_ROOT) && swarm.hosts.len() < swarm.nodes.len() {
            self.notes
                .insert("hosts with Docker's snap have to join mesh by hand: the import prints the command".to_owned());
        }
    }
}

fn is_hindered_by_labels(service: &Service) -> bool {
    let privileges = service.spec.task_template.container_spec.iter().flat_map(|it| &it.privileges);
    let is_exempt = privileges.flat_map(|it| &it.selinux_context).any(|context| context["Disable"] == true);
    !is_exempt && mounts(service).any(|it| it.effective_kind() == "bind")
}
