//! JSON output of meshctl, beyond the lists that `session` covers.

use harness::swarm::Served;
use serde_json::{Value, json};

use super::run;
use super::session::three_nodes;

#[test]
fn facts_are_printed_as_json_in_the_shapes_of_the_api() {
    let folder = tempfile::tempdir().unwrap();
    let served = Served::new(folder.path()).unwrap();
    three_nodes(&served);
    let meshctl = harness::program("meshctl").unwrap();
    let tell = |line: &str, input: Option<&str>| {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let outcome = run(&meshctl, &served, folder.path(), &words, input);
        assert_eq!(outcome.code, 0, "{line}: {}", outcome.err);
        outcome.out
    };
    let facts = |line: &str| -> Value { serde_json::from_str(&tell(&format!("{line} -o json"), None)).unwrap() };
    let invitation = facts("swarm join-token worker");
    let token = tell("swarm join-token worker -q", None);
    assert_eq!(invitation, json!({"JoinToken": token.trim(), "RemoteAddrs": ["10.77.0.11:2377"]}));
    let before = &invitation["JoinToken"];
    assert_ne!(facts("swarm join-token --rotate worker")["JoinToken"], *before);
    // The root of this swarm is one in words only.
    assert!(facts("swarm ca").is_object());
    tell("swarm update --autolock", None);
    assert!(facts("swarm unlock-key")["UnlockKey"].is_string());
    assert_eq!(facts("node inspect self")[0]["Spec"]["Role"], "manager");
    assert_eq!(facts("network inspect ingress")[0]["Ingress"], true);
    std::fs::write(folder.path().join("a.yml"), "services: {web: {image: a, ports: [80]}}").unwrap();
    assert_eq!(facts("stack config -c a.yml")["services"]["web"]["ports"][0]["target"], 80);
}
