//! Runs this meshctl on one of Docker's nodes, as a one-off service of its swarm. That takes the place of SSH.

use std::collections::BTreeSet;
use std::io::Seek as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use super::docker::Engine;
use crate::client::filters;
use crate::types::{Created, IMPORT_HELPER_LABEL, Progress, Service, Task};

const START_TIMEOUT: Duration = Duration::from_mins(3);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Where a container has meshctl and its libraries.
const FOLDER: &str = "/.mesh";

/// The files of this program. The packages have a static one.
struct Program {
    path: String,
    libraries: BTreeSet<String>,
}

impl Program {
    fn find() -> Result<Self> {
        let path = std::env::current_exe().context("find meshctl")?.display().to_string();
        let maps = std::fs::read_to_string("/proc/self/maps").context("find the libraries of meshctl")?;
        let mapped = maps.lines().filter_map(|it| it.split_whitespace().nth(5));
        Ok(Self { path, libraries: mapped.filter(|it| it.contains(".so")).map(str::to_owned).collect() })
    }

    fn files(&self) -> impl Iterator<Item = &String> {
        self.libraries.iter().chain([&self.path])
    }

    /// How a container runs it.
    fn command(&self) -> Value {
        let loader = self.libraries.iter().find(|it| it.contains("/ld-"));
        let loader = loader.map(|it| [inside(it), "--library-path".into(), FOLDER.into()]);
        loader.into_iter().flatten().chain([inside(&self.path)]).collect()
    }
}

fn inside(path: &str) -> String {
    format!("{FOLDER}/{}", path.rsplit('/').next().unwrap_or_default())
}

/// The mounts that give a container meshctl. Its host must have that under the same path, and Docker's snap does not see it there.
pub(super) fn binds() -> Result<Vec<Value>> {
    let bind = |path: &String| json!({"Type": "bind", "Source": path, "Target": inside(path), "ReadOnly": true});
    Ok(Program::find()?.files().map(bind).collect())
}

/// Gives an engine an image with meshctl, and returns its ID.
pub(super) fn create_image(engine: &Engine<'_>) -> Result<String> {
    let mut archive = tar::Builder::new(tempfile::tempfile().context("create a temporary file")?);
    archive.sparse(false);
    for path in Program::find()?.files() {
        archive.append_path_with_name(path, inside(path).trim_start_matches('/'))?;
    }
    let mut file = archive.into_inner()?;
    file.rewind()?;
    let created = engine.client.upload(&engine.path("/images/create?fromSrc=-"), file)?;
    Ok(serde_json::from_slice::<Progress>(&created)?.status)
}

/// Creates a service. `container` has meshctl's `Args`, and meshctl itself by [`binds`] or [`create_image`].
pub(super) fn start(docker: &Engine<'_>, node: &str, mut container: Value) -> Result<String> {
    container["Command"] = Program::find()?.command();
    for (key, value) in
        [("User", json!("0")), ("Healthcheck", json!({"Test": ["NONE"]})), ("StopGracePeriod", json!(0))]
    {
        container[key] = value;
    }
    container["Privileges"] = json!({"SELinuxContext": {"Disable": true}});
    let spec = json!({
        "Name": format!("mesh-import-{:08x}", rand::random::<u32>()),
        "Labels": {IMPORT_HELPER_LABEL: ""},
        "TaskTemplate": {
            "ContainerSpec": container,
            "RestartPolicy": {"Condition": "none"},
            "Placement": {"Constraints": [format!("node.id=={node}")]},
            "LogDriver": {"Name": "json-file"},
        },
    });
    Ok(docker.client.post::<Created>("/services/create", &spec).context("create a service in Docker's swarm")?.id)
}

/// Waits until the task of a service has reached a state.
pub(super) fn until(docker: &Engine<'_>, service: &str, state: &str) -> Result<Task> {
    let begun = Instant::now();
    loop {
        let task =
            docker.get::<Vec<Task>>(&format!("/tasks{}", filters(&[("service", service)])))?.pop().unwrap_or_default();
        if task.status.state == state {
            return Ok(task);
        }
        if ["failed", "rejected", "complete", "shutdown"].contains(&&*task.status.state) {
            let mut log = Vec::new();
            let read = docker.client.get_raw(&format!("/tasks/{}/logs?stderr=1", task.id));
            // Each frame has a header of eight bytes.
            read.iter()
                .flat_map(|it| it.split(|byte| *byte == b'\n'))
                .filter_map(|it| it.get(8..))
                .for_each(|it| log.extend(it));
            bail!("{} {}", task.status.err, String::from_utf8_lossy(&log));
        }
        ensure!(
            begun.elapsed() < START_TIMEOUT,
            "Docker's task is {} after {START_TIMEOUT:?} {}",
            task.status.state,
            task.status.err
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Also those that an interrupted import has left.
pub(super) fn remove_all(docker: &Engine<'_>) -> Result<()> {
    let all = docker.get::<Vec<Service>>(&format!("/services{}", filters(&[("label", IMPORT_HELPER_LABEL)])))?;
    all.iter().try_for_each(|it| docker.client.delete(&format!("/services/{}", it.id)))
}
