//! What the parts of the page show of a mock daemon's swarm.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::TAB;
use super::mock_daemon::{Conduct, MockDaemon, flow, service, task};
use super::page::{PHONE, Page};

const SHIFT: &str = "\u{e008}";
/// A busy task's counter grows in such steps, for a minute at most.
const STEP: Duration = Duration::from_millis(100);
const MAX_STEPS: u64 = 600;
const RECORDS: &str = "/mesh/volumes?recorded=1";
const SIZES: &str = "/mesh/volumes";

/// The answer about the volumes of both nodes, as `Recorded` or as `Volumes`.
fn volumes(key: &str, first: &[Value], second: &[Value]) -> Value {
    json!([{"NodeID": "n1", "Node": "node1", key: first}, {"NodeID": "n2", "Node": "node2", key: second}])
}

fn recorded(name: &str, state: &str) -> Value {
    json!({"Name": name, "State": state, "Services": ["db"]})
}

fn measured(name: &str, mib: u64) -> Value {
    json!({"Name": name, "UsageData": {"Size": mib << 20}})
}

fn in_condition(name: &str, condition: Value) -> Value {
    let mut service = service(name);
    service["ServiceStatus"]["Condition"] = condition;
    service
}

fn finding(node: &str, check: &str, level: &str, found: &str) -> Value {
    json!({"node": node, "check": check, "level": level, "found": found, "fix": "look at it"})
}

#[test]
fn a_move_shows_its_target_and_progress_and_no_size_from_before_it() {
    let daemon = MockDaemon::new([service("db")]);
    let the_move = |state: &str| json!([{"ID": "m", "Volumes": ["data"], "From": "node1", "To": "node2", "State": state, "DoneBytes": 10 << 20, "TotalBytes": 40 << 20}]);
    daemon.set([
        (RECORDS, volumes("Recorded", &[recorded("data", "moving")], &[])),
        (SIZES, volumes("Volumes", &[measured("data", 40)], &[measured("data.incoming-1", 10)])),
        ("/mesh/volume-moves", the_move("copying")),
    ]);
    let (page, progress) = (Page::open(&daemon), "to node2: copying, 10 MiB of 40 MiB");
    page.until_texts("#volumes td", &["datadb", "node1", "40 MiB", &format!("moving{progress}")]);
    page.until_text("#trouble", progress);
    page.until_text("#verdict", "changing");

    daemon.behave(Conduct::HangsAt(SIZES));
    daemon.set([
        (RECORDS, volumes("Recorded", &[], &[recorded("data", "bound")])),
        (SIZES, volumes("Volumes", &[measured("data", 0), measured("data.moved-1", 40)], &[measured("data", 41)])),
        ("/mesh/volume-moves", the_move("moved")),
    ]);
    page.until_text("#volumes", "bound");
    assert_eq!(page.texts("#volumes td"), ["datadb", "node2", "", "bound"]);
    daemon.behave(Conduct::Answers);
    page.until_texts(
        "#volumes td",
        &["datadb", "node2", "41 MiB", "bound", "data.moved-1", "node1", "40 MiB", "old copy"],
    );
}

#[test]
fn a_standby_copy_shows_its_age_and_that_it_is_late() {
    let daemon = MockDaemon::new([service("db")]);
    let aged = |seconds: u32| {
        let standby = json!({"Replica": "db.1", "Node": "node2", "AgeSeconds": seconds, "IsLate": seconds > 120, "Error": "no room"});
        let (mut own, copy) =
            (recorded("data", "bound"), json!({"Name": "data.standby-1", "State": "standby", "Standby": standby}));
        own["Standby"] = standby;
        daemon.set([(RECORDS, volumes("Recorded", &[own], &[copy]))]);
    };
    aged(12);
    let page = Page::open(&daemon);
    page.until_texts(
        "#volumes td",
        &["datadb", "node1", "", "bound", "data.standby-1", "node2", "", "standby12 s old"],
    );
    aged(130);
    ["its standby is lateno room", "standby: late130 s old"]
        .into_iter()
        .for_each(|text| page.until_text("#volumes", text));
}

#[test]
fn a_crash_loop_has_one_row_and_its_log_follows_the_newest_failure_or_stays() {
    let daemon = MockDaemon::new([]);
    let crash = |newest: u8| {
        let condition =
            json!({"State": "failed", "Reason": "crash_loop", "TaskID": format!("t{newest}"), "Error": "exit 1"});
        let tasks = (newest - 1..=newest).map(|at| task(&format!("t{at}"), "web", "failed", at));
        daemon.set([("/services", json!([in_condition("web", condition)])), ("/tasks", tasks.collect())]);
    };
    daemon.set((1..=4).map(|at| (format!("/tasks/t{at}/logs"), json!(format!("panic {at}")))));
    let found = ["web: 0/1 tasks run, in a crash loop", "web: its update is paused"];
    daemon.set([("/doctor", found.map(|found| finding("", "service", "broken", found)).into())]);
    crash(2);
    let page = Page::open(&daemon);
    found.into_iter().for_each(|found| page.until_text("#trouble", found));
    assert_eq!(page.texts("#trouble li .badge"), ["failed: crash loop"]);

    page.click("#trouble .link");
    page.until_texts("#logs", &["panic 2"]);
    let rows = page.texts("#details tr:has(td)");
    assert!(rows.len() == 2 && rows[0].starts_with("web.1t2") && rows[1].starts_with("web.1t1"), "{rows:?}");
    assert!(rows[0].ends_with(":02") && rows[1].ends_with(":01"), "{rows:?}");
    crash(3);
    page.until_texts("#logs", &["panic 3"]);

    page.click("#details [data-task=t2]");
    page.until_texts("#logs", &["panic 2"]);
    crash(4);
    page.until_text("#logs-note", "no longer listed");
    assert_eq!(page.texts("#logs"), ["panic 2"]);
}

#[test]
fn a_job_that_has_succeeded_shows_its_runs_and_their_logs() {
    let mut job = in_condition("report", json!({"State": "idle", "Reason": "between_runs"}));
    job["Spec"]["Mode"] = json!({"ReplicatedJob": {}});
    let daemon = MockDaemon::new([job]);
    daemon.set([
        ("/tasks", json!([task("r1", "report", "complete", 1), task("r2", "report", "complete", 2)])),
        ("/tasks/r1/logs", json!("first report")),
        ("/tasks/r2/logs", json!("second report")),
    ]);
    let page = Page::open(&daemon);
    page.click("#others .card");
    page.until_texts("#details td .badge", &["complete", "complete"]);
    page.until_texts("#logs", &["second report"]);
    page.click("#details [data-task=r1]");
    page.until_texts("#logs", &["first report"]);

    daemon.behave(Conduct::DisconnectsAt("/tasks/r1"));
    page.until_text("#logs-note", "no longer current");
    assert_eq!(page.texts("#logs"), ["first report"]);
}

#[test]
fn each_box_of_the_map_holds_its_whole_name() {
    let names =
        ["production_db", "production_web", "staging_db", "staging_web"].map(|it| format!("customer-portal-{it}"));
    let daemon = MockDaemon::new(names.iter().map(|name| service(name)));
    let flows = [flow(&names[1], &names[0], &json!({})), flow(&names[3], &names[2], &json!({}))];
    daemon.set([("/mesh/flows", json!({"Flows": flows}))]);
    let page = Page::open(&daemon);
    page.until_texts("#map .name", &[&names[1], &names[3], &names[0], &names[2]]);
    let fits = "(box) => { const [frame, name, note] = ['rect', '.name', '.note'].map(it => box.querySelector(it).getBBox());
        return name.x + name.width <= frame.width && name.y + name.height <= note.y && note.y + note.height <= frame.height; }";
    assert_eq!(
        page.eval(&format!("[...document.querySelectorAll('#map .box')].map({fits})")),
        json!([true, true, true, true])
    );
}

/// So many stacks that each is one box. Each has a revision, and the services `web` and `db`.
fn many_stacks() -> MockDaemon {
    let stacks = Vec::from_iter((1..=30).map(|at| format!("app{at}")).chain(["myshop", "shop"].map(str::to_owned)));
    let daemon =
        MockDaemon::new(stacks.iter().flat_map(|it| ["web", "db"].map(|name| service(&format!("{it}_{name}")))));
    let revisions =
        json!([{"Number": 3, "Outcome": "succeeded", "Description": "deploy", "CreatedAt": Timestamp::now()}]);
    daemon.set(stacks.iter().map(|stack| (format!("/mesh/stacks/{stack}/revisions"), revisions.clone())));
    daemon
}

#[test]
fn every_stack_has_its_revisions_and_a_rollback_names_its_cause() {
    let daemon = many_stacks();
    let page = Page::open(&daemon);
    page.until("document.querySelectorAll('#stacks article').length === 32");

    let (cause, now) = ("service shop_web failed: task: non-zero exit (1)", Timestamp::now());
    let log = json!([{"Kind": "step", "Text": "Updating service shop_web"}, {"Kind": "warning", "Text": cause}]);
    daemon.set([
        ("/mesh/deployments", json!([{"ID": "d1", "Stack": "shop", "State": "rolled_back", "CreatedAt": now}])),
        ("/mesh/deployments/d1", json!({"Log": log})),
        (
            "/mesh/stacks/shop/revisions",
            json!([{"Number": 4, "Outcome": "failed", "Description": "deploy", "CreatedAt": now}]),
        ),
    ]);
    page.until_text("#trouble", cause);
    page.click("[data-filter='stack:shop']");
    assert_eq!(page.texts("#others b"), ["shop_db", "shop_web"]);
    assert_eq!(page.texts("#stacks :is(h3, .failure, .badge)"), ["shop", cause, "failed"]);
}

#[test]
fn the_drops_of_a_deployment_leave_a_stack_green_and_those_of_a_rule_do_not() {
    let daemon = many_stacks();
    let of_change = json!({"NoBackend": 3, "UnknownFlow": 1});
    let flows = [flow("shop_web", "shop_db", &of_change), flow("app1_web", "app1_db", &json!({"NotAllowed": 1}))];
    daemon.set([("/mesh/flows", json!({"Flows": flows}))]);
    let page = Page::open(&daemon);
    page.until_texts("#others .card:not(.good)", &["app12 services · drops"]);

    // A service that is scaled to 0 stays without a backend.
    let others = (0..40).map(|at| service(&format!("app1_{at}")));
    daemon.set([(
        "/services",
        others.chain([service("shop_web"), in_condition("shop_db", json!({"State": "idle"}))]).collect(),
    )]);
    page.until_text("#others .bad[data-filter='stack:shop']", "drops");
}

#[test]
fn long_names_fit_a_phone_and_the_keyboard_stays_within_the_details() {
    let long = "customerportalproductionpostgresqldatadirectoryofthefirstshard";
    let daemon = MockDaemon::new([in_condition(long, json!({"State": "degraded", "Error": long}))]);
    daemon.set([
        (RECORDS, volumes("Recorded", &[json!({"Name": long, "State": "bound", "Services": [long]})], &[])),
        ("/tasks", json!([task("t1", long, "running", 0)])),
        ("/tasks/t1/logs", json!(long)),
    ]);
    let page = Page::open(&daemon);
    page.resize(PHONE);
    page.eval("document.querySelector('#volumes').scrollIntoView()");
    page.until_in_view("#volumes .badge");
    assert_eq!(page.overflow(), 0);

    page.click("#nodes .task");
    page.until_text("#logs", long);
    page.until_in_view("#close");
    assert_eq!(page.eval("(it => it.scrollWidth - it.clientWidth)(document.querySelector('#panel'))"), 0);
    let strokes = [("keyDown", SHIFT), ("keyDown", TAB), ("keyUp", TAB), ("keyUp", SHIFT)];
    let strokes = strokes.map(|(kind, key)| json!({"type": kind, "value": key}));
    for _ in 0..3 {
        page.send("actions", &json!({"actions": [{"type": "key", "id": "keys", "actions": strokes}]}));
        assert_eq!(page.eval("document.activeElement.matches('body, #panel, #panel *')"), true);
    }
    page.click("#close");
    assert_eq!(page.eval("document.activeElement.dataset.task"), "t1");
}

#[test]
fn a_killed_node_has_one_row_and_nothing_on_it_is_green() {
    let daemon = MockDaemon::new([service("db")]);
    let findings = [
        finding("node2", "node", "broken", "it has no session"),
        finding("node1", "7946/udp", "warning", "192.0.2.2:7946 answers no probe"),
    ];
    daemon.set([
        (RECORDS, volumes("Recorded", &[], &[recorded("data", "bound")])),
        ("/tasks", json!([task("t1", "db", "running", 0)])),
        ("/mesh/flows", json!({"SilentNodes": {"node2": "it has no session"}})),
        ("/doctor", json!(findings)),
    ]);
    let page = Page::open(&daemon);
    page.until_text("#trouble", "answers no probe");
    page.until_texts("main .badge", &["no answer", "no answer", "node: no answer"]);
    assert_eq!(page.texts(".task.good, #volumes .good, #nodes article.good .task"), [""; 0]);
}

#[test]
fn the_busiest_service_comes_first_and_a_filter_hides_no_reason() {
    let daemon = MockDaemon::new(["api", "db", "web"].map(service));
    let usage = |cpu_ns: u64| {
        let loads = json!({"api": {"MemoryBytes": 1}, "db": {"MemoryBytes": 2}, "web": {"CPUNanoseconds": cpu_ns}});
        [("/mesh/usage", json!([{"NodeID": "n2", "Loads": loads}]))]
    };
    daemon.set(usage(0));
    daemon.set([
        ("/tasks", ["api", "db", "web"].map(|name| task(name, name, "running", 0)).into()),
        ("/doctor", json!([finding("node1", "disk", "broken", "the disk is full")])),
    ]);
    let page = Page::open(&daemon);
    page.until_texts("#load b", &["db", "api", "web"]);
    let leads_while_busy = |step: u64| {
        daemon.set(usage(step * STEP.as_nanos() as u64));
        std::thread::sleep(STEP);
        page.texts("#load b") == ["web", "db", "api"]
    };
    assert!((1..=MAX_STEPS).any(leads_while_busy), "{:?}", page.texts("#load .card"));

    page.until_text("#verdict", "broken");
    page.filter("nosuch");
    assert_eq!(page.texts("main h2, #no-match"), ["Nothing matches “nosuch”."]);
    assert_eq!(page.texts("#trouble li > :last-child"), ["the disk is full → look at it"]);
}
