//! The daemon's side of `meshctl doctor`.
//!
//! A manager checks itself and requests a report from every other node through the leader. All nodes probe the VXLAN
//! port at the same time, so each pair is tested in both directions. A worker checks itself and its connectivity to
//! managers and members.

mod egress;
mod floating;
mod hooks;
mod neighbours;
mod probe;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::watch;

use super::address::listen_addr;
use super::address::remotes::Remotes;
use super::address::settings::PublishedAt;
use super::startup::socket_mounts::SocketMounts;
use super::streams::relay::NodeStreams;
use crate::agent;
use crate::cluster::gossip::{Liveness, Members, NodeKey};
use crate::cluster::rpc::{ManagerAddr, Peers};
use crate::cluster::trust::KeyStore;
use crate::datapath::maps::Maps;
use crate::datapath::xdp::XdpRule;
use crate::datapath::{Pins, ethtool, facts};
use crate::diagnosis::doctor::nodes::{self, Answer, Examiner, MAX_MEMBERS, Report, Verdict, named};
use crate::doctor::{self, Finding};
use crate::model::clock::Clock;
use crate::model::cluster::DATA_PATH_PORT;
use crate::model::id::NodeId;
use crate::node::address::listen_addr::hostname;
use crate::requests::Nodes;
use crate::store::{self, Tables};
use crate::supervisor::Supervisor;

/// Timeout for a call to a manager or member.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Examines this node.
pub(super) struct Doctor {
    pub(super) pins: Pins,
    /// The value of `--oci-runtime`.
    pub(super) oci_runtime: Option<PathBuf>,
    /// The values of `--xdp`.
    pub(super) xdp: Vec<XdpRule>,
    pub(super) key_store: Arc<KeyStore>,
    pub(super) remotes: Arc<Remotes>,
    pub(super) peers: Arc<Peers>,
    pub(super) members: watch::Receiver<Arc<Members>>,
    pub(super) clock: Clock,
    /// Path of the saved assignments.
    pub(super) assignments: PathBuf,
    pub(super) supervisor: Supervisor,
    pub(super) snapshot: agent::AgentSnapshot,
    /// The value of `--published-at`.
    pub(super) published_at: Option<PublishedAt>,
    /// Whether the user is draining this node.
    pub(super) draining: watch::Receiver<bool>,
    pub(super) has_address_hook: bool,
    pub(super) socket_mounts: SocketMounts,
}

/// Host checks that need no swarm. `folder` is the swarm state directory.
pub(super) async fn check_local(pins: Pins, oci_runtime: Option<PathBuf>, folder: PathBuf) -> Vec<Finding> {
    let look = move || {
        let mut findings = doctor::machine(&pins, oci_runtime.as_deref());
        findings.push(doctor::disk(&folder));
        findings
    };
    tokio::task::spawn_blocking(look).await.unwrap_or_else(|error| {
        vec![Finding::broken("machine", format!("the check failed: {error}"), "report this as a bug in mesh")]
    })
}

/// Reports failed daemon components, a refused session, omissions from the data path, and tunnels that carry nothing.
pub(super) fn parts(supervisor: &Supervisor, snapshot: &agent::AgentSnapshot) -> Vec<Finding> {
    let broken = supervisor.broken().into_iter().map(|(part, cause)| {
        let fix = "the component restarts automatically; if this persists, see the daemon's log";
        Finding::broken("daemon", format!("{part} failed: {cause}"), fix)
    });
    let left_out = snapshot.omitted().into_iter().map(|line| {
        let fix = if line.ends_with(agent::REASON_RESERVED) {
            "publish another port: `docker service update --publish-rm`, `--publish-add`"
        } else if line.ends_with(agent::REASON_MAP_FULL) {
            "publish fewer ports, or on fewer addresses (`meshd node --published-at data-path`)"
        } else {
            "make that node leave and rejoin with a `--data-path-addr` of the same address family as the others"
        };
        Finding::broken("packet path", line, fix)
    });
    let fix = "the daemon retries twice a second; until it succeeds, this node gets no new tasks that use a network";
    let failure = snapshot.datapath_failure().map(|why| Finding::broken("packet path", why, fix));
    let encryption = snapshot.cannot_encrypt().map(|why| encryption(&why, snapshot));
    let fix = "upgrade both nodes, give their kernels ESP, and let 4789/udp pass between them; or accept clear text with `meshctl swarm update --encrypt never`";
    let clear_text = snapshot.clear_text_problem().map(|found| Finding::broken("encryption", found, fix));
    let fix = "this node gets no tasks until that is mended: see \"Address conflicts\" in hosts.md, or \"Upgrade\" in install.md";
    let refusal =
        snapshot.refusal().map(|why| Finding::broken("session", format!("refused by the leader: {why}"), fix));
    let fix = "restore the managers; \"Without a manager\" in failover.md says which tasks a node restarts by itself";
    let ended = snapshot.ended_unmanaged().into_iter();
    let ended =
        ended.map(|task| Finding::warning("task", format!("{task} has ended, and no manager can replace it"), fix));
    let fix = "let the VXLAN port pass between them; if their routes are asymmetric, see \"Tunnels\" in hosts.md";
    let tunnels = snapshot.tunnel_problem().map(|found| Finding::broken("tunnels", found, fix));
    let of_network = failure.into_iter().chain(left_out).chain(tunnels).chain(encryption).chain(clear_text);
    broken.chain(ended).chain(refusal).chain(of_network).collect()
}

/// Reports that this node cannot encrypt: a fault only if it has to.
fn encryption(why: &str, snapshot: &agent::AgentSnapshot) -> Finding {
    if snapshot.needs_encryption() {
        let fix =
            "this node has traffic that must be encrypted: install the modules or another kernel, and restart meshd";
        Finding::broken("encryption", why, fix)
    } else {
        Finding::ok("encryption", format!("not in use, and unavailable: {why}"))
    }
}

impl Doctor {
    /// Checks this node and its connectivity to managers and members.
    pub(super) async fn check_local(&self) -> Vec<Finding> {
        let mut findings = named(self.report(false).await.findings, &hostname());
        findings.push(Finding::warning(
            "scope",
            "only this node was checked",
            "run this on a manager to check all nodes and the tunnels between them",
        ));
        findings
    }

    /// Local checks on a manager without a quorum: other nodes are only reachable through the leader.
    pub(super) async fn without_quorum(&self, why: &store::Error) -> Vec<Finding> {
        let mut findings = self.report(false).await.findings;
        let fix = if self.snapshot.standing().removal.is_some() {
            "this node was removed from the swarm: run `docker swarm leave`, then join again"
        } else {
            "start the missing managers or restore their network; if a majority is permanently lost, run `docker swarm init --force-new-cluster`"
        };
        findings.push(Finding::broken("quorum", format!("only this node was checked: {why}"), fix));
        named(findings, &hostname())
    }

    /// Checks all nodes: this one directly, which works without a leader, and the others through their sessions.
    pub(super) async fn all(&self, view: &Tables, streams: &NodeStreams, swarm: &Nodes) -> Vec<Finding> {
        // The other checks would advise to repair a swarm that must stay down.
        if let Some(replaced) = nodes::replaced(view, self.key_store.credentials().identity().node) {
            return named(vec![replaced], &hostname());
        }
        let first = self.check_cluster(view, streams, swarm).await;
        // Retry once: probes can be lost by chance, or on a node that is just starting.
        if first.has_lost_probes { self.check_cluster(view, streams, swarm).await.findings } else { first.findings }
    }

    async fn check_cluster(&self, view: &Tables, streams: &NodeStreams, swarm: &Nodes) -> Verdict {
        let own = self.key_store.credentials().identity().node;
        let asked = view.nodes().iter().map(|node| async move {
            let report = swarm.report(node.id).await.map_err(|error| error.text);
            let has_vote = streams.vote(node.id).is_some();
            Answer { node, has_vote, report, received_at: self.clock.now() }
        });
        let answers = futures_util::future::join_all(asked).await;
        nodes::judge(view, Examiner { node: own, hostname: &hostname() }, answers, self.clock.now())
    }

    /// Checks this node. If it `listens`, the report says which probes of the other nodes have arrived.
    pub(super) async fn report(&self, listens: bool) -> Report {
        let settings = self.remotes.settings();
        let port = settings.data_path_port.unwrap_or(DATA_PATH_PORT);
        let pins = self.pins.clone();
        let machine = check_local(
            pins.clone(),
            self.oci_runtime.clone(),
            self.assignments.parent().unwrap_or(&self.assignments).to_owned(),
        );
        let uplink = listen_addr::interface_of(settings.data_path).ok().flatten().unwrap_or_default();
        let mtu = listen_addr::mtu(&uplink).await.unwrap_or(0);
        let sent_to = self.others();
        let (own, esp_udp_port) = (settings.data_path, self.snapshot.esp_udp_port());
        let mtu = self.snapshot.path_mtu().unwrap_or(mtu);
        let heard = async {
            if !listens {
                return (None, None);
            }
            let tunnels = probe::exchange(pins, own, port, mtu, sent_to.clone());
            tokio::join!(tunnels, probe::exchange_esp(own, esp_udp_port, sent_to.clone()))
        };
        let ports =
            async { tokio::join!(unbound(self.pins.clone()), self.netfilter(&uplink), self.socket_mounts.findings()) };
        let (machine, (heard, esp), managers, members, (unbound, netfilter, sockets)) =
            tokio::join!(machine, heard, self.managers(), self.members(), ports);
        let node = self.key_store.credentials().identity().node;
        let floating = floating::check(&self.snapshot, node, self.has_address_hook).await;
        let egress = egress::check(self.pins.clone(), &self.snapshot, self.clock.now()).await;
        let offload = Vec::from_iter(hooks::offload(&self.pins, &uplink).await);
        let links = [self.uplink(&uplink), offload, hooks::overtaken(&self.pins).await, floating, egress].concat();
        let findings =
            [machine, parts(&self.supervisor, &self.snapshot), links, managers, members, vec![self.certificate()]]
                .concat();
        let warnings = [self.unserved_addresses(&uplink), unbound, self.moved(), self.draining()];
        let findings = findings
            .into_iter()
            .chain(warnings.into_iter().flatten())
            .chain(netfilter)
            .chain(sockets)
            .chain(neighbours::check())
            .collect();
        let now = self.clock.now();
        Report { hostname: hostname(), findings, vtep: settings.vtep(), mtu, sent_to, heard, esp, esp_udp_port, now }
    }

    /// The VTEPs of the other nodes, from the assignments.
    fn others(&self) -> Vec<IpAddr> {
        let own = self.key_store.credentials().identity().node;
        let family = self.remotes.settings().data_path.is_ipv4();
        let others = self.snapshot.members().into_iter().filter(|member| member.id != own);
        others.filter_map(|it| it.vteps.into_iter().find(|vtep| vtep.is_ipv4() == family)).take(MAX_MEMBERS).collect()
    }

    /// Checks XDP and GRO on the uplink.
    fn uplink(&self, uplink: &str) -> Vec<Finding> {
        if uplink.is_empty() {
            let fix = "bring it up, restore the address, or leave and rejoin with another `--data-path-addr`";
            return vec![Finding::broken("uplink", "no interface that is up has this node's data path address", fix)];
        }
        let mut findings = hooks::check(&self.pins, uplink, &self.xdp);
        findings.push(match ethtool::is_on(uplink, ethtool::GRO) {
            Ok(true) => Finding::ok("gro", format!("enabled on {uplink}")),
            Ok(false) => Finding::warning(
                "gro",
                format!("disabled on {uplink}: every segment of a tunnelled stream is processed separately"),
                format!("run `ethtool -K {uplink} gro on`"),
            ),
            Err(error) => Finding::warning("gro", format!("failed to query {uplink}: {error}"), ""),
        });
        findings
    }

    /// Warns about addresses without published ports, unless the user chose that.
    fn unserved_addresses(&self, uplink: &str) -> Option<Finding> {
        // Until the first session the node does not know the swarm's setting.
        let settings = Some(self.remotes.settings()).filter(|settings| settings.data_path_port.is_some())?;
        let at = self.published_at.or(settings.swarm_published_at).is_none().then_some(settings.published_at)?;
        let own = listen_addr::all_addresses().ok()?;
        let [now, all] = [at, PublishedAt::All].map(|at| listen_addr::published(&own, uplink, at));
        let silent: Vec<_> = all.iter().filter(|ip| !now.contains(ip)).map(ToString::to_string).collect();
        let silent = if silent.is_empty() { String::new() } else { format!("on {}, nor ", silent.join(", ")) };
        let found = format!(
            "the setting from before the upgrade applies: ports are not published {silent}over IPv6 for IPv4-only networks"
        );
        let fix = "run `meshctl swarm update --published-at all`, or `--published-at data-path` to keep it";
        (at == PublishedAt::DataPath).then(|| Finding::warning("published ports", found, fix))
    }

    fn draining(&self) -> Option<Finding> {
        let found = "this node is draining until its daemon restarts, and takes no tasks";
        self.draining.borrow().then(|| Finding::warning("drain", found, "run `meshctl node drain --undo` on it"))
    }

    /// Warns if this manager's address changed and some nodes have not found it.
    fn moved(&self) -> Option<Finding> {
        let settings = self.remotes.settings();
        let (was, now) = (settings.raft_id.and(settings.advertise_origin)?.address, settings.advertise.ip());
        let (own, heard) = (self.key_store.credentials().identity().node, self.members.borrow());
        let is_heard = |id: NodeId| heard.get(&NodeKey(id.to_u128())).is_some_and(|it| it.liveness == Liveness::Alive);
        let is_missed = self.snapshot.members().iter().any(|member| member.id != own && !is_heard(member.id));
        let found = format!("this manager's address changed from {was} to {now}, and some nodes are unreachable");
        let fix = format!(
            "restore {was}; or, if there is no leader, run `docker swarm init --force-new-cluster` here, then leave and rejoin on nodes that stay down"
        );
        (was != now && is_missed).then(|| Finding::warning("address", found, fix))
    }

    async fn netfilter(&self, uplink: &str) -> Vec<Finding> {
        let read = tokio::time::timeout(CALL_TIMEOUT, tokio::task::spawn_blocking(doctor::netfilter::Ruleset::read));
        let Ok(Ok(rules)) = read.await else { return Vec::new() };
        let bridge = tokio::time::timeout(CALL_TIMEOUT, bridged_card(uplink)).await.ok().flatten();
        [rules.masquerades(), bridge.and_then(|bridge| rules.reassembles(&bridge))].into_iter().flatten().collect()
    }

    /// Checks that the managers are reachable, are serving and accept this node's certificate.
    async fn managers(&self) -> Vec<Finding> {
        let own = self.key_store.credentials().identity().node;
        let advertised = self.remotes.settings().advertise.ip();
        let checks = self.remotes.manager_addrs().into_iter().filter(|reach| reach.node != own).map(|reach| {
            let ManagerAddr { node, address, .. } = reach;
            let check = async move {
                let link = match self.peers.dedicated(&address, Some(node)) {
                    Ok(link) => link,
                    Err(rpc_error) => return vec![Finding::broken("2377/tcp", format!("{address}: {}", rpc_error.text), "")],
                };
                let checked = match link.check(CALL_TIMEOUT).await {
                    Ok(checked) => checked,
                    Err(rpc_error) => {
                        // The node's own leader has not removed it, so this manager has split off.
                        let fix = if rpc_error.is_node_removed() && self.snapshot.standing().removal.is_none() {
                            "that manager has formed a separate swarm: run `docker swarm leave --force` on it, then join again"
                        } else if rpc_error.is_node_removed() {
                            "run `docker swarm leave`, then join again"
                        } else {
                            "check that its daemon is running and the port is open between the nodes"
                        };
                        return vec![Finding::broken("2377/tcp", format!("manager at {address}: {}", rpc_error.text), fix)];
                    }
                };
                let mut findings = vec![match checked.seen_from {
                    _ if !checked.serving => Finding::broken(
                        "2377/tcp",
                        format!("manager at {address} is reachable but has no leader"),
                        "run `meshctl doctor` on that manager; if no manager has a leader, start the missing ones; if a majority is permanently lost, run `docker swarm init --force-new-cluster`",
                    ),
                    Some(seen) if seen != advertised && matches!(listen_addr::interface_of(seen), Ok(None)) => Finding::warning(
                        "2377/tcp",
                        format!("manager at {address} sees this node at {seen}, not at {advertised}"),
                        "remove the NAT between the nodes: replies to this node's VXLAN traffic cannot reach it",
                    ),
                    Some(_) | None => Finding::ok("2377/tcp", format!("manager at {address}")),
                }];
                if let Ok(node_state) = link.status(CALL_TIMEOUT).await
                    && node_state.renew
                {
                    let found = format!("manager at {address} requests renewal of this node's certificate");
                    let fix = "renewal is automatic; if this persists, see the daemon's log";
                    findings.push(Finding::warning("certificate", found, fix));
                }
                findings
            };
            async move { Vec::from_iter(check.await.into_iter().map(|finding| finding.because_of(node))) }
        });
        futures_util::future::join_all(checks).await.concat()
    }

    /// Checks gossip with the other nodes, over UDP and TCP.
    async fn members(&self) -> Vec<Finding> {
        // The others no longer gossip with a removed node.
        if self.snapshot.standing().removal.is_some() {
            return Vec::new();
        }
        let members = Arc::clone(&*self.members.borrow());
        // Gossip also remembers nodes that were removed or rejoined under a new id.
        let listed = self.snapshot.members();
        let members: Vec<_> = listed
            .iter()
            .filter_map(|listed| Some((listed.id, members.get(&NodeKey(listed.id.to_u128()))?)))
            .take(MAX_MEMBERS)
            .map(|(node, member)| (node, member.address, member.liveness))
            .collect();
        let checks = members.into_iter().map(|(node, address, liveness)| async move {
            let udp = match liveness {
                Liveness::Alive => Finding::ok("7946/udp", address.to_string()),
                Liveness::Suspect => Finding::warning("7946/udp", format!("{address} missed recent probes"), ""),
                Liveness::Away => {
                    let causes = "its daemon is stopped and its tasks keep running, or the port is blocked";
                    let fix = "start its daemon again, or open the port in both directions";
                    Finding::warning("7946/udp", format!("{address} answers no probe: {causes}"), fix)
                }
                Liveness::Down => Finding::broken(
                    "7946/udp",
                    format!("{address} does not answer"),
                    "check that its daemon is running and the port is open in both directions",
                ),
            };
            [udp, tcp(address).await].map(|finding| finding.because_of(node))
        });
        futures_util::future::join_all(checks).await.concat()
    }

    /// Checks the expiry of this node's certificate.
    fn certificate(&self) -> Finding {
        let own = self.key_store.credentials().identity();
        let left = own.not_after.duration_since(self.clock.system_time()).unwrap_or_default();
        let validity = own.not_after.duration_since(own.not_before).unwrap_or_default();
        let until = Timestamp::try_from(own.not_after).map_or_else(|_| String::new(), |time| format!("{time:.0}"));
        if let Some(from) = Timestamp::try_from(own.not_before).ok().filter(|from| *from > self.clock.now()) {
            let fix = "correct the clocks of this node and the managers; it is then renewed within a minute";
            return Finding::broken("certificate", format!("not valid before {from:.0}"), fix);
        }
        // Renewal is due after four fifths of the validity period.
        if left < validity / 5 {
            let fix = "renewal is overdue: check that a manager is reachable, and see the daemon's log";
            return Finding::broken("certificate", format!("expires {until}"), fix);
        }
        Finding::ok("certificate", format!("valid until {until}"))
    }
}

/// The uplink or the interface of a default route, if it is a bridge.
async fn bridged_card(uplink: &str) -> Option<String> {
    let facts = facts::Observer::open().ok()?.list(&BTreeSet::new()).await.ok()?;
    let leads_out = |ifindex| facts.routes.iter().any(|(to, way)| to.prefix == 0 && way.ifindex == ifindex);
    let mut bridges = facts.interfaces.iter().filter(|(_, it)| facts.bridges.contains(&it.ifindex));
    bridges.find(|(name, it)| *name == uplink || leads_out(it.ifindex)).map(|(name, _)| name.clone())
}

/// Warns about a published port that is bound to no address of this node.
async fn unbound(pins: Pins) -> Option<Finding> {
    let tables = tokio::task::spawn_blocking(move || Maps::open(&pins)?.tables());
    let tables = tokio::time::timeout(CALL_TIMEOUT, tables).await.ok()?.ok()?.ok()?;
    let ports = || tables.services.keys().filter(|key| key.is_published());
    let dialled: BTreeSet<_> = ports().filter(|key| key.vni == 0).map(|key| key.port).collect();
    let port = u16::from_be_bytes(ports().find(|key| !dialled.contains(&key.port))?.port);
    let fix =
        format!("set the label mesh.port.{port}.bind to an interface or address on which this node publishes ports");
    Some(Finding::warning("published ports", format!("port {port} is not bound to any address of this node"), fix))
}

async fn tcp(address: SocketAddr) -> Finding {
    let connected = tokio::time::timeout(CALL_TIMEOUT, tokio::net::TcpStream::connect(address)).await;
    let why = match connected {
        Ok(Ok(_)) => return Finding::ok("7946/tcp", address.to_string()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {CALL_TIMEOUT:?}"),
    };
    let fix = "check that its daemon is running and the port is open between the nodes";
    Finding::broken("7946/tcp", format!("{address}: {why}"), fix)
}
