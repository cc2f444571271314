//! Tests that values arrive as they were written or are refused, and that no file expands without bounds.

use serde_json::{Value, json};

use super::compose::{self, Environment, Source};
use super::desired::DesiredStack;
use super::namespace::Namespace;

/// The merged tree, or the errors. The files whose names begin with `compose` are loaded, and the others lie beside them.
fn load(files: &[(&str, &str)]) -> Result<Value, String> {
    let folder = tempfile::tempdir().unwrap();
    files.iter().for_each(|(name, text)| std::fs::write(folder.path().join(name), text).unwrap());
    let own = files.iter().filter(|(name, _)| name.starts_with("compose"));
    let sources = Vec::from_iter(own.map(|(name, text)| Source { name: (*name).to_owned(), text: (*text).to_owned() }));
    let environment =
        Environment::from([("SET".to_owned(), "set".to_owned()), ("LONG".to_owned(), "x".repeat(100_000))]);
    let stack = compose::load(&sources, folder.path(), environment, &[], compose::Builds::Ignore)
        .map_err(|error| error.to_string())?;
    DesiredStack::new(&stack, &Namespace::new("s").unwrap()).map(|_| json!(stack.tree))
}

/// `refusal` is a part of the error, or empty if the service is accepted.
#[track_caller]
fn check(keys: &str, others: &[(&str, &str)], refusal: &str) {
    let text = format!("services:\n  a: {{image: a, {keys}}}\n");
    let error = load(&[others, &[("compose.yml", &text)]].concat()).err().unwrap_or_default();
    assert!(error.contains(refusal) && error.is_empty() == refusal.is_empty(), "{keys} {others:?}: {error}");
}

#[test]
fn a_variable_that_only_dotenv_sets_is_refused_where_it_would_change_a_value() {
    let dotenv = [(".env", "USER=me\nTAG=1\nSET=other\n")];
    for (keys, refusal) in [
        ("user: $USER", "variable USER is set only in /"),
        (
            "user: '${USER:-root}'",
            "to use that value, export it or deploy the output of `docker compose config`; to go without",
        ),
        ("environment: [USER]", "variable USER is set only in /"),
        ("user: '${USER:?}'", "meshctl does not read .env"),
        ("user: '${TAG:-1}$SET$$USER'", ""),
        ("user: $USER, profiles: [debug]", ""),
        ("build: {context: ., args: [A=$USER]}, x-note: $USER", ""),
    ] {
        check(keys, &dotenv, refusal);
    }
}

#[test]
fn an_env_file_that_compose_reads_in_another_way_is_refused() {
    for line in ["A=\"x y\"", "A='z'", "A=1 # c", "A=${SET}!", "A=2 \r\n"] {
        check("env_file: a.env", &[("a.env", line)], "from A, or expand a `$` in it");
        check("env_file: [{path: a.env, format: raw}]", &[("a.env", line)], "");
        check("env_file: a.env, environment: [A=own]", &[("a.env", line)], "");
    }
    check("env_file: a.env", &[("a.env", "# c\rA=1\r")], "only Compose finds variable A");
    check("env_file: a.env", &[("a.env", "\u{feff}# c\r\nA=a#5$\r\nB=it's\r\nC=\r\nSET\r\n")], "");
    check("environment: [SET=]", &[], "write ${SET} to pass it, or unset yours");
}

#[test]
fn an_unset_variable_is_empty_except_in_the_source_of_a_mount_and_in_a_password() {
    let (bind, password) = ("is part of the source of a mount: set it, or write ${NONE:-}", "looks like a password");
    for (keys, refusal) in [
        ("volumes: ['${NONE}/db:/db']", bind),
        ("volumes: [{type: bind, source: '/srv/${NONE}', target: /db}]", bind),
        ("volumes: [{type: volume, source: '${NONE}', target: /db}]", bind),
        ("volumes: ['/db:/db/${NONE}', '${NONE:-}/a:/a']", ""),
        ("environment: {DB_PASSWORD: $NONE}", password),
        ("environment: ['URL=pg://me:${NONE}@db']", password),
        ("command: 'redis-server --requirepass ${NONE}'", password),
        ("environment: {DB_PASSWORD: '${NONE:-}', LEVEL: $NONE}, command: 'serve ${NONE}'", ""),
    ] {
        check(keys, &[], refusal);
    }
    check("volumes: ['db:/db']", &[("compose.db.yml", "volumes: {db: {name: 'shop${NONE}-db'}}")], bind);
}

#[test]
fn a_profile_that_only_dotenv_activates_is_refused() {
    let dotenv = [(".env", "COMPOSE_PROFILES=other,prod\n")];
    check("profiles: [prod]", &dotenv, "variable COMPOSE_PROFILES is set only in /");
    check("profiles: [debug]", &dotenv, "");
}

#[test]
fn include_merges_declarations_and_several_files_lose_none_unasked() {
    let first = "volumes: {data: {name: db-data}}\nnetworks: {back: {internal: true, labels: {a: b}}}";
    let again = "volumes: {data: }\nnetworks: {back: {labels: {c: d}}}";
    let tree = load(&[("db.yml", first), ("compose.yml", &format!("include: [db.yml]\n{again}"))]).unwrap();
    assert_eq!(tree["volumes"]["data"], json!({"name": "db-data"}));
    assert_eq!(tree["networks"]["back"], json!({"internal": true, "labels": {"a": "b", "c": "d"}}));
    let refusal = load(&[("compose.yml", first), ("compose.prod.yml", again)]).unwrap_err();
    assert!(refusal.contains("lacks the `name`") && refusal.contains("lacks the `internal`"), "{refusal}");
    load(&[
        ("compose.yml", first),
        ("compose.prod.yml", "volumes: {data: !override {}}\nnetworks: {back: {external: true}}"),
    ])
    .unwrap();
}

#[test]
fn extends_merges_secrets_by_their_target() {
    let text = "secrets: {one: {content: a}, two: {content: b}}\nservices:
  a: {image: a, secrets: [one, {source: one, target: key}]}
  b: {extends: a, secrets: [{source: two, target: key}]}";
    let secrets = &load(&[("compose.yml", text)]).unwrap()["services"]["b"]["secrets"];
    assert_eq!(*secrets, json!([{"source": "two", "target": "key"}, {"source": "one"}]));
}

#[test]
fn one_budget_bounds_every_expansion() {
    let services =
        |count: usize, keys: &str| String::from_iter((0..count).map(|number| format!("  s{number}: {{{keys}}}\n")));
    let long = "x".repeat(400_000);
    let variables = String::from_iter((0..1000).map(|number| format!("V{number}={}\n", &long[..900])));
    let nested = String::from_iter((0..16).map(|_| format!("{{{}: ", &long[..1000])));
    let resets = String::from_iter((0..10_000).map(|number| format!("k{number}: !reset 0, ")));
    for text in [
        format!("services:\n{}", services(200, "image: a, env_file: many.env")),
        format!("services:\n  a: {{image: a, command: [{long}]}}\n{}", services(400, "extends: a")),
        format!(
            "services:\n  a: {{image: a, volumes: ['/{long}:/a']}}\n{}",
            services(400, "image: a, volumes_from: [a]")
        ),
        format!(
            "volumes: {{v: {{labels: {{a: {long}}}}}}}\nservices:\n{}",
            services(400, "image: a, volumes: ['v:/v']")
        ),
        format!("services:\n{}", services(2000, "image: a, user: $LONG")),
        format!("services:\n{}", services(2000, "image: a, environment: [LONG]")),
        format!("x-deep: {nested}{{{resets}}}{}", "}".repeat(16)),
    ] {
        let refusal = load(&[("many.env", &variables), ("compose.yml", &text)]).unwrap_err();
        assert_eq!(
            refusal.matches("the files expand to more than 128 MiB").count(),
            1,
            "{}",
            &refusal[..refusal.len().min(300)]
        );
    }
    assert!(
        load(&[("compose.yml", &format!("? x-{long}\n: 1"))]).unwrap_err().contains("a key is longer than 1024 bytes")
    );
}
