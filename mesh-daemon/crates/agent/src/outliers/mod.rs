//! Finds the local tasks that refuse or stall. The node reports them by gossip, and each node applies the [rule](rule::ejected).

mod examination;
#[cfg(test)]
mod histories;
mod rule;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_datapath::responses::{ResponseMap, Responses, response_flag, uptime};
use mesh_datapath::{Mac, Pins};
use mesh_model::ailment::Ailment;
use mesh_model::assignment::{Assignments, Backend};
use mesh_model::id::{ServiceId, TaskId};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use self::examination::Subject;
use self::rule::Record;
pub(super) use self::rule::{Doubt, ejected};

/// The time between two readings of the data path, and between two of the assignments.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// What this node says of its tasks.
pub(super) type Doubts = BTreeMap<TaskId, Doubt>;

/// A local task whose clients another could take.
pub(super) struct Replica {
    pid: u32,
    links: Vec<Mac>,
    address: IpAddr,
    /// The ports on which at least half of its service listens, and whether a task speaks HTTP there.
    ports: BTreeMap<u16, bool>,
}

/// The links of a task in overlay networks.
pub(super) fn links_of(task: TaskId, networks: usize) -> Vec<Mac> {
    (0..networks).map(|link| Mac { bytes: task.mac(link) }).collect()
}

/// The local tasks that may be ejected. `may_eject` says that of a service's policy.
pub(super) fn replicas(assignments: &Assignments, may_eject: impl Fn(ServiceId) -> bool) -> BTreeMap<TaskId, Replica> {
    let local = || assignments.tasks.keys().filter_map(|task| assignments.backends.get(task)).filter(|it| it.serves());
    let services = local().filter_map(|it| it.service).filter(|service| may_eject(*service));
    let mut serving = BTreeMap::from_iter(services.map(|service| (service, Vec::new())));
    let has_any = !serving.is_empty();
    for backend in assignments.backends.values().take_while(|_| has_any).filter(|it| it.serves()) {
        backend.service.and_then(|service| serving.get_mut(&service)).into_iter().for_each(|all| all.push(backend));
    }
    let ports =
        serving.into_iter().filter(|(_, all)| all.len() > 1).map(|(service, all)| (service, common_ports(&all)));
    let ports = BTreeMap::from_iter(ports.filter(|(_, ports)| !ports.is_empty()));
    let replica = |backend: &Backend| {
        let pid = assignments.tasks.get(&backend.id)?.task.status.container.as_ref()?.pid;
        let (links, ports) = (links_of(backend.id, backend.networks.len()), ports.get(&backend.service?)?.clone());
        Some((backend.id, Replica { pid, links, address: backend.addresses().next()?, ports }))
    };
    local().filter_map(replica).collect()
}

fn common_ports(tasks: &[&Backend]) -> BTreeMap<u16, bool> {
    let mut ports = BTreeMap::<u16, (usize, bool)>::new();
    for task in tasks {
        for port in &task.listeners {
            let (count, is_http) = ports.entry(*port).or_default();
            (*count, *is_http) = (*count + 1, *is_http || task.http_ports.contains(port));
        }
    }
    let common = ports.into_iter().filter(|(_, (count, _))| 2 * count >= tasks.len());
    common.map(|(port, (_, is_http))| (port, is_http)).collect()
}

impl Replica {
    /// None if the service no longer has the port.
    fn subject(&self, port: u16, seen: &BTreeMap<u16, Vec<Responses>>) -> Option<Subject> {
        let (links, is_http) = (seen.get(&port)?, *self.ports.get(&port)?);
        let has = |flag| links.iter().any(|it| it.flags & flag != 0);
        Some(Subject {
            pid: self.pid,
            address: (self.address, port).into(),
            has_served: links.iter().any(|it| it.answered != 0),
            speaks_http: (is_http || has(response_flag::HTTP)) && !has(response_flag::OTHER),
        })
    }
}

/// Keeps `doubts` up to date for the tasks that `survey` lists. Each task has one examination at a time.
pub(super) async fn follow(pins: Pins, survey: impl Fn() -> BTreeMap<TaskId, Replica>, doubts: watch::Sender<Doubts>) {
    let [mut samples, mut surveys] = [SAMPLE_INTERVAL, SURVEY_INTERVAL].map(interval);
    [&mut samples, &mut surveys].into_iter().for_each(|it| it.set_missed_tick_behavior(MissedTickBehavior::Delay));
    let (mut replicas, mut records) = (BTreeMap::new(), BTreeMap::<TaskId, Record>::new());
    let mut examinations = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = surveys.tick() => {
                replicas = survey();
                records.retain(|task, _| replicas.contains_key(task));
            }
            _ = samples.tick(), if !replicas.is_empty() => {
                let Some(map) = ResponseMap::open(&pins) else { continue };
                for (task, replica) in &replicas {
                    let seen = replica.ports.keys().map(|port| (*port, map.at(&replica.links, *port))).collect();
                    let port = records.entry(*task).or_default().observe(&seen, uptime());
                    examinations.extend(port.map(|port| examine(*task, replica.subject(port, &seen))));
                }
            }
            Some((task, found)) = examinations.next() => {
                records.entry(task).and_modify(|record| record.conclude(found, uptime()));
            }
        }
        let now = uptime();
        let current = Doubts::from_iter(records.iter().filter_map(|(task, record)| Some((*task, record.doubt(now)?))));
        doubts.send_if_modified(|doubts| std::mem::replace(doubts, current) != *doubts);
    }
}

async fn examine(task: TaskId, subject: Option<Subject>) -> (TaskId, Option<Ailment>) {
    let Some(subject) = subject else { return (task, None) };
    (task, subject.examine().await.map(|kind| Ailment { kind, port: subject.address.port() }))
}
