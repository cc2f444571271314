//! The import of a Docker swarm. A mesh extension.

use std::collections::{BTreeMap, BTreeSet};

pub use mesh_model::constraint::{ENGINE_LABEL, FORMER_ID_LABEL};
pub use mesh_model::id::NodeId as ImportNodeId;
pub use mesh_model::import::{Goal as ImportGoal, Host as ImportHost, Imported, Phase as ImportPhase};
use serde::{Deserialize, Serialize};

use super::{MountPoint, ServiceSpec, wire};

/// The label of the services that an import runs in Docker's swarm for its own ends.
pub const IMPORT_HELPER_LABEL: &str = mesh_model::cluster::IMPORT_LABEL;

wire! {
    /// A request has `Hosts` and `Groups` only if it brings groups. They replace those that Docker runs.
    Import {
        goal "Goal": ImportGoal,
        hosts "Hosts"?: Vec<ImportHost>,
        groups "Groups"?: Vec<ImportGroup>,
        is_paused "IsPaused"?: bool,
        waits "Waits"?: String,
    }
    /// `Guarded` has the volumes that keep their markers after an undo, because no constraint leads Docker's tasks to them. A response has
    /// `Services` only with the parameter `services`.
    ImportGroup {
        name "Name": String,
        is_last "IsLast": bool,
        phase "Phase": ImportPhase,
        failure "Failure"?: String,
        waits "Waits"?: String,
        services "Services"?: Vec<ImportService>,
        volumes "Volumes"?: BTreeSet<String>,
        guarded "Guarded"?: BTreeSet<String>,
    }
    /// `ID`, `Version`, `Original` and the count of `Running` tasks are Docker's. `Spec` is mesh's, and `Auth` as in `X-Registry-Auth`.
    ImportService {
        id "ID": String,
        version "Version": u64,
        original "Original": ServiceSpec,
        running "Running": usize,
        spec "Spec": ServiceSpec,
        imported "Imported": Imported,
        auth "Auth"?: Option<String>,
    }
    /// `Ports` has the target ports of each published one, which is spelt `80/tcp`.
    HostQuestion {
        ports "Ports": BTreeMap<String, BTreeSet<u32>>,
        directories "Directories": BTreeSet<String>,
        volumes "Volumes": BTreeSet<String>,
        docker_root "DockerRoot"?: String,
    }
    /// Where a registry has an image. `Auth` is as in `X-Registry-Auth`.
    ImageSource {
        repository "Repository": String,
        digest "Digest": String,
        auth "Auth"?: Option<String>,
    }
    /// `Restricted` has a rule for each port that a firewall may restrict only under Docker, `Closed` one for each that it would close
    /// under mesh, `Filled` the directories with files, and `Stuck` a reason
    /// for each volume that cannot be taken. `Data` is a secret in base64, or the ID of an image.
    HostAnswer {
        restricted "Restricted"?: BTreeMap<String, String>,
        closed "Closed"?: BTreeMap<String, String>,
        filled "Filled"?: BTreeSet<String>,
        stuck "Stuck"?: BTreeMap<String, String>,
        data "Data"?: String,
        enforces_selinux "EnforcesSELinux"?: bool,
    }
}

/// What one host does for an import. Each step can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum HostStep {
    /// Changes nothing.
    Ask(HostQuestion),
    /// Reads the file of a secret in one of Docker's containers.
    Secret { container: String, file: String },
    /// Copies an image from Docker's engine, and gives it this name. Answers with its ID in mesh.
    Image { id: String, name: String, source: Option<ImageSource> },
    /// Gives Docker's engine the images that it lacks. Each has its name there, and its name in mesh.
    ImagesBack(BTreeMap<String, String>),
    /// Moves volumes to mesh, and leaves Docker markers.
    Take(BTreeSet<String>),
    /// Lets Docker start on the volumes, once no task of these services runs here.
    Lend { volumes: BTreeSet<String>, services: BTreeSet<String> },
    /// Moves volumes to Docker, and removes its markers except those that are kept.
    Return { volumes: BTreeSet<String>, kept: BTreeSet<String> },
    /// Removes Docker's markers.
    Release(BTreeSet<String>),
}

impl MountPoint {
    /// The volume that it is, or whose directory it binds.
    #[must_use]
    pub fn volume(&self) -> Option<&str> {
        let bound = || self.source.split_once("/_data")?.0.rsplit_once("/volumes/").map(|(_, name)| name);
        Some(self.name.as_str()).filter(|it| !it.is_empty()).or_else(bound)
    }
}
