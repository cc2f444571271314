//! `meshctl volume export` and `volume import`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use hyper::Method;

use super::client::{Client, escape, filters};
use super::columns::{line, warn};
use crate::types::{self, NodeVolumes};

/// The states of a copy that a service uses, or is to use.
const IN_SERVICE: [&str; 4] = ["bound", "assigned", "moving", "missing"];
/// The states of a copy of which no service has a better one.
const UNCLAIMED: [&str; 3] = ["", "released", crate::types::STANDBY_STATE];
const CHUNK_BYTES: usize = 256 << 10;

#[derive(clap::Args)]
pub(super) struct ExportArgs {
    /// The node that has the copy ("self" also works on a worker; default: the one that its service uses).
    #[arg(long)]
    node: Option<String>,
    /// Write to this file, which appears only once it is whole (default: STDOUT).
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Restart the services that write to it, and take the instant while they are down, in place of a pause.
    #[arg(long)]
    stop: bool,
    /// Volume names. Several are of one instant, and each is a directory of the archive.
    #[arg(required = true)]
    volumes: Vec<String>,
}

#[derive(clap::Args)]
pub(super) struct ImportArgs {
    /// The node that is to have the volume ("self" also works on a worker; default: the one on which its service has it).
    #[arg(long)]
    node: Option<String>,
    /// Read from this file, which may be compressed by gzip or zstd (default: STDIN).
    #[arg(short, long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Take only this directory of the archive (default: the volume's name if several were exported, or else all).
    #[arg(long, value_name = "DIRECTORY", default_value = "", hide_default_value = true)]
    path: String,
    /// Replace the files that the volume has, and keep those in a volume of another name.
    #[arg(long)]
    replace: bool,
    /// Volume name.
    volume: String,
}

pub(super) fn export(client: &Client, args: &ExportArgs) -> Result<()> {
    ensure!(
        args.output.is_some() || !io::stdout().is_terminal(),
        "a terminal takes no archive: add -o FILE, or a pipe"
    );
    let nodes = args.volumes.iter().map(|name| match &args.node {
        Some(node) => Ok(node.clone()),
        None => locate(client, name)?.with_context(|| format!("no node has a volume {name}")),
    });
    let [node] = &Vec::from_iter(nodes.collect::<Result<BTreeSet<_>>>()?)[..] else {
        bail!("the volumes are on different nodes, so they have no instant in common")
    };
    let services = if args.stop { writing_services(client, node, &args.volumes)? } else { BTreeSet::new() };
    // No service is paused for a file that cannot be written.
    args.output.as_deref().map(file_beside).transpose()?;
    let path = format!("{}?stop={}", path_of(node, &args.volumes.join(",")), u8::from(!services.is_empty()));
    let (headers, archive) = client.download(Method::GET, &path)?;
    if let Some(others) =
        headers.get(types::LEFT_OUT_HEADER).and_then(|it| it.to_str().ok()).filter(|it| !it.is_empty())
    {
        warn(&format!(
            "WARNING: the same containers also write to {others}. Only volumes that one command exports are of one instant"
        ));
    }
    for service in services {
        warn(&format!("Restarting service {service}, which waits until its files are copied"));
        client.post_raw(&format!("/mesh/services/{}/restart", escape(&service)))?;
    }
    let mut file = args.output.as_deref().map(file_beside).transpose()?;
    match file.as_mut() {
        Some(file) => copy(archive.until_signal()?, file.as_file_mut())?,
        None => copy(archive, &mut File::from(std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned()?))?,
    }
    let Some((file, path)) = file.zip(args.output.as_ref()) else { return Ok(()) };
    let kept = file.as_file().sync_all().and_then(|()| Ok(file.persist(path)?));
    kept.map(drop).with_context(|| format!("write {}", path.display()))
}

/// A file that takes the place of `path` later. Only its owner can read it.
fn file_beside(path: &Path) -> Result<tempfile::NamedTempFile> {
    ensure!(
        path.is_file() || !path.exists(),
        "{} is no regular file: leave -o out, and redirect the output",
        path.display()
    );
    let directory = path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
    ensure!(directory.is_dir(), "the directory {} does not exist", directory.display());
    tempfile::Builder::new()
        .prefix(".meshctl-")
        .tempfile_in(directory)
        .with_context(|| format!("write {}", path.display()))
}

fn copy(mut archive: impl Read, to: &mut File) -> Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let read = archive.read(&mut chunk).ok();
        match read.context(
            "the export has broken off, and the archive is incomplete: unless you have ended it, the log of the volume's node has the cause",
        )? {
            0 => return Ok(()),
            length => to.write_all(&chunk[..length]).context("write the archive")?,
        }
    }
}

/// The services whose restart leaves the volumes without a writer for a moment.
fn writing_services(client: &Client, node: &str, volumes: &[String]) -> Result<BTreeSet<String>> {
    let all: Vec<NodeVolumes> = client.get(&format!("/mesh/volumes?recorded=1&node={}", escape(node)))?;
    let recorded = all.iter().flat_map(|node| &node.recorded).filter(|volume| volumes.contains(&volume.name));
    let mut names = BTreeSet::new();
    for name in recorded.flat_map(|volume| &volume.services) {
        let spec = client.get::<types::Service>(&format!("/services/{}", escape(name)))?.spec;
        let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts);
        let own = Vec::from_iter(mounts.filter(|mount| volumes.contains(&mount.source)));
        // A job ends by itself.
        if mesh_deployment::spec::is_job(&spec) || !own.is_empty() && own.iter().all(|mount| mount.read_only) {
            continue;
        }
        let has_several = !own.is_empty() && spec.mode.replicated.as_ref().is_some_and(|mode| mode.replicas > Some(1));
        ensure!(
            !has_several && spec.update_config.as_ref().is_none_or(|update| update.order != "start-first"),
            "a restart never leaves service {name} without a task: scale it to 0, and export without --stop"
        );
        names.insert(name.clone());
    }
    Ok(names)
}

pub(super) fn import(client: &Client, args: &ImportArgs) -> Result<()> {
    let name = &args.volume;
    let archive: Box<dyn Read + Send> = match &args.input {
        Some(path) => Box::new(File::open(path).with_context(|| format!("open {}", path.display()))?),
        None if io::stdin().is_terminal() => bail!("a terminal gives no archive: add -i FILE, or a pipe"),
        None => Box::new(io::stdin()),
    };
    let node = match &args.node {
        Some(node) => node.clone(),
        None => {
            locate(client, name)?.with_context(|| format!("no node has a volume {name} yet: name one with --node"))?
        }
    };
    let path = format!("{}?replace={}&path={}", path_of(&node, name), u8::from(args.replace), escape(&args.path));
    let imported: types::ImportedVolume = serde_json::from_slice(&client.upload_by(Method::PUT, &path, archive)?)?;
    line(format!("Volume {name} on node {node} has the files of the archive"))?;
    if !imported.replaced.is_empty() {
        line(format!("Its former files stay until you run `meshctl volume rm --node {node} {}`", imported.replaced))?;
    }
    warn_if_unused(client, &node, name);
    Ok(())
}

/// Tells how a service gets to the imported files, if it would not by itself. A worker cannot know.
fn warn_if_unused(client: &Client, node: &str, name: &str) {
    let ask =
        |query: &str| client.get::<Vec<NodeVolumes>>(&format!("/mesh/volumes?recorded=1{query}")).unwrap_or_default();
    let own = ask(&format!("&node={}", escape(node))).pop().map(|own| own.node_id);
    for home in ask("") {
        for copy in home.recorded.iter().filter(|copy| copy.name == name && IN_SERVICE.contains(&copy.state.as_str())) {
            for service in &copy.services {
                if own.as_ref() != Some(&home.node_id) {
                    let choice = format!("meshctl volume choose {service} --node {node}");
                    warn(&format!(
                        "Service {service} uses the copy on node {}. For this one, run `{choice}`",
                        home.node
                    ));
                } else if copy.state == "missing" {
                    warn(&format!("Service {service} waits until you run `meshctl service update --force {service}`"));
                }
            }
        }
    }
}

fn path_of(node: &str, volumes: &str) -> String {
    format!("/mesh/nodes/{}/volumes/{}/archive", escape(node), escape(volumes))
}

/// The node whose copy is meant. The nodes are asked only if the managers know none in service.
fn locate(client: &Client, name: &str) -> Result<Option<String>> {
    let recorded: Vec<NodeVolumes> = client.get("/mesh/volumes?recorded=1")?;
    if let Ok(Some(node)) = meant(&recorded, name, &IN_SERVICE) {
        return Ok(Some(node));
    }
    let all: Vec<NodeVolumes> = client.get(&format!("/mesh/volumes{}", filters(&[("name", &regex::escape(name))])))?;
    meant(&all, name, &UNCLAIMED)
}

/// The only copy in service, or the only copy of all if that has one of the `states`. An outdated one is never taken unasked.
fn meant(nodes: &[NodeVolumes], name: &str, states: &[&str]) -> Result<Option<String>> {
    let state =
        |node: &NodeVolumes| Some(node.recorded.iter().chain(&node.volumes).find(|it| it.name == name)?.state.clone());
    let copies = Vec::from_iter(nodes.iter().filter_map(|node| Some((node, state(node)?))));
    let in_service = Vec::from_iter(copies.iter().filter(|(_, state)| IN_SERVICE.contains(&state.as_str())));
    // Two nodes may have one host name.
    let address = |own: &NodeVolumes| {
        if nodes.iter().filter(|node| node.node == own.node).count() > 1 {
            own.node_id.clone()
        } else {
            own.node.clone()
        }
    };
    match (&in_service[..], &copies[..]) {
        ([(node, _)], _) => Ok(Some(address(node))),
        (_, [(node, state)]) if states.contains(&state.as_str()) => Ok(Some(address(node))),
        (_, []) => Ok(None),
        _ => {
            let each = copies.iter().map(|(node, state)| match state.as_str() {
                "" | "bound" => node.node.clone(),
                state => format!("{} ({state})", node.node),
            });
            bail!("volume {name} is on {}: name one with --node", Vec::from_iter(each).join(", "))
        }
    }
}

#[test]
fn only_a_copy_that_cannot_be_mistaken_is_taken_unasked() {
    for (states, expected) in [
        (&["outdated", "bound"][..], Some(Some("1"))),
        (&["released"], Some(Some("0"))),
        (&[], Some(None)),
        (&["outdated"], None),
        (&["unverified"], None),
        (&["bound", "bound"], None),
        (&["", ""], None),
        (&["diverged", "diverged"], None),
    ] {
        let node = |(number, state): (usize, &&str)| NodeVolumes {
            node: number.to_string(),
            volumes: vec![types::Volume { name: "data".to_owned(), state: (*state).to_owned(), ..Default::default() }],
            ..NodeVolumes::default()
        };
        let found = meant(&Vec::from_iter(states.iter().enumerate().map(node)), "data", &UNCLAIMED).ok();
        assert_eq!(found.as_ref().map(Option::as_deref), expected, "{states:?}");
    }
}
