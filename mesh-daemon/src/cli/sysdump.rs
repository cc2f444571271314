//! `meshctl sysdump`: what a report of a bug needs to know of a node, in one archive and without secrets.
//!
//! Each file of it is the answer to one question, to the daemon, the packet path or the machine. What cannot be answered
//! says why, in its place: a dump is made when something does not work.

use std::fs::OpenOptions;
use std::io::{Read as _, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use serde_json::Value;

use super::client::Client;
use super::columns::line;

/// What the daemon is asked for.
const API_REQUESTS: [(&str, &str); 14] = [
    ("version", "/version"),
    ("info", "/info"),
    ("doctor", "/doctor"),
    ("swarm", "/swarm"),
    ("nodes", "/nodes"),
    ("services", "/services"),
    ("tasks", "/tasks"),
    ("networks", "/networks"),
    ("secrets", "/secrets"),
    ("configs", "/configs"),
    ("containers", "/containers/json?all=1"),
    ("images", "/images/json"),
    ("volumes", "/volumes"),
    ("metrics", "/metrics"),
];
/// What this program is asked for, of the packet path.
const DATAPATH_COMMANDS: [(&str, &[&str]); 2] =
    [("datapath", &["datapath", "status", "-o", "json"]), ("maps", &["maps", "dump", "-o", "json"])];
/// What programs of the machine are asked for.
const HOST_COMMANDS: [(&str, &[&str]); 12] = [
    ("kernel", &["uname", "-a"]),
    ("distribution", &["cat", "/etc/os-release"]),
    ("load", &["cat", "/proc/loadavg", "/proc/meminfo"]),
    ("disks", &["df", "-h"]),
    ("links", &["ip", "-details", "-statistics", "link"]),
    ("addresses", &["ip", "address"]),
    ("rules", &["ip", "rule"]),
    ("routes", &["ip", "route", "show", "table", "all"]),
    ("routes-ipv6", &["ip", "-6", "route", "show", "table", "all"]),
    ("neighbours", &["ip", "neighbour"]),
    // It fails for a few that nobody may read.
    ("sysctls", &["sh", "-c", "sysctl -e net.core net.ipv4 net.ipv6.conf.all kernel.unprivileged_bpf_disabled; true"]),
    ("log", &["journalctl", "--unit", "meshd", "--lines", "20000", "--no-pager", "--output", "short-iso-precise"]),
];
/// A program has so many seconds. All flows of a busy node take some.
const COMMAND_TIMEOUT_SECONDS: &str = "60";
/// One answer has at most so many bytes; what is longer is cut.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// Members that users fill with whatever they like, secrets too.
const USER_FIELDS: [&str; 12] = [
    "Args",
    "Cmd",
    "Command",
    "ContainerLabels",
    "Data",
    "DriverOpts",
    "Entrypoint",
    "Env",
    "JoinTokens",
    "Labels",
    "Options",
    "Test",
];
/// Parts of the names of members that are secrets.
const SECRET: [&str; 4] = ["auth", "key", "password", "token"];
/// Labels and options that are ours and Docker's.
const PUBLIC_PREFIXES: [&str; 2] = ["com.docker.", "mesh."];
/// What stands for what is left out.
const REDACTED: &str = "…";

#[derive(clap::Args)]
pub(super) struct Args {
    /// Where to write it, as a gzipped tar archive; left out, it is named by host and time.
    file: Option<PathBuf>,
}

pub(super) fn run(client: impl Fn() -> Result<Client>, args: &Args) -> Result<()> {
    let (now, system) = (Timestamp::now(), nix::sys::utsname::uname().context("ask for this machine's name")?);
    let name = format!("mesh-sysdump-{}-{}", system.nodename().display(), now.strftime("%Y%m%d-%H%M%S"));
    let file = args.file.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    let mut open = OpenOptions::new();
    let open = open.write(true).create_new(true).mode(0o600).open(&file);
    let mut dump = Dump {
        archive: tar::Builder::new(GzEncoder::new(
            open.with_context(|| format!("write {}", file.display()))?,
            Compression::default(),
        )),
        folder: name,
        time: u64::try_from(now.as_second()).unwrap_or(0),
        missing: Vec::new(),
    };
    for (name, path) in API_REQUESTS {
        dump.add(name, client().and_then(|client| client.get_raw(path)).map(|answer| plain(&answer)))?;
    }
    let this = std::env::current_exe().context("find this program")?;
    for (name, words) in DATAPATH_COMMANDS {
        dump.add(name, answer(Command::new("timeout").arg(COMMAND_TIMEOUT_SECONDS).arg(&this).args(words)))?;
    }
    for (name, words) in HOST_COMMANDS {
        dump.add(name, answer(Command::new("timeout").arg(COMMAND_TIMEOUT_SECONDS).args(words)))?;
    }
    let missing = dump.end().with_context(|| format!("write {}", file.display()))?;
    if !missing.is_empty() {
        line(format!("Not answered, which the archive says too: {}", missing.join(", ")))?;
    }
    line(format!("{}: look into it before you pass it on; logs and names are in it as they are", file.display()))
}

/// An archive that is being written.
struct Dump<W: Write> {
    archive: tar::Builder<GzEncoder<W>>,
    folder: String,
    /// Seconds since 1970.
    time: u64,
    /// What was not answered.
    missing: Vec<&'static str>,
}

impl<W: Write> Dump<W> {
    fn add(&mut self, name: &'static str, answer: Result<Vec<u8>>) -> Result<()> {
        let answer = answer.unwrap_or_else(|error| {
            self.missing.push(name);
            format!("{error:#}\n").into_bytes()
        });
        let mut header = tar::Header::new_gnu();
        header.set_size(answer.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.time);
        let path = format!("{}/{name}.txt", self.folder);
        self.archive.append_data(&mut header, path, &*answer).context("write the archive")
    }

    fn end(self) -> Result<Vec<&'static str>> {
        self.archive.into_inner()?.finish()?.flush()?;
        Ok(self.missing)
    }
}

/// All that a program prints; an error if it fails.
fn answer(command: &mut Command) -> Result<Vec<u8>> {
    let (said, writer) = std::io::pipe().context("make a pipe")?;
    command.stdin(Stdio::null()).stdout(writer.try_clone().context("share the pipe")?).stderr(writer);
    let words: Vec<_> = command.get_args().skip(1).map(|word| word.to_string_lossy()).collect();
    let what = words.join(" ");
    let mut child = command.spawn().with_context(|| format!("start {what}"))?;
    // The pipe ends when nobody writes into it any more, so not before this program lets go of it.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut answer = Vec::new();
    said.take(MAX_RESPONSE_BYTES).read_to_end(&mut answer).with_context(|| format!("read what {what} says"))?;
    let end = child.wait().with_context(|| format!("wait for {what}"))?;
    // One that had more to say could not end well.
    let is_cut = answer.len() as u64 == MAX_RESPONSE_BYTES;
    anyhow::ensure!(end.success() || is_cut, "{what}: {end}: {}", String::from_utf8_lossy(&answer).trim_end());
    Ok(answer)
}

/// An answer of the daemon without what may be secret; what is no JSON stays as it is.
fn plain(answer: &[u8]) -> Vec<u8> {
    let Ok(mut value) = serde_json::from_slice::<Value>(answer) else { return answer.to_vec() };
    clear(&mut value);
    format!("{value:#}\n").into_bytes()
}

fn clear(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(clear),
        Value::Object(members) => {
            for (name, member) in members {
                let small = name.to_lowercase();
                if USER_FIELDS.contains(&name.as_str()) || SECRET.iter().any(|secret| small.contains(secret)) {
                    redact(member, name == "Env");
                } else {
                    clear(member);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Leaves out all text: of variables, what follows their names.
fn redact(value: &mut Value, is_variables: bool) {
    match value {
        Value::String(text) => {
            let name = text.split_once('=').filter(|_| is_variables).map(|(name, _)| format!("{name}="));
            *text = name.unwrap_or_default() + REDACTED;
        }
        Value::Array(items) => items.iter_mut().for_each(|item| redact(item, is_variables)),
        Value::Object(members) => {
            let ours = |name: &String| PUBLIC_PREFIXES.iter().any(|open| name.starts_with(open));
            members.iter_mut().filter(|(name, _)| !ours(name)).for_each(|(_, member)| redact(member, is_variables));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_users_may_have_put_a_secret_into_is_left_out() {
        let service = serde_json::json!({
            "ID": "one",
            "Spec": {
                "Name": "web",
                "Labels": {"traefik.users": "SECRET", "mesh.balancing": "maglev"},
                "TaskTemplate": {"ContainerSpec": {
                    "Image": "nginx:1",
                    "Env": ["PASSWORD=SECRET", "SECRET"],
                    "Args": ["--password", "SECRET"],
                    "Healthcheck": {"Test": ["CMD", "SECRET"], "Retries": 3},
                    "Mounts": [{"Source": "data", "VolumeOptions": {"DriverConfig": {"Options": {"o": "SECRET"}}}}],
                }},
            },
            "Endpoint": {"Ports": [{"PublishedPort": 80}]},
            "SigningCAKey": "SECRET",
            "RegistryAuth": {"a": ["SECRET"]},
        });
        let text = String::from_utf8(plain(service.to_string().as_bytes())).unwrap();
        assert!(!text.contains("SECRET"), "{text}");
        for stays in
            ["\"web\"", "maglev", "nginx:1", "PASSWORD=…", "\"data\"", "\"Retries\": 3", "\"PublishedPort\": 80"]
        {
            assert!(text.contains(stays), "{stays}: {text}");
        }
        assert_eq!(plain(b"mesh_nodes 3\n"), b"mesh_nodes 3\n");
    }

    #[test]
    fn a_program_is_answered_for_or_says_why_not() {
        assert_eq!(answer(Command::new("timeout").args(["9", "echo", "yes"])).unwrap(), b"yes\n");
        let error = answer(Command::new("timeout").args(["9", "cat", "/nosuch"])).unwrap_err();
        assert!(error.to_string().contains("No such file"), "{error}");
        assert!(answer(Command::new("timeout").args(["9", "no-such-program"])).is_err());
    }
}
