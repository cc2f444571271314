//! The replicas of a service that runs `whoami`, which can be made to fall sick.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::nodes::Nodes;
use crate::{Netns, api, uninterrupted};

/// A running task.
pub struct Replica {
    /// The name in its answers.
    pub name: String,
    /// Its address in its last network.
    pub address: IpAddr,
    /// Its network namespace.
    pub ns: Netns,
    /// Its main process.
    pub pid: i32,
}

/// Those that are to run and do, by their slots.
pub fn of(nodes: &Nodes, at: usize, service: &str) -> Result<Vec<Replica>> {
    let tasks =
        nodes.ask(at, &format!("/tasks?{}", api::filters(&[("service", service), ("desired-state", "running")])))?;
    let mut tasks =
        Vec::from_iter(tasks.as_array().into_iter().flatten().filter(|it| it["Status"]["State"] == "running"));
    tasks.sort_by_key(|task| task["Slot"].as_u64());
    let replica = |task: &Value| {
        let container = &task["Status"]["ContainerStatus"];
        let (address, _) = task["NetworksAttachments"].as_array()?.last()?["Addresses"][0].as_str()?.split_once('/')?;
        let (name, pid) = (container["ContainerID"].as_str()?.get(..12)?.to_owned(), container["PID"].as_i64()?);
        let ns = Netns::at(format!("/proc/{pid}/ns/net").as_ref());
        Some(Replica { name, address: address.parse().ok()?, ns, pid: pid.try_into().ok()? })
    };
    tasks.into_iter().map(|task| replica(task).with_context(|| format!("an unusual task: {task}"))).collect()
}

impl Replica {
    /// Gives it one of the ailments of `whoami`, or with `sound` none.
    pub fn ail(&self, ailment: &str) -> Result<()> {
        self.ns.enter(|| {
            let socket = UdpSocket::bind("127.0.0.1:0")?;
            socket.set_read_timeout(Some(Duration::from_secs(30)))?;
            socket.send_to(format!("ail {ailment}").as_bytes(), "127.0.0.1:7000")?;
            uninterrupted(|| socket.recv(&mut [0; 1024]))?;
            Ok(())
        })?
    }
}
