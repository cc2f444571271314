//! The refusals of a search for volumes, each with the way out.

/// A slot could start on an empty or older volume, although another node may have its data.
#[derive(Debug, thiserror::Error)]
pub enum UncertainData {
    /// The home has lost the volume or its files, and another node has a copy. Only the user knows whether that is the latest: the home
    /// may just lack a disk.
    #[error(
        "volume {volume} is empty or gone on node {home}, where its data was, and node {other} has a copy: bring the data back, or \
         constrain the service to the node whose volume it is to use"
    )]
    Copied {
        /// The volume.
        volume: String,
        /// The slot's home.
        home: String,
        /// The node with the copy.
        other: String,
    },
    /// The home has lost the volume, and a node has not answered.
    #[error(
        "volume {volume} is no longer on node {home}, and node {silent}, which may have it, has not answered: try again when \
         that is ready, or create the volume on {home} to start without the data"
    )]
    Gone {
        /// The volume.
        volume: String,
        /// The slot's home.
        home: String,
        /// The node that has not answered.
        silent: String,
    },
    /// A slot has no home with its volume, and the only copy is on a node that it may not use.
    #[error(
        "volume {volume} has data on node {other}, which the service's constraints exclude: allow that node, or run \
         `docker volume create {volume}` on an allowed one to start without the data (first remove an empty one that a container has used)"
    )]
    Excluded {
        /// The volume.
        volume: String,
        /// The node with the copy.
        other: String,
    },
    /// A slot would leave the copy that it has used last. A restore may have undone a move, or the change of a node's labels.
    #[error(
        "a service of this name has last used volume {volume} on node {own}, but could start elsewhere: stop any container that uses \
         it, check the node labels, compare the copies in `meshctl volume ls`, and choose one with a new constraint \
         `node.hostname==NODE`. For a copy that this service has left, first save and remove the one on {own}"
    )]
    Outdated {
        /// The volume.
        volume: String,
        /// The node with the slot's latest copy.
        own: String,
    },
    /// The home of a backup lacks the volume. A new host that has taken its place has no record of the data, and would start empty.
    #[error(
        "volume {volume} is not on node {home}, where the restored backup expects it: copy its files there, or run \
         `docker volume create {volume}` there to start without the data (first remove an empty one that a container has used)"
    )]
    NotRestored {
        /// The volume.
        volume: String,
        /// The present name of the slot's home.
        home: String,
    },
    /// The spec of a backup mounts a volume that the slot has since left for another.
    #[error(
        "the service has changed to volume {volume} on node {node} since the restored backup: deploy that mount again, and then \
         repeat this. To start on the older volume, set the label mesh.volumes=move until the task runs"
    )]
    Superseded {
        /// The later volume.
        volume: String,
        /// Its node.
        node: String,
    },
    /// Two nodes have copies that each may have writes of their own.
    #[error(
        "volume {volume} has diverged: node {former} has a copy, and a newer task has used another on node {successor}. Repeat \
         this with changed constraints that allow only the one whose copy is to be used, as by `--constraint-add node.hostname!=OTHER`"
    )]
    Diverged {
        /// The volume.
        volume: String,
        /// The node of the earlier task.
        former: String,
        /// The node of the later task.
        successor: String,
    },
    /// A new service finds two copies that different services or containers have used.
    #[error(
        "volume {volume} has data on nodes {one} and {other}: compare them in `meshctl volume ls`, and choose one with a constraint \
         `node.hostname==NODE`"
    )]
    Unrelated {
        /// The volume.
        volume: String,
        /// The node that the slot would go to.
        one: String,
        /// The node with the other copy.
        other: String,
    },
    /// A container that is no task runs with the copy of a slot that has waited after a restore.
    #[error("container {container} uses volume {volume} on node {node}: stop it first, or both could write")]
    InUse {
        /// The volume.
        volume: String,
        /// The node with the copy.
        node: String,
        /// The container's name.
        container: String,
    },
    /// A slot has no home soon after a recovery, and hosts have not answered.
    #[error(
        "volume {volume} may have data from before the recovery on hosts that do not answer: {hosts}. Start them, and let those that \
         `docker node ls` lacks leave and join. If they are lost or never had the volume, add the constraints {constraints}"
    )]
    Forgotten {
        /// The volume.
        volume: String,
        /// Their names or addresses.
        hosts: String,
        /// The constraints that exclude them.
        constraints: String,
    },
    /// The home is known only from a backup. Has the node that has not answered.
    #[error(
        "node {0} has not answered, and may have data that is later than the restored backup: try again when it is ready, or \
         remove it with `docker node rm` if it is lost"
    )]
    Restored(String),
    /// The same for the managers that the restore has removed, and for nodes that are newer than the backup. Has their addresses.
    #[error(
        "these hosts have not joined again, and may have data that is later than the restored backup: {0}. Let each leave and join. \
         Only when all that remain are lost, give them up: repeat this with a new constraint, such as `--constraint-add node.hostname!=LOST`"
    )]
    AbsentHosts(String),
}
