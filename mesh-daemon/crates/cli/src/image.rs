//! `meshctl image`: the images of one node, and those that were pushed to the swarm.

use std::fs::File;
use std::io::{IsTerminal as _, Read, stdin};

use anyhow::{Context as _, Result};
use clap::Subcommand;
use jiff::Timestamp;

use super::batch::{self, Batch, bare};
use super::client::{Client, escape, filter_pairs, filters};
use super::columns::{Listing, Style, line};
use super::formatter::{ago, decimal, short};
use super::push;
use crate::types;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Load images from a tar archive or STDIN (docker save format or OCI layout).
    Load {
        /// Read from tar archive file, instead of STDIN.
        #[arg(short, long)]
        input: Option<String>,
    },
    /// List images.
    Ls {
        #[command(flatten)]
        style: Style,
        /// List the images that were pushed to the swarm, instead of this node's.
        #[arg(long, conflicts_with = "filter")]
        pushed: bool,
    },
    /// Display detailed information on one or more images.
    Inspect(batch::InspectOpts),
    /// Download an image from a registry.
    Pull {
        /// Image reference.
        image: String,
    },
    /// Upload an image to the swarm, which then needs no registry for it.
    Push(push::Args),
    /// Create a tag NAME that refers to IMAGE.
    Tag {
        /// Source image name or ID.
        image: String,
        /// Target image name.
        name: String,
    },
    /// Remove one or more images.
    Rm {
        /// Image names or IDs.
        #[arg(required = true)]
        images: Vec<String>,
        /// Force removal of the image, with all its tags.
        #[arg(short, long)]
        force: bool,
        /// Remove images that were pushed to the swarm, instead of this node's.
        #[arg(long, conflicts_with = "force")]
        pushed: bool,
    },
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Load { input } => load(client, input.as_deref()),
        Command::Push(args) => push::run(client, &args),
        Command::Ls { style, pushed: true } => {
            let images: Vec<types::PushedImage> = client.get("/mesh/images")?;
            style.print(&images, |image| format!("{}@{}", image.name, image.digest), list_pushed)
        }
        Command::Rm { images, pushed: true, .. } => {
            Batch::new(&images).for_each_printing(|image| client.delete(&format!("/mesh/images/{image}")))
        }
        Command::Ls { style, pushed: false } => {
            let query = filters(&filter_pairs(&style.filter)?);
            let images: Vec<types::ImageSummary> = client.get(&format!("/images/json{query}"))?;
            style.print(&images, |image| short(hex(&image.id)), list)
        }
        Command::Inspect(images) => batch::inspect(client, &images.names, |image| format!("/images/{image}/json")),
        Command::Pull { image } => {
            let answer = client.post_raw(&format!("/images/create?fromImage={}", escape(&image)))?;
            print_progress(&answer)
        }
        Command::Tag { image, name } => {
            let (repository, tag) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((&name, ""));
            let query = format!("repo={}&tag={}", escape(repository), escape(tag));
            client.post_raw(&format!("/images/{image}/tag?{query}")).map(drop)
        }
        Command::Rm { images, force, pushed: false } => {
            let force = if force { "?force=1" } else { "" };
            Batch::new(&images).for_each_printing(|image| client.delete(&format!("/images/{image}{force}")))
        }
    }
}

fn load(client: &Client, input: Option<&str>) -> Result<()> {
    let from: Box<dyn Read + Send> = match input {
        Some(path) => Box::new(File::open(path).with_context(|| format!("open {path}"))?),
        None if stdin().is_terminal() => {
            return Err(bare("requested load from stdin, but stdin is empty: specify an archive with -i"));
        }
        None => Box::new(stdin()),
    };
    print_progress(&client.upload("/images/load", from)?)
}

/// Prints a JSON progress stream, which also carries errors.
fn print_progress(answer: &[u8]) -> Result<()> {
    for progress in serde_json::Deserializer::from_slice(answer).into_iter::<types::Progress>() {
        let progress = progress.context("decode the response")?;
        if !progress.error.is_empty() {
            return Err(bare(progress.error));
        }
        line(format!("{}{}", progress.status, progress.stream.trim_end()))?;
    }
    Ok(())
}

/// Strips the algorithm prefix from a digest.
fn hex(id: &str) -> &str {
    id.split_once(':').map_or(id, |(_, hex)| hex)
}

fn list(images: &[types::ImageSummary]) -> Listing {
    let mut listing = Listing::new(["REPOSITORY", "TAG", "IMAGE ID", "CREATED", "SIZE"]);
    let now = Timestamp::now();
    for image in images {
        let created = Timestamp::from_second(image.created).map(|at| ago(&at.to_string(), now)).unwrap_or_default();
        let names = if image.repo_tags.is_empty() { vec!["<none>:<none>".to_owned()] } else { image.repo_tags.clone() };
        for name in names {
            let (repository, tag) = name.rsplit_once(':').unwrap_or((&name, "<none>"));
            listing.push([
                repository.to_owned(),
                tag.to_owned(),
                short(hex(&image.id)),
                created.clone(),
                decimal(image.size),
            ]);
        }
    }
    listing
}

fn list_pushed(images: &[types::PushedImage]) -> Listing {
    let (mut listing, now) =
        (Listing::new(["REPOSITORY", "TAG", "DIGEST", "ARCHITECTURES", "PUSHED", "SIZE", "USED BY"]), Timestamp::now());
    for image in images {
        let (repository, tag) = image.name.rsplit_once(':').unwrap_or((&image.name, ""));
        listing.push([
            repository.to_owned(),
            if image.is_tagged { tag } else { "<none>" }.to_owned(),
            short(hex(&image.digest)),
            Vec::from_iter(image.configs.keys().map(String::as_str)).join(","),
            ago(&image.pushed_at, now),
            decimal(image.size),
            image.used_by.clone(),
        ]);
    }
    listing
}
