//! Programs that drive a swarm, against real nodes and a private registry.
//!
//! Ansible, docker-py and Prometheus run themselves. Shepherd, swarm-cronjob and Portainer's agent are distributed as
//! images, so the tests make their requests. The cli layer has the clients that need no containers.

mod shepherd;

use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::Testbed;
use harness::nodes::{NodeOptions, Nodes};

use super::{image_with, plan, swarm_on, turn};
use crate::registry::{Registry, USER};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/netns/swarm/clients");
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(10);
/// The image in the registry.
const APP: &str = "team/app:latest";

/// A swarm with one manager, and a registry that requires a login.
struct Site {
    registry: Registry,
    nodes: Nodes,
    folder: PathBuf,
}

impl Site {
    fn start(count: u8) -> Self {
        let bed = Testbed::new(&plan(count)).unwrap();
        let folder = bed.folder("clients").unwrap();
        let registry = Registry::start_on(&bed.clients[0], &folder);
        let arguments = vec!["--insecure-registry".to_owned(), registry.address.clone()];
        let nodes = swarm_on(bed, 1, |_| NodeOptions { arguments: arguments.clone(), ..NodeOptions::default() });
        let site = Self { registry, nodes, folder };
        site.release("v1");
        site
    }

    /// Moves [`APP`] to an image that has the file `version`.
    fn release(&self, version: &str) {
        let layout = self.folder.join(version);
        image_with(APP, &[version]).unwrap().write_dir(&layout).unwrap();
        self.registry.push(&layout, APP);
    }

    /// Runs Python on the manager and returns its output.
    #[track_caller]
    fn python(&self, arguments: &[&str]) -> String {
        let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
        let python = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(target).join("ansible/bin/python");
        assert!(python.exists(), "{} is missing: `cargo xtask test --long` installs it", python.display());
        let mut command = self.nodes.nodes[0].ns().command([&[python.to_str().unwrap()], arguments].concat());
        for (variable, node) in ["DOCKER_HOST", "WORKER_HOST"].into_iter().zip(&self.nodes.nodes) {
            command = command.env(variable, format!("unix://{}", node.socket().display()));
        }
        let command = command
            .env("HOME", &self.folder)
            .env("DOCKER_CONFIG", self.folder.join(".docker"))
            .env("ANSIBLE_REMOTE_TEMP", self.folder.join("modules"))
            .env("PYTHONPYCACHEPREFIX", self.folder.join("bytecode"))
            .env("LC_ALL", "C.UTF-8")
            .env("REGISTRY", &self.registry.address)
            .env("REGISTRY_USER", USER.0)
            .env("REGISTRY_PASSWORD", USER.1);
        command.dir(SCRIPTS).limit(SCRIPT_TIMEOUT).run().unwrap_or_else(|error| panic!("{error:#}")).stdout
    }
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn the_second_run_of_an_ansible_playbook_changes_nothing() {
    let _turn = turn();
    let site = Site::start(1);
    let play = || site.python(&["-m", "ansible", "playbook", "--inventory", "localhost,", "--diff", "playbook.yml"]);
    let first = play();
    assert!(first.contains(" changed=11 "), "{first}");
    site.nodes.until_running(0, "web", 2).unwrap();
    site.nodes.until_running(0, "shop_db", 1).unwrap();
    let containers = || site.nodes.docker(0, &["ps", "--quiet"]).unwrap();
    let before = containers();
    let second = play();
    assert!(second.contains(" changed=0 "), "{second}");
    assert_eq!((before.lines().count(), &before), (4, &containers()));
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn docker_py_drives_images_containers_networks_and_volumes() {
    let _turn = turn();
    Site::start(2).python(&["-m", "unittest", "docker_py"]);
}

#[test]
#[ignore = "takes minutes: `cargo xtask test netns --long`"]
fn prometheus_portainers_agent_and_swarm_cronjob_find_what_they_read() {
    let _turn = turn();
    Site::start(2).python(&["-m", "unittest", "swarm_tools"]);
}
