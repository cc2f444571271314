//! `stack deploy --build`: builds the images of a stack for the nodes' platforms, and pushes them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;

use super::super::client::Client;
use super::super::columns::line;
use super::super::push::{self, Build, Builder, Program};
use super::super::registry::tagged;
use super::compose::{Builds, Stack};
use super::field_reader::Fields;
use super::namespace::Namespace;
use super::service_reader::Reader;
use crate::types::{self, Distribution, ImageDescriptor, ImagePlatform, PushedImage, ServiceSpec};

/// What stands for the digest of an image that has not been pushed.
const NEW_DIGEST: &str = "(new image)";

/// The builds of a stack by image, each with the platforms that the file asks for.
pub(super) struct StackBuilds(BTreeMap<String, (Build, Vec<String>)>);

/// What is done with the layers of an image once it is built.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Then {
    Send,
    Discard,
}

/// An image that has no name in the swarm yet.
pub(super) struct Built {
    builder: Builder,
    build: Build,
    platforms: Vec<String>,
    configs: Vec<String>,
    /// Whether the swarm lists an image with these layers, so that none was sent.
    is_known: bool,
}

impl Built {
    fn run(&mut self, client: &Client, known: &[PushedImage], then: Then) -> Result<()> {
        (self.configs, self.is_known) = (Vec::new(), false);
        for platform in &self.platforms {
            let (config, layers) = push::build(&self.builder, &self.build, platform, known)?;
            self.configs.push(config);
            self.is_known |= layers.is_none();
            layers.filter(|_| then == Then::Send).map_or(Ok(()), |layers| layers.send(client))?;
        }
        Ok(())
    }

    /// Moves the image's tag, and pins the specs that name it.
    pub(super) fn commit(mut self, client: &Client, specs: &mut BTreeMap<String, ServiceSpec>) -> Result<()> {
        let name = &self.build.image.clone();
        let pushed = match push::commit(client, name, self.configs.clone()) {
            // The manager may have lost blobs of an image that it lists.
            Err(_) if self.is_known => {
                self.run(client, &[], Then::Send)?;
                push::commit(client, name, self.configs)?
            }
            pushed => pushed?,
        };
        let containers = specs.values_mut().filter_map(|spec| spec.task_template.container_spec.as_mut());
        for container in containers.filter(|it| it.image == format!("{name}@{NEW_DIGEST}")) {
            container.image = format!("{name}@{}", pushed.descriptor.digest);
        }
        Ok(())
    }
}

impl StackBuilds {
    /// Reads the `build` sections, and reports what is wrong with them.
    pub(super) fn new(stack: &Stack, name: &Namespace<'_>) -> Self {
        let mut builds = BTreeMap::new();
        for (key, node) in Fields::of(Some(&stack.tree)).entries("services").filter(|_| stack.builds == Builds::Run) {
            let reader = Reader { stack, name, key, service: Fields::of(Some(node)), node };
            let Some(section) = node.get("build") else { continue };
            let (image, fields) = (tagged(&reader.image()), Fields::of(Some(section)));
            let context = fields.some_text("context").unwrap_or_else(|| stack.folder.display().to_string());
            let problem = |text: String| stack.diagnostics.push(reader.error_at(section, text));
            if image.contains('@') {
                problem(format!("an image that is built cannot have a digest: {image}"));
            } else if context.starts_with('/') && !Path::new(&context).is_dir() {
                problem(format!("the build context {context} is no directory"));
            }
            let platforms = fields.texts("platforms").into_iter().chain(reader.service.some_text("platform"));
            let options = options(&reader, fields, &context);
            let build =
                (Build { image: image.clone(), context, options }, Vec::from_iter(BTreeSet::from_iter(platforms)));
            if builds.insert(image.clone(), build.clone()).is_some_and(|other| other != build) {
                problem(format!("another service builds {image} differently: give each its own `image`"));
            }
        }
        Self(builds)
    }

    /// Returns the images, and what a lookup of each would return once it has its name.
    pub(super) fn run(
        &self,
        client: &Client,
        program: Option<Program>,
        then: Then,
    ) -> Result<(Vec<Built>, BTreeMap<String, Distribution>)> {
        if self.0.is_empty() {
            return Ok(Default::default());
        }
        let (builder, of_nodes) = (Builder::find(client, program)?, node_platforms(client)?);
        let pushed: Vec<PushedImage> = client.get("/mesh/images")?;
        let build_one = |(name, (build, platforms)): (&String, &(Build, Vec<String>))| {
            let platforms = if platforms.is_empty() { of_nodes.clone() } else { platforms.clone() };
            line(format!("Building image {name} for {}", platforms.join(", ")))?;
            let mut built = Built {
                builder: builder.clone(),
                build: build.clone(),
                platforms,
                configs: Vec::new(),
                is_known: false,
            };
            built.run(client, &pushed, then)?;
            let found = compare(&pushed, &built.configs, &built.platforms);
            Ok((built, (name.clone(), found)))
        };
        self.0.iter().map(build_one).collect()
    }
}

/// Those of all nodes, so that one which is down or drained changes no digest.
fn node_platforms(client: &Client) -> Result<Vec<String>> {
    let nodes: Vec<types::Node> = client.get("/nodes")?;
    let machines = nodes.iter().map(|node| node.description.platform.architecture.as_str()).filter(|it| !it.is_empty());
    let platforms = machines.map(|machine| format!("linux/{}", types::image_architecture(machine)));
    Ok(Vec::from_iter(BTreeSet::from_iter(platforms)))
}

/// What a push would answer.
fn compare(pushed: &[PushedImage], configs: &[String], platforms: &[String]) -> Distribution {
    let same = pushed.iter().find(|image| BTreeSet::from_iter(image.configs.values()) == BTreeSet::from_iter(configs));
    let digest = same.map_or(NEW_DIGEST, |image| &image.digest).to_owned();
    let architectures = platforms.iter().filter_map(|platform| platform.split('/').nth(1));
    let platform = |name: &str| ImagePlatform {
        architecture: name.to_owned(),
        os: "linux".to_owned(),
        ..ImagePlatform::default()
    };
    let descriptor = ImageDescriptor { digest, ..ImageDescriptor::default() };
    Distribution { descriptor, platforms: architectures.map(platform).collect(), ..Distribution::default() }
}

fn options(reader: &Reader<'_>, build: Fields<'_>, context: &str) -> Vec<String> {
    let mut options = Vec::new();
    // Relative to the context, and to the working directory for the builder.
    let in_context = |file: String| {
        if context.starts_with('/') { Path::new(context).join(file).display().to_string() } else { file }
    };
    options.extend(build.some_text("dockerfile").map(|file| format!("--file={}", in_context(file))));
    for (key, option) in [("target", "target"), ("network", "network"), ("shm_size", "shm-size")] {
        options.extend(build.some_text(key).map(|value| format!("--{option}={value}")));
    }
    for (key, option) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        options.extend(build.bool(key).then(|| option.to_owned()));
    }
    for (key, option) in [("cache_from", "cache-from"), ("cache_to", "cache-to"), ("ssh", "ssh")] {
        options.extend(build.texts(key).iter().map(|value| format!("--{option}={value}")));
    }
    options.extend(build.texts("extra_hosts").iter().map(|host| format!("--add-host={}", host.replacen('=', ":", 1))));
    for (key, option) in [("args", "build-arg"), ("labels", "label")] {
        options.extend(build.labels(key).iter().map(|(name, value)| format!("--{option}={name}={value}")));
    }
    for (name, place) in build.labels("additional_contexts") {
        let place = if place.contains(':') { place } else { reader.stack.folder.join(place).display().to_string() };
        options.push(format!("--build-context={name}={place}"));
    }
    for node in build.items("secrets") {
        let used = Fields::of(Some(node));
        let id = used.some_text("target").unwrap_or_else(|| used.text("source"));
        let Ok(secret) =
            reader.object("secrets", &used.text("source"), node).map_err(|error| reader.stack.diagnostics.push(error))
        else {
            continue;
        };
        match (secret.some_text("file"), secret.some_text("environment")) {
            (Some(file), _) => options.push(format!("--secret=id={id},src={file}")),
            (None, Some(name)) => options.push(format!("--secret=id={id},env={name}")),
            (None, None) => reader
                .stack
                .diagnostics
                .push(reader.error_at(node, "a secret of a build needs `file` or `environment`")),
        }
    }
    options
}

#[test]
fn a_build_section_becomes_options_of_the_builder() {
    let text = "services:\n  Web: {build: {context: .., dockerfile: a/D, args: [A=1, TAG, UNSET], no_cache: true, secrets: [s]}}\n  \
        short: {build: ., image: 'r.test/a', platform: linux/arm64}\nsecrets: {s: {file: key}}";
    let (sources, environment) =
        ([super::Source { name: "c.yml".to_owned(), text: text.to_owned() }], [("TAG".to_owned(), "2".to_owned())]);
    let stack =
        super::compose::load(&sources, Path::new("/usr/bin"), environment.into(), &[], Builds::Run).ok().unwrap();
    let StackBuilds(builds) = StackBuilds::new(&stack, &Namespace::new("shop").unwrap());
    assert_eq!((stack.diagnostics.check(), stack.diagnostics.take_warnings()), (Ok(()), vec![]));
    assert!(
        super::objects::payloads(&stack, &Namespace::new("shop").unwrap()).is_empty(),
        "the secret of a build is not sent"
    );
    let (web, short) = (&builds["shop_web:latest"].0, &builds["r.test/a:latest"]);
    assert_eq!(
        web.options.join(" "),
        "--file=/usr/a/D --no-cache --build-arg=A=1 --build-arg=TAG=2 --secret=id=s,src=/usr/bin/key"
    );
    assert_eq!((&*web.context, &*short.0.context, &*short.1[0]), ("/usr", "/usr/bin", "linux/arm64"));
}
