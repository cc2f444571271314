//! The list of object kinds, and the trait through which tables handle them.

use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use mesh_model::cluster::Cluster;
use mesh_model::deployment::{Deployment, DeploymentPart};
use mesh_model::https::certificate::Certificate;
use mesh_model::id::{
    CertificateId, ClusterId, ConfigId, DeploymentId, DeploymentPartId, ImportGroupId, NetworkId, NodeId,
    PushedImageId, RevisionId, SecretId, ServiceId, TaskId, VolumeId, VolumeMoveId,
};
use mesh_model::import::ImportGroup;
use mesh_model::meta::Meta;
use mesh_model::network::Network;
use mesh_model::node::Node;
use mesh_model::payload::{Config, Secret};
use mesh_model::pushed_image::PushedImage;
use mesh_model::revision::Revision;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::{Task, TaskSpec};
use mesh_model::volume::Volume;
use mesh_model::volume_move::VolumeMove;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::state::Tables;
use super::table::Table;

/// Calls a macro with every kind: variant, type of the object, type of its id, word, name of the table.
macro_rules! for_each_kind {
    ($call:ident) => {
        $call! {
            Cluster, Cluster, ClusterId, "cluster", clusters;
            Node, Node, NodeId, "node", nodes;
            Network, Network, NetworkId, "network", networks;
            Secret, Secret, SecretId, "secret", secrets;
            Config, Config, ConfigId, "config", configs;
            Service, Service, ServiceId, "service", services;
            Task, Task, TaskId, "task", tasks;
            PushedImage, PushedImage, PushedImageId, "pushed image", pushed_images;
            Revision, Revision, RevisionId, "revision", revisions;
            DeploymentPart, DeploymentPart, DeploymentPartId, "deployment part", deployment_parts;
            Deployment, Deployment, DeploymentId, "deployment", deployments;
            Volume, Volume, VolumeId, "volume", volumes;
            VolumeMove, VolumeMove, VolumeMoveId, "move of volumes", volume_moves;
            ImportGroup, ImportGroup, ImportGroupId, "group of an import", import_groups;
            Certificate, Certificate, CertificateId, "certificate", certificates;
        }
    };
}
pub(super) use for_each_kind;

/// A secondary index key: an object that the indexed object belongs to or uses, or a state that few objects have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// A task of this service.
    Service(ServiceId),
    /// A task or volume on this node.
    Node(NodeId),
    /// A service or task in this network.
    Network(NetworkId),
    /// A service or task with this secret.
    Secret(SecretId),
    /// A service or task with this config.
    Config(ConfigId),
    /// A volume that a slot claims: the hash of its service's name, and its number.
    Claimant(u64, u64),
    /// A task that waits for its addresses.
    New,
    /// A task that waits for a node.
    Pending,
    /// A service with a task on each node.
    Global,
    /// A service whose allocation has failed.
    Refused,
    /// A node that is a manager.
    Manager,
    /// A service with sites.
    Site,
    /// A container of `meshctl run`.
    OneOff,
}

impl Key {
    /// The key of the volumes that a slot claims. It may also have those of another name.
    #[must_use]
    pub fn claimant(service: &str, slot: u64) -> Self {
        Self::Claimant(BuildHasherDefault::<DefaultHasher>::default().hash_one(service), slot)
    }
}

/// An object that a table can store.
pub trait Object: Clone + PartialEq + fmt::Debug + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The type of its id.
    type Id: Copy + Ord + fmt::Display + fmt::Debug + std::hash::Hash + Send + Sync + 'static;

    /// The object's kind.
    const KIND: Kind;

    /// Whether no two objects may have the same name.
    const UNIQUE_NAMES: bool;

    /// The object's id.
    fn id(&self) -> Self::Id;

    /// Builds an id from its 128 bits.
    fn id_from(bits: u128) -> Self::Id;

    /// The 128 bits of an id.
    fn id_bits(id: Self::Id) -> u128;

    /// The version and timestamps.
    fn meta(&self) -> &Meta;

    /// Mutable access to the version and timestamps.
    fn meta_mut(&mut self) -> &mut Meta;

    /// The object's name; may be empty.
    fn name(&self) -> &str;

    /// The object's secondary index keys.
    fn keys(&self) -> Vec<Key>;

    /// The table of this kind.
    fn table(tables: &Tables) -> &Table<Self>;

    /// Mutable access to the table of this kind.
    fn table_mut(tables: &mut Tables) -> &mut Table<Self>;

    /// Wraps the object in an [`AnyObject`].
    fn wrap(object: Arc<Self>) -> AnyObject;
}

macro_rules! kinds {
    ($($variant:ident, $object:ident, $id:ident, $word:literal, $table:ident;)*) => {
        /// The kind of an object.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum Kind { $(#[doc = concat!("A ", $word, ".")] $variant,)* }

        impl Kind {
            /// The kind's name in messages.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)* }
            }
        }

        /// An object of any kind.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum AnyObject {
            $(#[doc = concat!("A ", $word, ".")] $variant(#[serde(with = "shared")] Arc<$object>),)*
        }

        impl AnyObject {
            /// The object's kind.
            #[must_use]
            pub const fn kind(&self) -> Kind {
                match self { $(Self::$variant(_) => Kind::$variant,)* }
            }

            /// The 128 bits of the object's id.
            #[must_use]
            pub fn id_bits(&self) -> u128 {
                match self { $(Self::$variant(object) => object.id.to_u128(),)* }
            }

            /// The version and timestamps.
            #[must_use]
            pub fn meta(&self) -> &Meta {
                match self { $(Self::$variant(object) => &object.meta,)* }
            }

            /// The object with other metadata. It is copied only if it is shared.
            pub(super) fn with_meta(mut self, meta: Meta) -> Self {
                match &mut self { $(Self::$variant(object) => Arc::make_mut(object).meta = meta,)* }
                self
            }
        }
    };
}
for_each_kind!(kinds);

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Serde for `Arc<T>` that preserves the unknown fields written by newer versions.
mod shared {
    use serde::de::Error as _;
    use serde::ser::Error as _;
    use serde_json::value::RawValue;

    use super::{Arc, Deserialize, Deserializer, Object, Serialize, Serializer};
    use mesh_model::unknown::Unknown;

    pub(super) fn serialize<T: Object, S: Serializer>(object: &Arc<T>, serializer: S) -> Result<S::Ok, S::Error> {
        let unknown = &object.meta().unknown;
        if unknown.is_empty() {
            return T::serialize(object, serializer);
        }
        unknown.write(&**object).map_err(S::Error::custom)?.serialize(serializer)
    }

    pub(super) fn deserialize<'de, T: Object, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<T>, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let (mut object, unknown) = Unknown::read::<T>(json.get()).map_err(D::Error::custom)?;
        object.meta_mut().unknown = unknown;
        Ok(Arc::new(object))
    }
}

macro_rules! objects {
    ($($object:ident, $id:ident, $table:ident, unique: $unique:literal, name: $name:expr, keys: $keys:expr;)*) => { $(
        impl Object for $object {
            type Id = $id;
            const KIND: Kind = Kind::$object;
            const UNIQUE_NAMES: bool = $unique;

            fn id(&self) -> $id {
                self.id
            }

            fn id_from(bits: u128) -> $id {
                $id::from_u128(bits)
            }

            fn id_bits(id: $id) -> u128 {
                id.to_u128()
            }

            fn meta(&self) -> &Meta {
                &self.meta
            }

            fn meta_mut(&mut self) -> &mut Meta {
                &mut self.meta
            }

            fn name(&self) -> &str {
                let name: fn(&Self) -> &str = $name;
                name(self)
            }

            fn keys(&self) -> Vec<Key> {
                let keys: fn(&Self) -> Vec<Key> = $keys;
                keys(self)
            }

            fn table(tables: &Tables) -> &Table<Self> {
                &tables.$table
            }

            fn table_mut(tables: &mut Tables) -> &mut Table<Self> {
                &mut tables.$table
            }

            fn wrap(object: Arc<Self>) -> AnyObject {
                AnyObject::$object(object)
            }
        }
    )* };
}

objects! {
    Cluster, ClusterId, clusters, unique: true, name: |it| &it.spec.annotations.name, keys: |_| Vec::new();
    // Two machines may have one host name, as in Swarm.
    Node, NodeId, nodes, unique: false, name: |it| it.name(), keys: |it| Vec::from_iter(it.manager.as_ref().map(|_| Key::Manager));
    Network, NetworkId, networks, unique: true, name: |it| &it.spec.annotations.name, keys: |_| Vec::new();
    Secret, SecretId, secrets, unique: true, name: |it| &it.spec.annotations.name, keys: |_| Vec::new();
    Config, ConfigId, configs, unique: true, name: |it| &it.spec.annotations.name, keys: |_| Vec::new();
    Service, ServiceId, services, unique: true, name: |it| &it.spec.annotations.name, keys: service_keys;
    Task, TaskId, tasks, unique: false, name: |it| &it.annotations.name, keys: task_keys;
    PushedImage, PushedImageId, pushed_images, unique: false, name: |it| &it.parts.digest, keys: |_| Vec::new();
    Deployment, DeploymentId, deployments, unique: true, name: |it| &it.name, keys: |_| Vec::new();
    DeploymentPart, DeploymentPartId, deployment_parts, unique: false, name: |_| "", keys: |_| Vec::new();
    Volume, VolumeId, volumes, unique: false, name: |it| &it.source, keys: used_by_volume;
    VolumeMove, VolumeMoveId, volume_moves, unique: false, name: |_| "", keys: |_| Vec::new();
    ImportGroup, ImportGroupId, import_groups, unique: true, name: |it| &it.name, keys: |_| Vec::new();
    Certificate, CertificateId, certificates, unique: false, name: |it| it.host.as_str(), keys: |_| Vec::new();
    Revision, RevisionId, revisions, unique: true, name: |it| &it.name, keys: |_| Vec::new();
}

fn service_keys(service: &Service) -> Vec<Key> {
    let mut keys = used_by_spec(&service.spec.task);
    keys.extend(service.spec.networks.iter().map(|network| Key::Network(network.network_id)));
    keys.extend(service.spec.mode.is_global().then_some(Key::Global));
    keys.extend((!service.allocation_error.is_empty()).then_some(Key::Refused));
    keys.extend(service.spec.has_sites().then_some(Key::Site));
    keys
}

fn task_keys(task: &Task) -> Vec<Key> {
    let mut keys = used_by_spec(&task.spec);
    keys.extend(task.networks.iter().map(|network| Key::Network(network.network_id)));
    keys.extend(task.service_id.map(Key::Service));
    keys.extend(task.one_off.map(|_| Key::OneOff));
    keys.extend(task.node_id.map(Key::Node));
    keys.extend((task.status.state == TaskState::New).then_some(Key::New));
    keys.extend((task.status.state == TaskState::Pending).then_some(Key::Pending));
    keys
}

fn used_by_volume(volume: &Volume) -> Vec<Key> {
    let claimants = volume.claims.iter().map(|claim| Key::claimant(&claim.user.service, claim.user.slot));
    claimants.chain([Key::Node(volume.node)]).collect()
}

fn used_by_spec(spec: &TaskSpec) -> Vec<Key> {
    let networks = spec.networks.iter().map(|network| Key::Network(network.network_id));
    let secrets = spec.container.secrets.iter().map(|secret| Key::Secret(secret.secret_id));
    let configs = spec.container.configs.iter().map(|config| Key::Config(config.config_id));
    networks.chain(secrets).chain(configs).collect()
}
