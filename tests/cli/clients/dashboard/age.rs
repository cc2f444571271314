//! The page says in view when its picture is not current, and names the program that is silent.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use super::mock_daemon::{Conduct, MockDaemon, service, task};
use super::page::{DESKTOP, PHONE, Page};

const PASS: &str = "all checks pass";
const OLD: &str = "What you see is no longer current.";
/// The page notices within 10 s. The rest is for a busy machine, and ends before the 20 s of a request.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(18);

#[track_caller]
fn until_current(page: &Page) {
    page.until(&format!(
        "document.querySelector('#verdict').textContent === '{PASS}' && document.querySelector('#error').hidden"
    ));
}

#[track_caller]
fn until_noticed(page: &Page, sentence: &str) {
    let begun = Instant::now();
    page.until_text("#error", OLD);
    assert!(begun.elapsed() < NOTICE_TIMEOUT, "{:?}", begun.elapsed());
    page.until_texts("#error", &[&format!("{sentence} {OLD}")]);
    assert_eq!(page.texts("#verdict"), ["not current"]);
    assert_eq!(page.eval("getComputedStyle(document.querySelector('main')).filter"), "grayscale(1)");
}

#[test]
fn a_hung_daemon_is_named_in_view_at_any_scroll_position_and_width() {
    let daemon = MockDaemon::new((0..150).map(|at| service(&format!("web{at}"))));
    daemon.set([("/tasks", json!([task("t1", "web0", "running", 0)]))]);
    let page = Page::open(&daemon);
    until_current(&page);
    daemon.behave(Conduct::Hangs);
    until_noticed(&page, &format!("meshd at unix://{} does not answer.", daemon.socket().display()));
    assert_eq!(page.eval("parseInt(document.querySelector('#age').textContent) >= 5"), true);
    for width in [DESKTOP, PHONE] {
        page.resize(width);
        page.until("(scrollTo(0, document.body.scrollHeight), scrollY > 300)");
        ["#error", "#age"].into_iter().for_each(|part| page.until_in_view(part));
        page.click("#nodes .task");
        ["#error", "#age", "#close"].into_iter().for_each(|part| page.until_in_view(part));
        page.click("#close");
    }
    daemon.behave(Conduct::Answers);
    until_current(&page);
}

#[test]
fn a_broken_connection_is_told_without_the_words_of_a_library() {
    let daemon = MockDaemon::new([service("web")]);
    daemon.behave(Conduct::DisconnectsAt("/doctor"));
    let (page, sentence) =
        (Page::open(&daemon), format!("meshd at unix://{} cannot be reached.", daemon.socket().display()));
    page.until_texts("#trouble li > :last-child", &[&format!("The nodes and tunnels are not checked. {sentence}")]);
    daemon.behave(Conduct::Disconnects);
    until_noticed(&page, &sentence);
    daemon.behave(Conduct::Answers);
    page.until_texts("#error", &[]);
    assert_eq!(page.texts("#trouble li"), [""; 0]);
}

#[test]
fn a_suspended_dashboard_is_named() {
    let daemon = MockDaemon::new([service("web")]);
    let page = Page::open(&daemon);
    let dashboard = Pid::from_raw(page.dashboard.0.id().cast_signed());
    kill(dashboard, Signal::SIGSTOP).unwrap();
    until_noticed(&page, "meshctl dashboard does not answer.");
    kill(dashboard, Signal::SIGCONT).unwrap();
    until_current(&page);
}

#[test]
fn a_stalled_ssh_session_is_named_and_replaced() {
    let daemon = MockDaemon::new([service("web")]);
    let (folder, meshctl) = (daemon.folder.path(), harness::program("meshctl").unwrap());
    // This ssh runs the node's command here, in the process whose ID it notes.
    let script =
        format!("#!/bin/sh\necho $$ >>{}/sessions\nfor last; do :; done\neval exec \"$last\"\n", folder.display());
    fs::write(folder.join("ssh"), script).unwrap();
    fs::set_permissions(folder.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
    let host = format!("ssh://node1.invalid{}", daemon.socket().display());
    let path = std::env::join_paths([folder, meshctl.parent().unwrap()]).unwrap();
    let page = Page::of(Command::new(&meshctl).env("PATH", path).args(["--host", &host]));
    let sessions = || fs::read_to_string(folder.join("sessions")).unwrap();
    let stalled = Pid::from_raw(sessions().trim().parse().unwrap());

    kill(stalled, Signal::SIGSTOP).unwrap();
    until_noticed(&page, &format!("meshd at {host} does not answer, or the connection to it has stalled."));
    until_current(&page);
    assert_eq!(sessions().lines().count(), 2);
}

#[test]
fn a_tab_that_returns_from_the_background_is_not_current_until_it_has_a_new_picture() {
    let daemon = MockDaemon::new([service("web")]);
    let page = Page::open(&daemon);
    until_current(&page);
    page.send("window/minimize", &json!({}));
    page.until("document.hidden");
    // An hour has passed when the tab returns. The first listener runs before that of the page, and the second one after it.
    page.eval(
        "[addEventListener('visibilitychange', () => { const now = Date.now; Date.now = () => now() + 3600e3; }, true),
        addEventListener('visibilitychange', () => { window.first = ['verdict', 'age'].map(id => document.getElementById(id).textContent); })]",
    );
    daemon.set([("/services", json!([service("web"), service("db")]))]);
    page.send("window/rect", &json!({"width": DESKTOP, "height": 740}));
    page.until("!document.hidden");
    assert_eq!(page.eval("window.first"), json!(["not current", "1 h old"]));
    page.until_text("#summary", "2 services");
    until_current(&page);

    // After a shorter absence, the findings from before it come with a new picture until `doctor` answers.
    let aged = r#"(await real(...request).then(it => it.text())).replace(/"findingsAge":\d+/, '"findingsAge":40000')"#;
    page.eval(&format!("void (real => {{ window.fetch = async (...request) => new Response({aged}); }})(fetch)"));
    page.until_texts("#verdict", &["checking…"]);
}

#[test]
fn a_node_that_delays_its_flows_does_not_make_the_picture_old() {
    let daemon = MockDaemon::new([service("web")]);
    daemon.behave(Conduct::HangsAt("/mesh/flows"));
    let page = Page::open(&daemon);
    daemon.set([("/services", json!([service("web"), service("db")]))]);
    page.until_text("#summary", "2 services");
    assert_eq!(page.texts("#error"), [""; 0]);
}
