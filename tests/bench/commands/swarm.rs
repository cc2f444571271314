//! A manager and a worker with so many services, which take the steps of the script.

use std::collections::BTreeMap;
use std::io::{Seek as _, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::nodes::{Node, Nodes};
use harness::{Plan, Wire, api, image, program};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::script::{Kind, Step};
use crate::cluster::{ask, until};

const IMAGE: &str = "localhost/shell:1";
/// The variables that no answer provides. The address is a free one on the link of the nodes.
const GIVEN: [(&str, &str); 2] = [("image", IMAGE), ("address", "192.0.2.200")];
const SERVICES_PER_STACK: usize = 5;
/// One of so many services has a task.
const SERVICES_PER_TASK: usize = 25;
/// The manager rests once it has used less than a twentieth of this time.
const REST_INTERVAL: Duration = Duration::from_millis(4);
/// A manager that does not rest is asked all the same after this time.
const REST_TIMEOUT: Duration = Duration::from_millis(500);

/// What one step has cost.
pub(super) struct Cost {
    /// Until the client has the whole answer.
    pub(super) waited: Duration,
    /// The manager's processor time, until it rests again.
    pub(super) processor: Duration,
}

pub(super) struct Swarm {
    nodes: Nodes,
    services: usize,
    /// Where commands run.
    folder: PathBuf,
    variables: BTreeMap<String, String>,
}

impl Swarm {
    pub(super) fn start(services: usize) -> Result<Self> {
        let plan = Plan { nodes: 2, clients: 0, wire: Wire::Bulk, ..Plan::default() };
        let nodes = Nodes::start(&plan, &image::shell(IMAGE)?)?;
        nodes.form(1)?;
        let folder = nodes.bed.folder("commands")?;
        image::shell("localhost/spare:1")?.write_tar(std::fs::File::create(folder.join("spare.tar"))?)?;
        let variables = BTreeMap::from(GIVEN.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let swarm = Self { nodes, services, folder, variables };
        (0..services / SERVICES_PER_STACK).try_for_each(|number| swarm.create_stack(number))?;
        until("all tasks run", || {
            let tasks = swarm.nodes.ask(0, "/tasks")?;
            let running = tasks.as_array().into_iter().flatten().filter(|task| task["Status"]["State"] == "running");
            Ok(running.count() == services.div_ceil(SERVICES_PER_TASK))
        })?;
        Ok(swarm)
    }

    /// A network, a secret, a config, and services that use them. The first service publishes a port.
    fn create_stack(&self, number: usize) -> Result<()> {
        let (stack, socket) = (format!("stack{number}"), self.manager().socket());
        let labels = json!({ "com.docker.stack.namespace": stack });
        let create = |kind: &str, spec: Value| ask(&socket, "POST", &format!("/{kind}/create"), Some(&spec));
        create("networks", json!({ "Name": stack, "Labels": labels, "Driver": "overlay" }))?;
        let secret = create("secrets", json!({ "Name": stack, "Labels": labels, "Data": "eA==" }))?;
        let config = create("configs", json!({ "Name": stack, "Labels": labels, "Data": "eA==" }))?;
        let file = json!({ "Name": "file", "UID": "0", "GID": "0", "Mode": 0o444 });
        for at in 0..SERVICES_PER_STACK {
            let has_task = (number * SERVICES_PER_STACK + at).is_multiple_of(SERVICES_PER_TASK);
            let container = json!({
                "Image": IMAGE,
                "Command": ["sh", "-c", "exec nc -ll -p 80 -e true"],
                "StopSignal": "SIGKILL",
                "Secrets": [{ "SecretID": secret["ID"], "SecretName": stack, "File": file }],
                "Configs": [{ "ConfigID": config["ID"], "ConfigName": stack, "File": file }],
            });
            let mut spec = json!({
                "Name": format!("{stack}_s{at}"),
                "Labels": labels,
                "Mode": { "Replicated": { "Replicas": u8::from(has_task) } },
                "TaskTemplate": { "ContainerSpec": container, "Networks": [{ "Target": stack }] },
            });
            if at == 0 {
                spec["EndpointSpec"] = json!({ "Ports": [{ "PublishedPort": 10_000 + number, "TargetPort": 80 }] });
            }
            create("services", spec)?;
        }
        Ok(())
    }

    fn manager(&self) -> &Node {
        &self.nodes.nodes[0]
    }

    pub(super) fn begin_round(&mut self, round: usize) {
        self.variables.insert("round".to_owned(), round.to_string());
    }

    pub(super) fn take(&mut self, step: &Step) -> Result<Cost> {
        let services = self.services;
        self.measure(step).with_context(|| format!("{}, with {services} services", step.action))
    }

    fn measure(&mut self, step: &Step) -> Result<Cost> {
        let (action, mut detail) = (self.expand(&step.action)?, self.expand(&step.detail)?);
        if step.kind == Kind::Until {
            let wanted = std::mem::take(&mut detail);
            self.nodes
                .until(&format!("the answer has {wanted}"), |_| Ok(self.act(&action, "")?.1.contains(&wanted)))?;
        }
        let before = self.processor_time()?;
        let (waited, answer) = self.act(&action, &detail)?;
        let processor = self.rest()? - before;
        for (name, pointer) in &step.keeps {
            let document: Value = serde_json::from_str(&answer).with_context(|| format!("no JSON: {answer}"))?;
            let value = document.pointer(pointer).with_context(|| format!("no {pointer} in {answer}"))?;
            self.variables.insert(name.clone(), value.as_str().map_or_else(|| value.to_string(), str::to_owned));
        }
        Ok(Cost { waited, processor })
    }

    /// Replaces each `$name` by its value.
    fn expand(&self, text: &str) -> Result<String> {
        let mut parts = text.split('$');
        let mut expanded = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let end = part.find(|letter: char| !letter.is_ascii_lowercase()).unwrap_or(part.len());
            let (name, rest) = part.split_at(end);
            expanded.push_str(self.variables.get(name).with_context(|| format!("no variable {name:?}"))?);
            expanded.push_str(rest);
        }
        Ok(expanded)
    }

    /// Runs a command or sends a request, which must succeed; its time and its answer.
    fn act(&self, action: &str, detail: &str) -> Result<(Duration, String)> {
        let (first, rest) = action.split_once(' ').context("an action has two words or more")?;
        if first == "meshctl" { self.meshctl(rest, detail) } else { self.request(first, rest, detail) }
    }

    /// The harness polls for the end of a command, which is too coarse for one of a few milliseconds.
    fn meshctl(&self, arguments: &str, input: &str) -> Result<(Duration, String)> {
        let (manager, mut stdin) = (self.manager(), tempfile::tempfile()?);
        stdin.write_all(input.as_bytes())?;
        stdin.rewind()?;
        let mut command = Command::new(program("meshctl")?);
        command.args(arguments.split_whitespace()).stdin(stdin).current_dir(&self.folder);
        command.env("DOCKER_HOST", format!("unix://{}", manager.socket().display()));
        command.env("MESH_PIN_DIR", &manager.pins).env("DOCKER_CONFIG", &self.folder);
        let (waited, output) = manager.ns().enter(|| {
            let begun = Instant::now();
            command.output().map(|output| (begun.elapsed(), output))
        })??;
        let answer = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "{}: {answer}{}", output.status, String::from_utf8_lossy(&output.stderr));
        Ok((waited, answer))
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Result<(Duration, String)> {
        let body: Value = if body.is_empty() { Value::Null } else { serde_json::from_str(body)? };
        let (socket, path) = (self.manager().socket(), format!("/v1.41{}", path.replace('"', "%22")));
        let begun = Instant::now();
        let (status, answer) = api::request(&socket, method, &path, &body)?;
        let waited = begun.elapsed();
        let answer = String::from_utf8_lossy(&answer).into_owned();
        ensure!((200..300).contains(&status), "{status} {answer}");
        Ok((waited, answer))
    }

    fn processor_time(&self) -> Result<Duration> {
        let pid = self.manager().pid().context("the manager does not run")?;
        Ok(clock_getcpuclockid(Pid::from_raw(pid.cast_signed()))?.now()?.into())
    }

    /// Waits for the work that a step leaves behind, so that the next step does not pay for it; the processor time then.
    fn rest(&self) -> Result<Duration> {
        let (begun, mut before) = (Instant::now(), self.processor_time()?);
        loop {
            std::thread::sleep(REST_INTERVAL);
            let now = self.processor_time()?;
            if now - before < REST_INTERVAL / 20 || begun.elapsed() > REST_TIMEOUT {
                return Ok(now);
            }
            before = now;
        }
    }
}
