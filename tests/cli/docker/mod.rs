//! The unmodified docker CLI against our router: what it prints and how it exits is compared with what it printed
//! against the real Swarm, command by command.
//!
//! `tests/cli/recordings/cases.json` has the commands as recorded: docker 28.2.2, dockerd 20.10.24. Here a [`Served`]
//! swarm in memory stands for the cluster. Each difference is in [`known_differences`], with its reason; another one
//! fails, and so does a reason without a difference. The page docs/reference/docker-api.md is made of the outcome.

mod compose;
mod compose_generator;
mod fields;
mod invalid_requests;
#[cfg(test)]
mod json_output;
mod known_differences;
mod meshctl_parity;
mod page;
mod session;
mod stacks;
mod versions;

use std::path::Path;
use std::process::{Command, Stdio};

use std::io::Write as _;

use harness::cli_output::{Case, Outcome, difference, recorded};
use harness::swarm::Served;

/// The API version of the recordings.
const RECORDED_API: &str = "1.41";

/// A command-line client.
#[derive(Clone, Copy)]
struct Client<'a> {
    program: &'a Path,
    /// Empty: the version that it negotiates.
    api_version: &'a str,
}

/// Runs docker in a folder against a served swarm.
fn docker(served: &Served, folder: &Path, argv: &[String], stdin: Option<&str>) -> Outcome {
    run("docker".as_ref(), served, folder, argv, stdin)
}

/// Runs a client.
fn run(program: &Path, served: &Served, folder: &Path, argv: &[String], stdin: Option<&str>) -> Outcome {
    Client { program, api_version: RECORDED_API }.run(served, folder, argv, stdin)
}

impl Client<'_> {
    fn run(self, served: &Served, folder: &Path, argv: &[String], stdin: Option<&str>) -> Outcome {
        // Some wait for what never comes if an answer is wrong.
        let mut child = Command::new("timeout")
            .arg("40")
            .arg(self.program)
            .args(argv)
            .current_dir(folder)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", folder)
            .env("DOCKER_HOST", format!("unix://{}", served.socket.display()))
            .env("DOCKER_API_VERSION", self.api_version)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = child.stdin.take().unwrap();
        // It may have ended without reading.
        let _ = input.write_all(stdin.unwrap_or_default().as_bytes());
        drop(input);
        let output = child.wait_with_output().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Outcome { code: output.status.code().map_or(-1, i64::from), out: text(output.stdout), err: text(output.stderr) }
    }
}

/// An outcome as it is compared; the swarm in memory has no real key and root.
fn comparable(name: &str, outcome: &Outcome) -> Outcome {
    let out = outcome.out.replace(harness::swarm::KEY, "<KEY>").replace(harness::swarm::ROOT, "<PEM>");
    harness::cli_output::comparable(name, &Outcome { out, ..outcome.clone() })
}

/// A machine without a docker CLI cannot run these tests, and they fail there.
#[track_caller]
pub(crate) fn require_docker() {
    assert!(Command::new("docker").arg("--version").output().is_ok(), "there is no docker CLI on this machine");
}

#[test]
fn the_docker_cli_sees_what_it_saw_before_the_real_swarm() {
    require_docker();
    let cases = recorded().unwrap();
    let mut compared = session::run(Client { program: "docker".as_ref(), api_version: RECORDED_API }, &cases);
    let mut wrong = Vec::new();
    for (name, (recorded, ours)) in &mut compared {
        if known_differences::WARNED.contains(&name.as_str()) {
            let (warning, rest) = ours.err.split_once('\n').unwrap_or_default();
            assert!(warning.starts_with("WARNING: ") && warning.contains("start-first"), "{name}: {}", ours.err);
            // The simulated nodes answer no search for a volume.
            let is_of_swarm = |line: &&str| !line.starts_with("WARNING: node node2 has not answered");
            ours.err = rest.split_inclusive('\n').filter(is_of_swarm).collect();
        }
        let reason = known_differences::reason(name);
        match (comparable(name, recorded) == comparable(name, ours), reason) {
            (true, None) | (false, Some(_)) => {}
            (true, Some(reason)) => wrong.push(format!("{name}: is the same, yet explained: {reason}")),
            (false, None) => {
                let (theirs, ours) = (comparable(name, recorded), comparable(name, ours));
                wrong.push(format!(
                    "{name}: recorded {}, is {}\n--- out\n{}--- err\n{}",
                    theirs.code,
                    ours.code,
                    difference(&theirs.out, &ours.out),
                    difference(&theirs.err, &ours.err)
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{} of {} differ:\n{}", wrong.len(), compared.len(), wrong.join("\n"));
    crate::check_reference("docker-api", &page::page(&compared.keys().cloned().collect::<Vec<_>>()));
}
