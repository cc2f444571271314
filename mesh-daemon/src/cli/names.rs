//! The names of services, tasks, networks and nodes, for output that a person reads. The maps have only numbers and ids.

use std::io::IsTerminal as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc;
use std::time::Duration;

use mesh_cli::client::Client;

use crate::api::types;

/// The maps can be read while the daemon hangs.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether tables have names.
#[derive(clap::Args)]
pub(super) struct Naming {
    /// Show names instead of numbers (implied if STDOUT is a terminal).
    #[arg(long, global = true)]
    names: bool,
    /// Show numbers, as when STDOUT is not a terminal.
    #[arg(long, global = true, conflicts_with = "names")]
    no_resolve: bool,
}

/// What the daemon knows; nothing if it does not answer.
#[derive(Default)]
pub(super) struct Names(pub(super) types::Names);

impl Naming {
    /// None if numbers are wanted.
    pub(super) fn fetch(&self, host: &str) -> Option<Names> {
        if self.no_resolve || !(self.names || std::io::stdout().is_terminal()) {
            return None;
        }
        let ((sender, answer), host) = (mpsc::channel(), host.to_owned());
        std::thread::spawn(move || {
            sender.send(Client::new(&host).and_then(|client| client.get("/mesh/names"))).is_ok()
        });
        Some(Names(answer.recv_timeout(DAEMON_TIMEOUT).ok().and_then(Result::ok).unwrap_or_default()))
    }
}

impl Names {
    /// `name` is that of the data path: `SERVICE@NETWORK`, by ids.
    pub(super) fn service(&self, name: &str) -> String {
        name.split('@').next().and_then(|id| self.0.services.get(id)).map_or(name, String::as_str).to_owned()
    }

    pub(super) fn network(&self, vni: u32) -> String {
        self.0.networks.get(&vni.to_string()).cloned().unwrap_or_else(|| vni.to_string())
    }

    /// The task with a MAC address, or the task, service or node with an IP address.
    pub(super) fn owner(&self, address: &str) -> Option<&str> {
        self.0.tasks.get(address).or(self.0.addresses.get(address)).map(String::as_str)
    }

    /// Replaces the ids, VNIs and MAC addresses in a line, and puts the name of its owner behind each IP address.
    pub(super) fn annotate(&self, line: &str) -> String {
        let (mut text, mut before) = (Vec::<String>::new(), "");
        for word in line.split(' ') {
            let bare = word.trim_start_matches('(').trim_end_matches([',', ':', ')']);
            let ip = bare.parse::<IpAddr>().or(bare.parse::<SocketAddr>().map(|at| at.ip())).ok();
            let named = match (self.0.networks.get(bare), ip.and_then(|ip| self.owner(&ip.to_string()))) {
                (Some(network), _) if before.eq_ignore_ascii_case("vni") => {
                    text.pop();
                    format!("network {network}")
                }
                (_, Some(owner)) => format!("{bare} ({owner})"),
                (_, None) => self.owner(bare).map_or_else(|| self.service(bare), str::to_owned),
            };
            // A task's MAC address in brackets follows its IP address.
            if text.last().is_none_or(|last| !last.ends_with(&format!("({named})"))) {
                text.push(word.replacen(bare, &named, 1));
            }
            before = word;
        }
        text.join(" ")
    }
}

#[test]
fn a_line_gets_the_names_of_what_it_mentions() {
    let names = serde_json::json!({
        "Networks": {"4099": "back"},
        "Services": {"s1": "db"},
        "Tasks": {"02:00:00:00:00:01": "db.1"},
        "Addresses": {"10.0.1.3": "db.1", "fd00::2": "db"},
    });
    let names = Names(serde_json::from_value(names).unwrap());
    for (line, expected) in [
        ("s1@n1: VIP fd00::2 in VNI 4099", "db: VIP fd00::2 (db) in network back"),
        ("task 10.0.1.3 (02:00:00:00:00:01) on this node", "task 10.0.1.3 (db.1) on this node"),
        ("vni 4099: 10.0.1.9:4099 > 10.0.1.3:80 tcp", "network back: 10.0.1.9:4099 > 10.0.1.3:80 (db.1) tcp"),
        ("4099 bytes,  to 02:00:00:00:00:01", "4099 bytes,  to db.1"),
    ] {
        assert_eq!(names.annotate(line), expected);
    }
}
