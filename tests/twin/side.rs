//! A swarm of one node, mesh's or Docker's, and what a case shows on it.

use std::collections::BTreeMap;
use std::fs;
use std::io::BufRead;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::api;
use harness::image::{Image, ImagePlan};
use serde_json::{Value, json};

use crate::case::Case;

pub(crate) const IMAGE: &str = "probe:1";
/// The newest version that Debian's dockerd speaks.
const VERSION: &str = "/v1.41";
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// `plain text` in Base64, and the secrets and configs that hold it. Docker gives all files of one the same owner and mode.
const PLAIN: (&str, [&str; 7]) =
    ("cGxhaW4gdGV4dA==", ["plain0", "plain1", "plain2", "plain3", "plain4", "plain5", "odd"]);
/// `{{.Service.Name}} {{env "A"}} {{with .Task}}{{printf "%3s" .Slot}}{{end}}` in Base64.
const TEMPLATE: &str =
    "e3suU2VydmljZS5OYW1lfX0ge3tlbnYgIkEifX0ge3t3aXRoIC5UYXNrfX17e3ByaW50ZiAiJTNzIiAuU2xvdH19e3tlbmR9fQ==";

/// What was seen, by key. Ids and addresses are replaced by what they stand for.
pub(crate) type Facts = BTreeMap<String, String>;

pub(crate) struct Side {
    socket: PathBuf,
    folder: PathBuf,
    /// The ids of the secrets and configs, by kind and name.
    payloads: BTreeMap<(&'static str, &'static str), Value>,
    node: Value,
}

pub(crate) fn image() -> Result<Image> {
    let file = |name: &str, text: &str, mode| (name.to_owned(), text.as_bytes().to_vec(), mode);
    let users = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\nhomeless:x:1001:50:::\n";
    let files = vec![
        ("bin/sh".to_owned(), fs::read("/bin/busybox").context("busybox-static is installed")?, 0o755),
        file("probe", include_str!("probe.sh"), 0o644),
        file("etc/passwd", users, 0o644),
        file("etc/group", "root:x:0:\nwheel:x:10:root\naudio:x:29:app\nstaff:x:50:\napp:x:1000:\n", 0o644),
        file("tmp/file", "of the image", 0o644),
        file("filled/file", "of the image", 0o644),
        file("filled/deep/script", "of the image", 0o750),
    ];
    let words = |words: [&str; 2]| words.map(str::to_owned).into();
    let (entrypoint, env) = (words(["/bin/sh", "/probe"]), words(["PATH=/bin", "IMAGE=1"]));
    Image::pack(&ImagePlan { reference: IMAGE.to_owned(), files, entrypoint, env, ..ImagePlan::default() })
}

impl Side {
    /// Makes the swarm, and the objects that all cases share.
    pub(crate) fn new(socket: PathBuf, address: &str, folder: PathBuf) -> Result<Self> {
        let mut side = Self { socket, folder, payloads: BTreeMap::new(), node: Value::Null };
        side.post("/swarm/init", &json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": address}))?;
        let is_described = |node: &Value| node["Description"]["Hostname"].as_str().is_some_and(|name| !name.is_empty());
        side.node = poll("the node", || Ok(Some(side.get("/nodes")?[0].clone()).filter(is_described)))?;
        let subnet = json!({"Config": [{"Subnet": "10.99.0.0/16"}]});
        side.post("/networks/create", &json!({"Name": "net", "Driver": "overlay", "IPAM": subnet}))?;
        for (kind, path) in [("Secret", "/secrets/create"), ("Config", "/configs/create")] {
            for (name, data) in PLAIN.1.map(|name| (name, PLAIN.0)).into_iter().chain([("template", TEMPLATE)]) {
                let templating = (name == "template").then(|| json!({"Name": "golang"}));
                let mut made = side.post(path, &json!({"Name": name, "Data": data, "Templating": templating}))?;
                side.payloads.insert((kind, name), made["ID"].take());
            }
        }
        Ok(side)
    }

    /// Runs a case to the removal of its service.
    pub(crate) fn play(&self, case: &Case) -> Result<Facts> {
        let (folder, name) = (self.folder.join(case.seed.to_string()), format!("s-{}", case.seed));
        let label = format!("com.docker.swarm.service.name={name}");
        let events = format!("{VERSION}/events?{}", api::filters(&[("type", "container"), ("label", &label)]));
        let (_, events) = api::open(&self.socket, "GET", &events, &Value::Null)?;
        let mut facts = Facts::new();
        let spec = self.prepare(case, &folder)?;
        let (status, answer) = self.request("POST", "/services/create", &spec)?;
        if status != 201 {
            return Ok(outcome("refused", &answer));
        }
        let (service, out) = (self.get(&format!("/services/{name}"))?, folder.join("out"));
        let task = self.until(&name, |state| state == "running" && out.join("done").exists())?;
        if !out.join("done").exists() {
            self.request("DELETE", &format!("/services/{name}"), &Value::Null)?;
            return Ok(outcome("never runs", &task["Status"]["Err"].to_string()));
        }
        let container = task["Status"]["ContainerStatus"]["ContainerID"].as_str().unwrap_or_default();
        self.while_running(case, &spec, container, &mut facts)?;
        if case.ends_by_itself() {
            fs::write(out.join("end"), "")?;
            let status = self.until(&name, |_| false)?["Status"].take();
            facts.insert("end".to_owned(), format!("{} {}", status["State"], status["ContainerStatus"]["ExitCode"]));
        }
        self.request("DELETE", &format!("/services/{name}"), &Value::Null)?;
        facts.insert("events".to_owned(), actions(events)?);
        facts.insert("outcome".to_owned(), "runs".to_owned());
        for file in ["seen", "exec", "signals"] {
            add_lines(&mut facts, &fs::read_to_string(out.join(file)).unwrap_or_default());
        }
        let names = [(&service["ID"], "SERVICE"), (&task["ID"], "TASK"), (&self.node["ID"], "NODE")];
        let names = names.into_iter().chain([(&self.node["Description"]["Hostname"], "HOST")]);
        let mut names: Vec<_> = names.filter_map(|(id, name)| Some((id.as_str()?, name))).collect();
        names.extend(container.get(..12).map(|short| (short, "CONTAINER")));
        for value in facts.values_mut() {
            *value = names.iter().fold(without_addresses(value), |text, (id, name)| text.replace(id, name));
        }
        Ok(facts)
    }

    /// Makes the directories of a case, and returns its spec for this side.
    fn prepare(&self, case: &Case, folder: &Path) -> Result<Value> {
        for name in ["out", "empty", "tree"] {
            fs::create_dir_all(folder.join(name))?;
        }
        fs::set_permissions(folder.join("out"), fs::Permissions::from_mode(0o777))?;
        fs::write(folder.join("tree/file"), "192.0.2.1 of-the-host\n")?;
        symlink("tree", folder.join("link"))?;
        let text = case.spec.to_string().replace("SEED", &case.seed.to_string());
        let mut spec: Value = serde_json::from_str(&text.replace("FOLDER", &folder.display().to_string()))?;
        for ((kind, name), id) in &self.payloads {
            let references = spec["TaskTemplate"]["ContainerSpec"][format!("{kind}s")].as_array_mut();
            for reference in references.into_iter().flatten().filter(|it| it[format!("{kind}Name")] == *name) {
                reference[format!("{kind}ID")] = id.clone();
            }
        }
        Ok(spec)
    }

    /// Runs an exec, and reads the log.
    fn while_running(&self, case: &Case, spec: &Value, container: &str, facts: &mut Facts) -> Result<()> {
        let mut exec = case.exec.clone();
        let (service, network) = (spec["Name"].as_str().unwrap_or_default(), &spec["TaskTemplate"]["Networks"][0]);
        let names = [service.to_owned(), format!("tasks.{service}"), format!("net-{service}")];
        let names = &names[..usize::from(network.is_object()) * 2 + usize::from(network["Aliases"].is_array())];
        let command = ["/bin/sh", "/probe", "exec"].into_iter().chain(names.iter().map(String::as_str));
        (exec["Cmd"], exec["AttachStdout"]) = (command.collect(), json!(true));
        let made = self.post(&format!("/containers/{container}/exec"), &exec)?;
        let path = format!("/exec/{}", made["Id"].as_str().unwrap_or_default());
        self.request("POST", &format!("{path}/start"), &json!({"Tty": exec["Tty"] == true}))?;
        let code = poll("the end of the exec", || Ok(self.get(&format!("{path}/json"))?["ExitCode"].as_i64()))?;
        facts.insert("exec code".to_owned(), code.to_string());
        let has_log = spec["TaskTemplate"]["LogDriver"]["Name"] != "none";
        let log = poll("both lines in the log", || {
            let (status, log) =
                self.request("GET", &format!("/containers/{container}/logs?stdout=1&stderr=1"), &Value::Null)?;
            let mut lines: Vec<_> = log.split_inclusive('\n').map(|line| line.escape_debug().to_string()).collect();
            // The two streams have no order.
            lines.sort();
            Ok(if has_log { (lines.len() >= 2).then(|| lines.concat()) } else { Some(status.to_string()) })
        })?;
        facts.insert("log".to_owned(), log);
        Ok(())
    }

    /// Waits until the service's task has ended, or its state is as wanted.
    fn until(&self, service: &str, is_wanted: impl Fn(&str) -> bool) -> Result<Value> {
        poll("the state of the task", || {
            let task = self.get(&format!("/tasks?{}", api::filters(&[("service", service)])))?[0].clone();
            let state = task["Status"]["State"].as_str().unwrap_or_default();
            let is_stuck =
                state == "pending" && task["Status"]["Err"].as_str().is_some_and(|why| why.contains("plugin"));
            (is_stuck || ["complete", "failed", "rejected"].contains(&state) || is_wanted(state))
                .then_some(task)
                .map(Ok)
                .transpose()
        })
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> Result<(u16, String)> {
        let (status, body) = api::request(&self.socket, method, &format!("{VERSION}{path}"), body)?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }

    fn get(&self, path: &str) -> Result<Value> {
        api::get(&self.socket, &format!("{VERSION}{path}"))
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        let (status, answer) = self.request("POST", path, body)?;
        ensure!(status < 300, "POST {path}: {answer}");
        Ok(serde_json::from_str(&answer)?)
    }
}

fn poll<T>(what: &str, mut found: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(found) = found()? {
            return Ok(found);
        }
        ensure!(begun.elapsed() < STEP_TIMEOUT, "waited in vain for {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn outcome(outcome: &str, why: &str) -> Facts {
    Facts::from([("outcome".to_owned(), outcome.to_owned()), ("why".to_owned(), why.trim().to_owned())])
}

/// The events of a container up to its removal. Those of execs are left out: how many health checks run is a matter of time.
fn actions(events: impl BufRead) -> Result<String> {
    let mut actions = Vec::new();
    for line in events.lines() {
        let event: Value = serde_json::from_str(&line.with_context(|| format!("the events after {actions:?}"))?)?;
        let (action, attributes) = (event["Action"].as_str().unwrap_or_default(), &event["Actor"]["Attributes"]);
        let detail = attributes["signal"].as_str().or(attributes["exitCode"].as_str());
        if !action.starts_with("exec_") {
            actions.push(detail.map_or(action.to_owned(), |detail| format!("{action}={detail}")));
        }
        if action == "destroy" {
            break;
        }
    }
    Ok(actions.join(" "))
}

/// Adds the lines of the probe. The values of one key are joined.
fn add_lines(facts: &mut Facts, text: &str) {
    for line in text.lines() {
        let (key, value) = line.split_once('\t').unwrap_or(("probe", line));
        let value = value.split_whitespace().collect::<Vec<_>>().join(" ");
        facts.entry(key.trim().to_owned()).and_modify(|all| *all = format!("{all} | {value}")).or_insert(value);
    }
}

/// Replaces the private addresses, which each swarm chooses itself.
fn without_addresses(text: &str) -> String {
    let is_private = |word: &str| word.parse::<std::net::Ipv4Addr>().is_ok_and(|address| address.is_private());
    text.split(' ').map(|word| if is_private(word) { "ADDRESS" } else { word }).collect::<Vec<_>>().join(" ")
}
