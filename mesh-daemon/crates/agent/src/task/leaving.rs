//! The time between the managers' order to stop a task and its signal. [`planned_stop`](crate::lifecycle::planned_stop) decides.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use mesh_datapath::connections::{self, Accepted};
use mesh_datapath::{sightings, sockets};
use mesh_model::https;
use mesh_model::reason::Reason;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_runtime::netns;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::{NOTICE_DELAY, TaskCommand, TaskRunner};
use crate::floating::host_ports;
use crate::lifecycle::planned_stop::{Cover, PlannedStop, Usage, Wait};
use crate::lifecycle::readiness::Listeners;
use crate::outliers::links_of;
use crate::session::load;

/// Maximum wait for the managers to report a stopping task as drained. Longer than their own wait for slow nodes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(12);
/// The time in which the election of floating addresses sees that a task is to stop.
const ELECTION_DELAY: Duration = Duration::from_millis(300);
/// Maximum wait for their handover: one run of a hook.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// An order that comes so soon after a session has begun may have been given while the node was away.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two looks at the connections, each of which walks the kernel's table of all.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl TaskRunner {
    /// Waits until the task may get its signal.
    pub(super) async fn until_unneeded(&mut self) {
        let Ok(assigned) = self.assigned() else { return };
        let task = &assigned.task;
        // Its successor may have begun to write, so it must not go on serving older data.
        let may_be_outdated = task.spec.container.writes_shared_files()
            && !self.shared.snapshot.session.read().is_connected_for(RETURN_TIMEOUT);
        self.until_addresses_left().await;
        self.until_drained().await;
        if !may_be_outdated && task.job_iteration.is_none() && self.has_links() {
            self.until_unused(task).await;
        }
    }

    /// Keeps the task's ports in host mode answering while this node hands a floating address over.
    async fn until_addresses_left(&mut self) {
        let has_ports = self.assigned().is_ok_and(|assigned| host_ports(&assigned.task).next().is_some());
        let snapshot = &self.shared.snapshot;
        if has_ports && !snapshot.addresses().is_empty() {
            tokio::time::sleep(ELECTION_DELAY).await;
            let handed_over =
                snapshot.floating.until(|status| !status.addresses.iter().any(|address| address.is_leaving));
            let _late = tokio::time::timeout(HANDOVER_TIMEOUT, handed_over).await;
        }
    }

    /// Waits until no node sends new connections to the task.
    async fn until_drained(&mut self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        loop {
            match &*self.commands.borrow_and_update() {
                TaskCommand::SetDesired(assigned) if !assigned.drained => {}
                TaskCommand::SetDesired(_) | TaskCommand::Gone => return,
            }
            if tokio::time::timeout_at(deadline, self.next_command()).await.is_err() {
                return;
            }
        }
    }

    async fn until_unused(&mut self, task: &Task) {
        let labels = task
            .service_id
            .and_then(|id| Some(self.shared.snapshot.assignments.read().services.get(&id)?.labels.clone()));
        let mut stop = PlannedStop::new(&labels.unwrap_or_default(), task.spec.container.stop_grace());
        let (begun, mut shown) = (Instant::now(), None);
        let has_time = |task: &Self| {
            task.assigned().is_ok() && task.shared.snapshot.signal_by.borrow().is_none_or(|by| Instant::now() < by)
        };
        // Whoever names another signal has a handler for it.
        let signal = task.spec.container.stop_signal.to_ascii_uppercase();
        let (pid, mut has_looked) = (self.pid, !["", "SIGTERM", "TERM", "15"].contains(&&*signal));
        let ports = Listeners::of(pid, sockets::listening_tcp).await.tcp;
        loop {
            let (usage, now) = (self.usage(task, &ports).await, begun.elapsed());
            let Some(wait) = stop.wait(&usage, now).filter(|_| has_time(self)) else { break };
            // A port whose first clients have come only lately may spare it that wait.
            if matches!(wait, Wait::Discovery(_)) && self.read_http_ports() {
                self.report(TaskState::Running, "started");
                shown = None;
            }
            if now >= NOTICE_DELAY && shown.replace(wait) != Some(wait) {
                self.put(TaskState::Running, "started", Some(Reason::Other(wait.to_string())), 0);
            }
            if !std::mem::replace(&mut has_looked, true) {
                stop.is_abrupt = spawn_blocking(move || handles_sigterm(pid)).await.is_ok_and(|it| it == Some(false));
            }
            let pools =
                BTreeSet::from_iter(usage.connections.iter().filter(|it| stop.retires(it, now)).map(|it| it.client));
            if pools.is_empty() {
                tokio::time::sleep(POLL_INTERVAL * if let Wait::Discovery(_) = wait { 3 } else { 1 }).await;
                continue;
            }
            let is_due = move |it: &Accepted| {
                pools.contains(&it.client) && stop.retires(it, now) && stop.is_between_requests(it, now)
            };
            let reset = move || netns::enter(Path::new(&format!("/proc/{pid}/ns/net")), || connections::reset(is_due));
            let _task_has_ended = spawn_blocking(reset).await;
            tokio::time::sleep(POLL_INTERVAL / 8).await;
        }
        if shown.is_some() {
            self.report(TaskState::Running, "started");
        }
    }

    async fn usage(&self, task: &Task, ports: &BTreeSet<u16>) -> Usage {
        let (cover, siblings) = self.siblings(task);
        let mut connections =
            if cover == Cover::None { Vec::new() } else { load::connections(self.pid).await.unwrap_or_default() };
        // The members of a cluster talk for as long as they live.
        connections.retain(|connection| !siblings.contains(&connection.client));
        let proxies = self.proxy_dials(task, ports);
        let others =
            sightings::dialled_ago(&self.shared.pins, links_of(task.id, task.own_networks().len()).into_iter());
        let dialled_ago = others.into_iter().chain(proxies.other_ago).min();
        Usage { cover, dialled_ago, is_substituted: proxies.are_substituted && dialled_ago.is_none(), connections }
    }

    /// Also returns the addresses of the service's tasks.
    fn siblings(&self, task: &Task) -> (Cover, BTreeSet<IpAddr>) {
        let assignments = &self.shared.snapshot.assignments.read();
        let service = task.service_id.and_then(|id| assignments.services.get(&id));
        let cover = if assignments.serving_beside(task).next().is_some() {
            Cover::OtherTasks
        } else if task.desired_state == TaskState::Remove
            && load::policy(task, assignments).is_some_and(|it| it.sleeps())
        {
            Cover::Held
        } else if service.is_some_and(|service| https::has_sites(&service.labels)) {
            Cover::Proxy
        } else {
            Cover::None
        };
        let siblings = assignments.backends.values().filter(|backend| backend.service == task.service_id);
        (cover, siblings.flat_map(|backend| backend.addresses()).collect())
    }
}

/// Whether a thread in the network namespace of a process catches, blocks or ignores SIGTERM. An init that waits for it does none of that.
fn handles_sigterm(pid: u32) -> Option<bool> {
    let own = fs::read_link(format!("/proc/{pid}/ns/net")).ok()?;
    let all = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    let inside = all.filter(|process| fs::read_link(process.join("ns/net")).is_ok_and(|space| space == own));
    let threads = inside.filter_map(|process| fs::read_dir(process.join("task")).ok()).flatten().flatten();
    let has_signal = |line: &str| {
        let mask = ["SigCgt:", "SigBlk:", "SigIgn:"].iter().find_map(|name| line.strip_prefix(name));
        mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
            .is_some_and(|mask| mask & 1 << (nix::libc::SIGTERM - 1) != 0)
    };
    Some(
        threads
            .filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
            .any(|it| it.lines().any(has_signal)),
    )
}
