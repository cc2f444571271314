//! A headless Chromium, driven by WebDriver.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A program and all that it starts, until it is dropped.
pub(super) struct Server(pub(super) Child);

impl Server {
    /// Starts it, and returns what follows `marker` in its output.
    pub(super) fn start(command: &mut Command, marker: &str) -> (Self, String) {
        let started = command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let mut server = Self(started.unwrap_or_else(|error| panic!("{command:?}: {error}; run cargo xtask setup")));
        let mut lines = BufReader::new(server.0.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
        let rest = lines.find_map(|line| Some(line.split_once(marker)?.1.to_owned())).unwrap();
        (server, rest)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ended = (killpg(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGKILL), self.0.wait());
    }
}

pub(super) struct Browser {
    session: String,
    _driver: Server,
    _home: tempfile::TempDir,
}

impl Browser {
    pub(super) fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut command = Command::new("chromedriver");
        command.arg("--port=0").env("HOME", home.path()).env("TMPDIR", home.path());
        let (driver, port) = Server::start(&mut command, "started successfully on port ");
        let url = format!("http://127.0.0.1:{}/session", port.trim_end_matches('.'));
        let only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
        let options = json!({"args": ["--headless", "--no-sandbox", "--disable-dev-shm-usage", "--no-proxy-server", only_loopback]});
        let wanted = json!({"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "WARNING"}});
        let session = post(&url, &json!({"capabilities": {"alwaysMatch": wanted}}));
        Self { session: format!("{url}/{}", session["sessionId"].as_str().unwrap()), _driver: driver, _home: home }
    }

    pub(super) fn send(&self, command: &str, body: &Value) -> Value {
        post(&format!("{}/{command}", self.session), body)
    }

    /// The value of an expression in the page.
    pub(super) fn eval(&self, expression: &str) -> Value {
        self.send("execute/sync", &json!({"script": format!("return {expression}"), "args": []}))
    }

    /// Waits until the first element that a selector finds shows a text.
    #[track_caller]
    pub(super) fn until_text(&self, selector: &str, text: &str) {
        self.until(&format!("document.querySelector({})?.textContent.includes({})", json!(selector), json!(text)));
    }

    /// Waits until an expression in the page is true.
    #[track_caller]
    pub(super) fn until(&self, expression: &str) {
        let begun = Instant::now();
        while self.eval(expression) != true {
            assert!(begun.elapsed() < TIMEOUT, "not {expression}: {}", self.eval("document.body.innerText"));
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Presses and releases each key.
    pub(super) fn press(&self, keys: &str) {
        let strokes = keys.chars().flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key})));
        self.send("actions", &json!({"actions": [{"type": "key", "id": "keys", "actions": Vec::from_iter(strokes)}]}));
    }
}

fn post(url: &str, body: &Value) -> Value {
    let arguments = ["--silent", "--noproxy", "*", "--max-time", "90", "--json", &body.to_string(), url];
    let output = Command::new("curl").args(arguments).output().unwrap();
    let mut answer: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(answer["value"]["error"].is_null(), "{url}: {answer}");
    answer["value"].take()
}
