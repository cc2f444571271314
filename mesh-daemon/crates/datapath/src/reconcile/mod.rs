//! Reconciles the kernel with a desired state: the one place where plans become system calls.

mod attachments;
mod removal;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use aya::Ebpf;
use mesh_base::malloc;
use mesh_base::report::chain;
use mesh_common::flow::{Flow, SERVICE_ENTRY, WAYS, state};
use mesh_common::flow_view::LastUse;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::Instant;
use tracing::{info, warn};

pub use self::removal::remove;
use super::attach::{AttachError, AttachOptions, TcMode};
use super::desired::balancing::Balancing;
use super::desired::{Desired, LocalNode, Member};
use super::esp::{Esp, EspError};
use super::facts::{Facts, Observer};
use super::gate::{Gate, GateError, HostFirewall, task_device};
use super::gro_device::GroDevice;
use super::growth::{self, Grown};
use super::legacy::{self, LegacyError};
use super::loader::{self, LoadError};
use super::maps::{self, Maps, MapsError};
use super::netlink::NetlinkError;
use super::pair_history::PairHistory;
use super::pins::Pins;
use super::pmtu::PathMtus;
use super::preflight::{Host, PreflightError};
use super::program_log::{self, ProgramLog};
use super::render::Renderer;
use super::reserved::Reserved;
use super::reset_guard::ResetGuard;
use super::sizes::Sizes;
use super::sleep::{self, Sleepers};
use super::status::{self, Drains, Status};
use super::tables::{Extents, Patch, Tables};
use super::unresolved::Unresolved;
use super::xdp::Hooks;
use super::{loopback, names, responses};

/// Reconciliation failed.
#[derive(Debug, thiserror::Error)]
pub enum DatapathError {
    /// The host lacks something.
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    /// An uplink does not exist.
    #[error("uplink {name} does not exist; the interfaces here are {}", present.join(", "))]
    NoUplink {
        /// The name given.
        name: String,
        /// The names there are.
        present: Vec<String>,
    },
    /// A netlink operation failed.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// The programs.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The thread that waits for the verifier has ended early.
    #[error("load the programs")]
    Verifier(#[source] JoinError),
    /// An attachment.
    #[error(transparent)]
    Attach(#[from] AttachError),
    /// A map.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// A map could not be enlarged.
    #[error("copy map {name} into a larger one")]
    Copy {
        /// The map.
        name: &'static str,
        /// The cause.
        source: LegacyError,
    },
    /// The programs' log.
    #[error("open the log of the programs")]
    Log(#[from] aya_log::Error),
    /// Encryption.
    #[error(transparent)]
    Esp(#[from] EspError),
    /// The gate of the host's firewall.
    #[error(transparent)]
    Gate(#[from] GateError),
    /// Old pins.
    #[error("remove or replace pins")]
    Pins(#[source] std::io::Error),
}

/// A running data path.
pub struct Datapath {
    pins: Pins,
    tc: TcMode,
    clock: Clock,
    ebpf: Ebpf,
    log: ProgramLog,
    maps: Maps,
    sizes: Sizes,
    observer: Observer,
    /// What the maps hold.
    tables: Tables,
    reserved: Reserved,
    host_firewall: HostFirewall,
    gate: Gate,
    /// Absent if the kernel refused it.
    reset_guard: Option<ResetGuard>,
    /// Knows what each element of `tables` was rendered from.
    renderer: Renderer,
    /// None if the next pass must survey the host.
    survey: Option<Survey>,
    next_survey_at: Instant,
    waiting: Vec<Unresolved>,
    /// This daemon's attachments, with the interface's MTU at the time: XDP support can change with the MTU.
    attached: BTreeMap<(&'static str, u32), u32>,
    /// The uplinks of the state in force.
    uplinks: Vec<String>,
    hooks: Hooks,
    /// Interfaces on whose clsact qdisc our filters were seen.
    on_clsact: BTreeSet<u32>,
    /// Interfaces that do not give up LRO.
    keeps_lro: BTreeSet<u32>,
    gro_device: GroDevice,
    path_mtus: PathMtus,
    /// The desired attachments when stale ones were last removed.
    in_force: BTreeSet<(&'static str, u32)>,
    /// Passes until the next recount of connections per backend.
    recount_in: u32,
    drains: Drains,
    /// The packets that wait for sleeping services.
    pub sleepers: Sleepers,
    esp: Esp,
    status: watch::Sender<Status>,
}

/// The host as the last pass has found it that has looked, and what that pass has set it up for.
struct Survey {
    facts: Facts,
    node: LocalNode,
    nodes: Arc<Vec<Member>>,
    links: Vec<String>,
}

/// Other programs change interfaces, neighbours, firewalls and sysctls, and the kernel does not tell of all.
const SURVEY_INTERVAL: Duration = Duration::from_millis(500);

/// Passes between recounts. The programs' own connection counts miss some closes.
const RECOUNT_PASSES: u32 = 10;

/// Whether a service entry counts towards `least-connections`. The ingress node may never see a connection end, so silence ends it too.
fn is_counted(flow: &Flow, second: u32) -> bool {
    const HANDSHAKE_SECONDS: u32 = 2;
    const IDLE_SECONDS: u32 = 900;
    let silence = second.saturating_sub(LastUse::from(flow.detail).second);
    flow.ifindex & SERVICE_ENTRY != 0
        && flow.state & state::COUNTED != 0
        && silence < if flow.state & state::SEEN_REPLY == 0 { HANDSHAKE_SECONDS } else { IDLE_SECONDS }
}

/// What a pass brings up to date.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The maps and the keys.
    Maps,
    /// Also devices, sysctls and attachments.
    Host,
}

/// Returns the Unix time in seconds.
pub type Clock = fn() -> u64;

impl Datapath {
    /// Loads the programs and makes the kernel equal `desired`. What an earlier daemon left is
    /// adopted. If this fails on a host where none was, nothing stays behind.
    ///
    /// The verifier takes seconds, in which the earlier daemon's programs serve. So the maps follow what `next` yields meanwhile.
    ///
    /// # Errors
    /// The host is unfit, an uplink is missing, or the kernel refuses something.
    pub async fn start(
        pins: Pins,
        options: AttachOptions,
        clock: Clock,
        desired: &Desired,
        next: impl AsyncFnMut() -> Desired,
    ) -> Result<Self, DatapathError> {
        Host::inspect(pins.root()).check(pins.root())?;
        let mut observer = Observer::open()?;
        let facts = observer.read(desired).await?;
        check_uplinks(desired, &facts)?;
        let fresh = !pins.root().exists();
        let load = async {
            task_device::follow(observer.handle(), &facts, options.host_firewall).await?;
            let facts = observer.read(desired).await?;
            Self::load(pins.clone(), options, clock, observer, (desired.clone(), facts), next).await
        };
        let result = load.await;
        if result.is_err() && fresh {
            remove(&pins).await?;
        }
        result
    }

    async fn load(
        pins: Pins,
        options: AttachOptions,
        clock: Clock,
        mut observer: Observer,
        (mut desired, mut facts): (Desired, Facts),
        mut next: impl AsyncFnMut() -> Desired,
    ) -> Result<Self, DatapathError> {
        let sizes = prepare(&pins, options.conntrack_max, &desired, &facts)?;
        let mut ebpf = loader::load(&pins, &sizes)?;
        let (mut maps, log) = (Maps::take(&mut ebpf)?, program_log::take(&mut ebpf)?);
        let sleepers = Sleepers::new(sleep::take_ring(&mut ebpf)?);
        let mut tables = maps.tables()?;
        let (mut reserved, mut verified) = (Reserved::of(&tables), growth::verify(ebpf, &pins));
        let mut ebpf = loop {
            let (patch, _) =
                Renderer::default().render(&status::at(&desired, clock()), &facts, sizes.flow_sets, &tables);
            // The first pass enlarges the maps for a state that does not fit.
            if sizes.hold(&patch.extents(&tables)) {
                write(&mut maps, &mut tables, &patch)?;
            }
            reserved.follow(&tables);
            tokio::select! {
                biased;
                verified = &mut verified => break verified.map_err(DatapathError::Verifier)??,
                newer = next() => desired = newer,
                () = observer.until_resolved() => {}
            }
            facts = observer.read(&desired).await?;
        };
        let mut datapath = Self {
            gate: Gate::open(&mut ebpf, &pins, options.host_firewall)?,
            host_firewall: options.host_firewall,
            pins,
            tc: options.tc,
            clock,
            ebpf,
            log,
            maps,
            sizes,
            observer,
            reserved,
            reset_guard: None,
            tables,
            renderer: Renderer::default(),
            survey: None,
            next_survey_at: Instant::now() + SURVEY_INTERVAL,
            waiting: Vec::new(),
            attached: BTreeMap::new(),
            uplinks: desired.node.uplinks.clone(),
            hooks: Hooks::new(options.xdp),
            on_clsact: BTreeSet::new(),
            keeps_lro: BTreeSet::new(),
            gro_device: GroDevice::default(),
            path_mtus: PathMtus::default(),
            in_force: BTreeSet::new(),
            recount_in: 0,
            drains: Drains::default(),
            sleepers,
            esp: Esp::default(),
            status: watch::Sender::default(),
        };
        names::pin(&mut datapath.ebpf, &datapath.pins)?;
        loopback::open(&datapath.pins.memory());
        datapath.apply(&desired, &facts, Scope::Host).await?;
        if datapath.reset_guard.is_none() {
            datapath.reset_guard = guard(&mut datapath.ebpf);
        }
        std::fs::create_dir_all(datapath.pins.in_use()).map_err(DatapathError::Pins)?;
        datapath.pins.remove_other_versions().map_err(DatapathError::Pins)?;
        malloc::trim();
        Ok(datapath)
    }

    /// Applies `desired`. It reads the host's state again unless only services and remote tasks have changed since a recent pass.
    ///
    /// # Errors
    /// The kernel refuses something. What was done until then stays; the next call goes on from it.
    pub async fn reconcile(&mut self, desired: &Desired) -> Result<(), DatapathError> {
        // A port that is new must not get past a firewall that is new.
        self.gate.follow()?;
        let holds = |survey: &Survey| {
            (&survey.node, &survey.nodes) == (&desired.node, &desired.nodes) && survey.links.iter().eq(desired.links())
        };
        let is_recent = Instant::now() < self.next_survey_at && !self.observer.has_news();
        let (survey, scope) = match self.survey.take().filter(|survey| is_recent && holds(survey)) {
            Some(survey) => (survey, Scope::Maps),
            None => (self.survey_host(desired).await?, Scope::Host),
        };
        let in_force = self.sleepers.in_force(desired);
        self.apply(&in_force, &survey.facts, scope).await?;
        self.sleepers.release(desired, &in_force);
        if scope == Scope::Host {
            task_device::follow(self.observer.handle(), &survey.facts, self.host_firewall).await?;
        }
        // Checked last, so that traffic with another path survives a vanished uplink.
        check_uplinks(desired, &survey.facts)?;
        self.survey = Some(survey);
        Ok(())
    }

    async fn survey_host(&mut self, desired: &Desired) -> Result<Survey, DatapathError> {
        self.next_survey_at = Instant::now() + SURVEY_INTERVAL;
        self.log.flush();
        let mut facts = self.observer.read(desired).await?;
        if self.uplinks != desired.node.uplinks {
            check_uplinks(desired, &facts)?;
            self.uplinks.clone_from(&desired.node.uplinks);
        }
        self.path_mtus.narrow(maps::take_path_mtus(&mut self.ebpf)?, &mut facts, Instant::now());
        let (node, nodes, links) =
            (desired.node.clone(), Arc::clone(&desired.nodes), desired.links().cloned().collect());
        Ok(Survey { facts, node, nodes, links })
    }

    /// Waits until the next pass is due without a change of the desired state: the host is to be read again, a client calls a sleeping
    /// service, or the next hop to a node has become known.
    pub async fn until_pass_is_due(&mut self) {
        tokio::select! {
            () = tokio::time::sleep_until(self.next_survey_at) => {}
            () = self.sleepers.until_awaited() => {}
            () = self.observer.until_resolved() => self.survey = None,
        }
    }

    /// Maps before attachments: a program never runs on tables that know nothing of its interface.
    async fn apply(&mut self, desired: &Desired, facts: &Facts, scope: Scope) -> Result<(), DatapathError> {
        let now = (self.clock)();
        // Keys first: the maps send packets to a new peer at once.
        let keys = self.esp.follow(self.observer.handle(), desired, facts).await;
        let mut waiting = self.write(desired, facts, now).await?;
        waiting.extend(keys);
        self.report(waiting);
        if scope == Scope::Host {
            self.gro_device.follow(self.observer.handle(), facts, &desired.node).await;
            self.reserved.reconcile(&self.tables);
            self.attach(desired, facts).await?;
        }
        self.publish_status(desired, facts, now)
    }

    /// Writes the maps; returns what is still unresolved. After a failure the maps lack a part of the patch, so all is rendered anew.
    async fn write(&mut self, desired: &Desired, facts: &Facts, now: u64) -> Result<Vec<Unresolved>, DatapathError> {
        let mut renderer = std::mem::take(&mut self.renderer);
        let (patch, waiting) = renderer.render(&status::at(desired, now), facts, self.sizes.flow_sets, &self.tables);
        let needed = patch.extents(&self.tables);
        if !self.sizes.hold(&needed) {
            self.grow(&needed, desired, facts).await?;
        }
        if let Some(guard) = &mut self.reset_guard
            && let Err(error) = guard.follow(&mut self.ebpf, &self.tables, &facts.lost_addresses)
        {
            warn!(error = chain(&error), "failed to guard the connections of a lost address");
        }
        write(&mut self.maps, &mut self.tables, &patch)?;
        self.reserved.follow_patch(&patch, &self.tables);
        self.renderer = renderer;
        Ok(waiting)
    }

    /// Replaces all programs by ones with larger maps. That comes before the next write, of which the old ones would see only a part.
    async fn grow(&mut self, needed: &Extents, desired: &Desired, facts: &Facts) -> Result<(), DatapathError> {
        let sizes = self.sizes.grown_for(needed);
        let Grown { mut ebpf, maps, log, held } = growth::grow(&self.pins, &self.sizes, &sizes).await?;
        self.reset_guard = guard(&mut ebpf);
        (self.ebpf, self.maps, self.log, self.sizes) = (ebpf, maps, log, sizes);
        self.attached.clear();
        let attached = self.attach(desired, facts).await;
        self.sleepers.replace_ring(held);
        malloc::trim();
        attached
    }

    /// Publishes the applied version and the progress of drains.
    fn publish_status(&mut self, desired: &Desired, facts: &Facts, now: u64) -> Result<(), DatapathError> {
        let counts = desired.services().any(|service| service.balancing == Balancing::LeastConnections);
        let recount = counts && self.recount_in == 0;
        self.recount_in = if recount { RECOUNT_PASSES } else { self.recount_in.saturating_sub(1) };
        let mut flows = Vec::new();
        // An ejected task may drain for days, and the agent follows no drain. A follower subscribes after the first count.
        let is_followed = !self.status.is_closed() || self.status.borrow().draining.is_empty();
        if recount || is_followed && Drains::any(desired) {
            self.maps.each_flow(|_, flow| flows.extend(maps::is_live(flow).then_some(*flow)))?;
        }
        if recount {
            self.recount(&flows)?;
        }
        let draining = self.drains.poll(desired, facts, now, &flows);
        let waiting = self.waiting.iter().map(Unresolved::to_string).collect();
        let new = Status { version: desired.version, waiting, draining };
        self.status.send_if_modified(|status| {
            let is_new = *status != new;
            *status = new;
            is_new
        });
        Ok(())
    }

    /// Recounts the connections from this node to each backend, among the open ones of the flow table.
    fn recount(&mut self, flows: &[Flow]) -> Result<(), DatapathError> {
        let mut sent: BTreeMap<u32, u64> = self.tables.backends.keys().map(|number| (*number, 0)).collect();
        let second = responses::uptime().as_secs() as u32;
        for flow in flows.iter().filter(|flow| is_counted(flow, second)) {
            *sent.entry(flow.backend).or_default() += 1;
        }
        for (backend, sent) in sent {
            self.maps.set_live(backend, sent)?;
        }
        Ok(())
    }

    fn report(&mut self, waiting: Vec<Unresolved>) {
        if waiting == self.waiting {
            return;
        }
        for news in waiting.iter().filter(|item| !self.waiting.contains(item)) {
            match news {
                Unresolved::Routes { .. } => warn!("{news}; tasks use less specific routes instead"),
                _ => warn!("{news}; its traffic is dropped until then"),
            }
        }
        self.waiting = waiting;
    }

    /// Subscribes to the status.
    pub fn watch(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// The salt whose SAs another program flushed: the node needs a new one.
    pub fn keys_flushed(&self) -> Option<NonZeroU32> {
        self.esp.keys_flushed
    }

    /// The parts of the desired state that are not applied yet.
    pub fn waiting(&self) -> &[Unresolved] {
        &self.waiting
    }

    /// The size of packets that reach every node, from routes and from errors of routers.
    pub fn path_mtu(&self) -> Option<u32> {
        self.tables.nodes.values().map(|node| node.mtu).filter(|mtu| *mtu != 0).min()
    }

    /// Usage of the configuration maps: name, entries, capacity.
    pub fn usage(&self) -> Vec<(&'static str, usize, u32)> {
        self.tables.usage()
    }

    /// Lets a history read the counts of pairs.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn sample_pairs(&mut self, history: &mut PairHistory) -> Result<(), MapsError> {
        history.sample(&mut self.maps, (self.clock)())
    }

    /// The packets that this node has seen for each service that may sleep, at its VIPs and published ports.
    pub fn packets_to_sleepers<'a>(&self, desired: &'a Desired) -> BTreeMap<&'a str, u64> {
        sleep::packets(desired, &self.tables, &self.maps)
    }

    /// The open maps.
    pub fn maps(&self) -> &Maps {
        &self.maps
    }
}

/// Migrates the maps of another version. Returns the sizes of the maps that are pinned, or else those for a first state.
fn prepare(pins: &Pins, conntrack_max: Option<u32>, desired: &Desired, facts: &Facts) -> Result<Sizes, LoadError> {
    let wanted = Sizes::of_host(conntrack_max);
    if !pins.root().exists() {
        let (none, sets) = (Tables::default(), wanted.flow_sets);
        return Ok(wanted.grown_for(&Renderer::default().render(desired, facts, sets, &none).0.extents(&none)));
    }
    pins.rename_former_maps();
    legacy::share_flows(pins);
    legacy::share_gate(pins);
    legacy::migrate(pins, &wanted)?;
    let sizes = wanted.clone().adopted(pins);
    if sizes.flow_sets != wanted.flow_sets {
        let [entries, after_reboot] = [&sizes, &wanted].map(|it| it.flow_sets * WAYS as u32);
        info!(entries, after_reboot, "conntrack keeps its size until the host reboots");
    }
    Ok(sizes)
}

fn guard(ebpf: &mut Ebpf) -> Option<ResetGuard> {
    let failed = |error| warn!(error = chain(&error), "failed to guard against resets on new interfaces");
    ResetGuard::attach(ebpf).map_err(failed).ok()
}

/// Applies a patch to the maps, and to `tables`, which is what they hold.
fn write(maps: &mut Maps, tables: &mut Tables, patch: &Patch) -> Result<(), MapsError> {
    let changes = patch.plan(tables);
    if !changes.is_empty() {
        let endpoints = tables.endpoints.len() - patch.from.endpoints.len() + patch.to.endpoints.len();
        info!(changes = changes.len(), endpoints, "updating maps");
    }
    maps.write(changes, tables)
}

/// Every uplink must exist before anything is touched.
fn check_uplinks(desired: &Desired, facts: &Facts) -> Result<(), DatapathError> {
    match desired.node.uplinks.iter().find(|name| !facts.interfaces.contains_key(*name)) {
        None => Ok(()),
        Some(name) => {
            Err(DatapathError::NoUplink { name: name.clone(), present: facts.interfaces.keys().cloned().collect() })
        }
    }
}

#[test]
fn a_connection_that_was_refused_or_has_fallen_silent_is_not_counted() {
    let counts = |state, age: u32| {
        let detail = LastUse { second: 1000 - age }.into();
        is_counted(&Flow { ifindex: SERVICE_ENTRY, state: state::COUNTED | state, detail, ..Flow::ZERO }, 1000)
    };
    let cases = [(0, 0), (0, 3), (state::SEEN_REPLY, 600), (state::SEEN_REPLY, 950)];
    assert_eq!(cases.map(|(state, age)| counts(state, age)), [true, false, true, false]);
}
