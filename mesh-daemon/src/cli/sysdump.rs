//! `meshctl sysdump`: collects a node's diagnostics for a bug report into one archive, with secrets redacted.
//!
//! Each file holds the output of one API request or command. If that fails, the file holds the error instead, because
//! dumps are taken on broken nodes.

use std::fs::OpenOptions;
use std::io::{Read as _, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use mesh_cli::client::Client;
use serde_json::Value;

use super::columns::line;

/// API endpoints to collect, by file name.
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
/// meshctl subcommands that dump the data path.
const DATAPATH_COMMANDS: [(&str, &[&str]); 2] =
    [("datapath", &["datapath", "status", "-o", "json"]), ("maps", &["maps", "dump", "-o", "json"])];
/// Host commands to collect.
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
    // sysctl fails on a few unreadable keys.
    ("sysctls", &["sh", "-c", "sysctl -e net.core net.ipv4 net.ipv6.conf.all kernel.unprivileged_bpf_disabled; true"]),
    ("log", &["journalctl", "--unit", "meshd", "--lines", "20000", "--no-pager", "--output", "short-iso-precise"]),
];
/// Timeout per command. Dumping all flows of a busy node takes several seconds.
const COMMAND_TIMEOUT_SECONDS: &str = "60";
/// Command output is truncated to this size. A full conntrack table takes half of it.
const MAX_OUTPUT_BYTES: usize = 192 << 20;

/// Free-form fields, in which users may store secrets.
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
/// Substrings that mark a field name as secret.
const SECRET: [&str; 4] = ["auth", "key", "password", "token"];
/// Prefixes of mesh's and Docker's own labels and options, which are not redacted.
const PUBLIC_PREFIXES: [&str; 2] = ["com.docker.", "mesh."];
/// Placeholder for redacted text.
const REDACTED: &str = "…";

#[derive(clap::Args)]
pub(super) struct Args {
    /// Path of the gzipped tar archive (default: mesh-sysdump-HOST-TIME.tar.gz).
    file: Option<PathBuf>,
}

pub(super) fn run(client: impl Fn() -> Result<Client>, args: &Args) -> Result<()> {
    let (now, system) = (Timestamp::now(), nix::sys::utsname::uname().context("get the hostname")?);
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
        dump.add(name, client().and_then(|client| client.get_raw(path)).map(|output| redacted(&output)))?;
    }
    let this = std::env::current_exe().context("locate the meshctl executable")?;
    for (name, words) in DATAPATH_COMMANDS {
        dump.add(name, output(Command::new("timeout").arg(COMMAND_TIMEOUT_SECONDS).arg(&this).args(words)))?;
    }
    for (name, words) in HOST_COMMANDS {
        dump.add(name, output(Command::new("timeout").arg(COMMAND_TIMEOUT_SECONDS).args(words)))?;
    }
    let missing = dump.end().with_context(|| format!("write {}", file.display()))?;
    if !missing.is_empty() {
        line(format!("Failed to collect (see the archive for the errors): {}", missing.join(", ")))?;
    }
    line(format!("{}: review it before sharing; logs, names and client addresses are not redacted", file.display()))
}

/// An archive that is being written.
struct Dump<W: Write> {
    archive: tar::Builder<GzEncoder<W>>,
    folder: String,
    /// Seconds since 1970.
    time: u64,
    /// Items that could not be collected.
    missing: Vec<&'static str>,
}

impl<W: Write> Dump<W> {
    fn add(&mut self, name: &'static str, output: Result<Vec<u8>>) -> Result<()> {
        let mut output = output.unwrap_or_else(|error| {
            self.missing.push(name);
            format!("{error:#}\n").into_bytes()
        });
        if output.len() == MAX_OUTPUT_BYTES {
            self.missing.push(name);
            output.extend(format!("\noutput truncated at {} MiB\n", MAX_OUTPUT_BYTES >> 20).bytes());
        }
        let mut header = tar::Header::new_gnu();
        header.set_size(output.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.time);
        let path = format!("{}/{name}.txt", self.folder);
        self.archive.append_data(&mut header, path, &*output).context("write the archive")
    }

    fn end(self) -> Result<Vec<&'static str>> {
        self.archive.into_inner()?.finish()?.flush()?;
        Ok(self.missing)
    }
}

/// Runs a command and returns its combined stdout and stderr.
fn output(command: &mut Command) -> Result<Vec<u8>> {
    let (reader, writer) = std::io::pipe().context("create a pipe")?;
    command.stdin(Stdio::null()).stdout(writer.try_clone().context("duplicate the pipe")?).stderr(writer);
    let words: Vec<_> = command.get_args().skip(1).map(|word| word.to_string_lossy()).collect();
    let what = words.join(" ");
    let mut child = command.spawn().with_context(|| format!("start {what}"))?;
    // Close this process's write ends, or the pipe never reaches EOF.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut output = Vec::new();
    reader
        .take(MAX_OUTPUT_BYTES as u64)
        .read_to_end(&mut output)
        .with_context(|| format!("read the output of {what}"))?;
    let end = child.wait().with_context(|| format!("wait for {what}"))?;
    // A command whose output is truncated fails on the closed pipe.
    let is_cut = output.len() == MAX_OUTPUT_BYTES;
    anyhow::ensure!(end.success() || is_cut, "{what}: {end}: {}", String::from_utf8_lossy(&output).trim_end());
    Ok(output)
}

/// Redacts a JSON response. Other content is returned unchanged.
fn redacted(output: &[u8]) -> Vec<u8> {
    let Ok(mut value) = serde_json::from_slice::<Value>(output) else { return output.to_vec() };
    redact_fields(&mut value);
    format!("{value:#}\n").into_bytes()
}

fn redact_fields(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact_fields),
        Value::Object(members) => {
            for (name, member) in members {
                let small = name.to_lowercase();
                if USER_FIELDS.contains(&name.as_str()) || SECRET.iter().any(|secret| small.contains(secret)) {
                    redact(member, name == "Env");
                } else {
                    redact_fields(member);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Redacts all strings, but keeps the names of environment variables.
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
        let text = String::from_utf8(redacted(service.to_string().as_bytes())).unwrap();
        assert!(!text.contains("SECRET"), "{text}");
        for stays in
            ["\"web\"", "maglev", "nginx:1", "PASSWORD=…", "\"data\"", "\"Retries\": 3", "\"PublishedPort\": 80"]
        {
            assert!(text.contains(stays), "{stays}: {text}");
        }
        assert_eq!(redacted(b"mesh_nodes 3\n"), b"mesh_nodes 3\n");
    }

    #[test]
    fn a_program_is_answered_for_or_says_why_not() {
        assert_eq!(output(Command::new("timeout").args(["9", "echo", "yes"])).unwrap(), b"yes\n");
        let error = output(Command::new("timeout").args(["9", "cat", "/nosuch"])).unwrap_err();
        assert!(error.to_string().contains("No such file"), "{error}");
        assert!(output(Command::new("timeout").args(["9", "no-such-program"])).is_err());
    }
}
