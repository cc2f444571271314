//! `meshctl volume`: the volumes of all nodes.

use anyhow::{Result, ensure};
use clap::Subcommand;
use jiff::Timestamp;
use serde::Serialize;

use super::batch::{self, Batch};
use super::client::{Client, escape, filter_pairs, filters};
use super::columns::{Listing, Style, json, line, warn};
use super::formatter::{ago, decimal};
use super::{volume_archive, volume_move};
use crate::types;

/// The label of a volume whose name was generated.
pub(crate) const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// The latest tasks that a row names beside the last user.
const MAX_OTHER_TASKS: usize = 3;

#[derive(Subcommand)]
pub(super) enum Command {
    /// List the volumes of all nodes.
    Ls {
        /// Only those of this node ("self" also works on a worker).
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        style: Style,
    },
    /// Display detailed information on one or more volumes, from each node that has them.
    Inspect {
        /// Only those of this node ("self" also works on a worker).
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        volumes: batch::InspectOpts,
    },
    /// Move a volume to another node, with the tasks that use it.
    ///
    /// The files are copied while the tasks run. Those then stop for as long as it takes to copy what has changed. The move goes on without
    /// this command, and the old copy stays under another name.
    Move(volume_move::Args),
    /// Write one instant of a volume as a tar archive, while its service runs.
    ///
    /// The archive has what a power cut at that moment would have left. The service pauses for a second at most.
    Export(volume_archive::ExportArgs),
    /// Fill a volume that no container runs with from a tar archive, wholly or not at all.
    Import(volume_archive::ImportArgs),
    /// Say on which node a replica has its data, whatever else is known.
    ///
    /// It copies nothing: the replica starts with its standby copy on that node, or with what the node has under the names of its volumes.
    Choose {
        /// The service, and the replica unless that is the first.
        #[arg(value_name = "SERVICE[.SLOT]")]
        slot: String,
        /// The node.
        #[arg(long)]
        node: String,
    },
    /// Remove one or more volumes from one node.
    Rm {
        /// The node that has the volumes ("self" also works on a worker).
        #[arg(long)]
        node: String,
        /// Do not fail if a volume does not exist.
        #[arg(short, long)]
        force: bool,
        /// Volume names.
        #[arg(required = true)]
        volumes: Vec<String>,
    },
}

/// A volume and its node.
#[derive(Serialize)]
struct PlacedVolume {
    #[serde(rename = "Node")]
    node: String,
    #[serde(rename = "NodeID")]
    node_id: String,
    #[serde(flatten)]
    volume: types::Volume,
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls { node, style } => {
            let all = fetch(client, node.as_deref(), &filter_pairs(&style.filter)?)?;
            style.print(&all, |one| one.volume.name.clone(), list)
        }
        Command::Inspect { node, volumes } => {
            let (all, mut found) = (fetch(client, node.as_deref(), &[])?, Vec::new());
            let looked = batch::for_each(&volumes.names, |name| {
                let before = found.len();
                found.extend(all.iter().filter(|one| one.volume.name == name));
                ensure!(found.len() > before, "get {name}: no such volume");
                Ok(())
            });
            json(&found)?;
            looked
        }
        Command::Move(args) => volume_move::run(client, &args),
        Command::Export(args) => volume_archive::export(client, &args),
        Command::Import(args) => volume_archive::import(client, &args),
        Command::Choose { slot, node } => {
            let (service, number) = slot.rsplit_once('.').unwrap_or((&slot, "1"));
            let path = format!(
                "/mesh/services/{}/choose-volumes?slot={}&node={}",
                escape(service),
                escape(number),
                escape(&node)
            );
            client.post::<types::Updated>(&path, &())?.warnings.iter().flatten().for_each(|it| warn(it));
            line(format!("{service}.{number} has its data on node {node}"))
        }
        Command::Rm { node, force, volumes } => {
            let (node, query) = (escape(&node), if force { "?force=1" } else { "" });
            Batch::new(&volumes)
                .for_each_printing(|name| client.delete(&format!("/mesh/nodes/{node}/volumes/{}{query}", escape(name))))
        }
    }
}

/// The volumes by name, so that copies are next to each other. Warns of each node whose volumes are unknown.
fn fetch(client: &Client, node: Option<&str>, wanted: &[(&str, &str)]) -> Result<Vec<PlacedVolume>> {
    let query = match node {
        Some(node) => format!("?node={}{}", escape(node), filters(wanted).replace('?', "&")),
        None => filters(wanted),
    };
    let mut all = Vec::new();
    for one in client.get::<Vec<types::NodeVolumes>>(&format!("/mesh/volumes{query}"))? {
        if !one.error.is_empty() {
            let text = format!("the volumes of node {} are unknown: {}", one.node, one.error);
            ensure!(node.is_none(), text);
            warn(&format!("WARNING: {text}"));
        }
        let placed = |volume| PlacedVolume { node: one.node.clone(), node_id: one.node_id.clone(), volume };
        all.extend(one.volumes.into_iter().map(placed));
    }
    all.sort_by(|a, b| a.volume.name.cmp(&b.volume.name));
    Ok(all)
}

fn list(all: &[PlacedVolume]) -> Listing {
    let mut listing =
        Listing::new(["VOLUME NAME", "NODE", "DRIVER", "SIZE", "LAST USER", "LAST USED", "OTHER TASKS", "STATE"]);
    let now = Timestamp::now();
    let when = |user: &types::VolumeUser| if user.running { "in use".to_owned() } else { ago(&user.until, now) };
    for PlacedVolume { node, volume, .. } in all {
        let size = volume.usage_data.as_ref().and_then(|usage| {
            Some(format!("{}{}", if usage.partial { ">" } else { "" }, decimal(usage.size.try_into().ok()?)))
        });
        let user = volume.last_user.clone().unwrap_or_default();
        // The last user may only have looked at the files.
        let others = volume.last_tasks.iter().filter(|task| task.name != user.name).take(MAX_OTHER_TASKS);
        let others = others.filter_map(|task| Some(format!("{} ({})", task.name.rsplit_once('.')?.0, when(task))));
        let (used, others) = (when(&user), Vec::from_iter(others).join(", "));
        let size = size.unwrap_or_else(|| "N/A".to_owned());
        listing.push([
            volume.name.clone(),
            node.clone(),
            volume.driver.clone(),
            size,
            user.name,
            used,
            others,
            state(volume),
        ]);
    }
    listing
}

/// Only what is out of the ordinary.
fn state(volume: &types::Volume) -> String {
    match &volume.standby {
        Some(standby) if volume.state == types::STANDBY_STATE => format!("standby, {}", age(standby)),
        Some(standby) if volume.state == "bound" && standby.is_late => "its standby is late".to_owned(),
        _ if volume.state == "bound" => String::new(),
        _ => volume.state.clone(),
    }
}

fn age(standby: &types::Standby) -> String {
    let late = if standby.is_late { ", late" } else { "" };
    format!("{:#} old{late}", jiff::SignedDuration::from_secs(standby.age_seconds.unwrap_or_default()))
}

/// A line for each replica of a service that is to have a standby copy.
pub(super) fn standby_states(client: &Client, service: &types::Service) -> Vec<String> {
    if !service.spec.labels.contains_key(mesh_model::standby::STANDBY_LABEL) {
        return Vec::new();
    }
    let nodes: Vec<types::NodeVolumes> = client.get("/mesh/volumes?recorded=1").unwrap_or_default();
    let volumes = nodes.into_iter().flat_map(|node| node.recorded).filter(|it| it.state != types::STANDBY_STATE);
    let is_own = |it: &types::Standby| it.replica.rsplit_once('.').is_some_and(|(name, _)| name == service.spec.name);
    let line = |volume: types::Volume| {
        let standby = volume.standby.filter(is_own)?;
        let error = if standby.error.is_empty() { String::new() } else { format!(": {}", standby.error) };
        let (replica, node) = (&standby.replica, &standby.node);
        Some(match standby.age_seconds {
            // The node that lacks the data knows of no standby, so the task names none.
            Some(_) if volume.state == "missing" => format!(
                "{replica}: standby copy on {node}, {}: start from it with `meshctl volume choose {replica} --node {node}`",
                age(&standby)
            ),
            Some(_) => format!("{replica}: standby copy on {node}, {}{error}", age(&standby)),
            None => format!("{replica}: no standby copy yet{error}"),
        })
    };
    volumes.filter_map(line).collect()
}
