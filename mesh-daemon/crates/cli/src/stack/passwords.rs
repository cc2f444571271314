//! Keeps passwords out of plans and differences, which end up in the logs of pipelines. People put one wherever a program wants it, so
//! every text of a spec is suspect unless its field cannot hold one.

use std::collections::BTreeSet;

use mesh_deployment::difference::fields;

use crate::types::ServiceSpec;

pub(super) const HIDDEN: &str = "(hidden)";

/// A name, an option or a text with one of these in it holds a password.
const SENSITIVE: [&str; 13] =
    ["PASS", "PW", "AUTH", "SECRET", "TOKEN", "KEY", "CREDENTIAL", "DSN", "JWT", "SALT", "HOOK", "BEARER", "COOKIE"];
/// The short options by which mysql, redis-cli, curl, sqlcmd and the LDAP tools take one.
const SHORT_OPTIONS: [&str; 5] = ["-p", "-a", "-u", "-P", "-w"];
/// How the hashes of htpasswd and crypt(3), and PEM files, begin.
const MARKS: [&str; 8] = ["$2a$", "$2b$", "$2y$", "$apr1$", "$6$", "$argon2", "{SHA}", "-----BEGIN"];
/// The starts of the paths that hold names of the swarm's objects, and settings.
const PLAIN: [&str; 12] = [
    "ContainerSpec.Image",
    "ContainerSpec.Secrets",
    "ContainerSpec.Configs",
    "ContainerSpec.Labels.com.docker.stack.",
    "Labels.com.docker.stack.",
    "Labels.mesh.",
    "Mode",
    "Placement",
    "Resources",
    "RestartPolicy",
    "EndpointSpec",
    "UpdateConfig",
];
/// A shorter value would be found in other texts by chance.
const MIN_LEN: usize = 5;

/// The values that are known to be passwords.
#[derive(Default)]
pub(super) struct Passwords(BTreeSet<String>);

impl Passwords {
    /// Those that the specs or meshctl's environment have under a telling name, after a telling option or in a URL.
    pub(super) fn of<'a>(specs: impl IntoIterator<Item = &'a ServiceSpec>) -> Self {
        let variables =
            std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let mut known = BTreeSet::from_iter(variables.filter(|(name, _)| is_telling(name)).map(|(_, value)| value));
        let mut plain = "false".to_owned();
        for spec in specs {
            plain += &spec.name;
            for (path, value) in fields(spec) {
                if is_plain(&path, &value) {
                    plain += &value;
                    continue;
                }
                let text = text_of(&value);
                let words =
                    Vec::from_iter(text.split([' ', '=', ',', ';', '&', '"', '\'']).filter(|it| !it.is_empty()));
                known.extend(
                    words.windows(2).filter(|it| is_telling(it[0]) && !it[0].contains('/')).map(|it| it[1].to_owned()),
                );
                known.extend(words.iter().filter_map(|it| Some(it.rsplit_once('@')?.0.rsplit_once(':')?.1.to_owned())));
                known.extend(is_telling(&path).then_some(text));
            }
        }
        known.retain(|it| it.len() >= MIN_LEN && !it.starts_with(['/', '-']) && !plain.contains(it));
        Self(known)
    }

    /// Whether the JSON value of a field may hold one.
    pub(super) fn hides(&self, path: &str, value: &str) -> bool {
        let text = text_of(value);
        let words = Vec::from_iter(text.split_whitespace().chain([""]));
        !is_plain(path, value)
            && (is_telling(path)
                || is_telling(&text.replace("/run/secrets", ""))
                || text.contains(':') && text.contains('@')
                || words.windows(2).any(|it| takes_password(it[0], it[1]))
                || MARKS.into_iter().chain(self.0.iter().map(String::as_str)).any(|known| text.contains(known)))
    }

    /// A message without them.
    pub(super) fn hide_in(&self, text: &str) -> String {
        self.0.iter().rev().fold(text.to_owned(), |text, known| text.replace(known, HIDDEN))
    }
}

fn is_telling(text: &str) -> bool {
    let text = text.to_uppercase();
    SENSITIVE.iter().any(|word| text.contains(word))
}

/// Whether a word is a short option with a password, in it or in the `next` word.
fn takes_password(word: &str, next: &str) -> bool {
    // As in `mkdir -p /data`, `pg_isready -p 5432` and `curl -fsSu USER:PASSWORD`.
    let is_harmless = word == "-p" && (next.starts_with('/') || next.trim_end_matches(';').parse::<u16>().is_ok());
    let ends_with_user = word.starts_with('-')
        && word.contains('u')
        && (word.contains(':') || next.contains(':') && !next.contains("://"));
    !is_harmless && SHORT_OPTIONS.iter().any(|option| word.starts_with(option))
        || ends_with_user && !word.starts_with("--")
        || word.starts_with("--") && word.contains("user") && format!("{word}{next}").contains(':')
}

fn is_plain(path: &str, value: &str) -> bool {
    let is_place = ["].Target", "].Source", "].Aliases"].iter().any(|end| path.ends_with(end));
    !value.contains('"') || is_place || PLAIN.iter().any(|start| path.starts_with(start))
}

/// A JSON string, or a list of them joined.
fn text_of(value: &str) -> String {
    serde_json::from_str(value)
        .or_else(|_| serde_json::from_str::<Vec<String>>(value).map(|it| it.join(" ")))
        .unwrap_or_else(|_| value.to_owned())
}

#[test]
fn a_password_is_hidden_wherever_a_spec_has_it() {
    use serde_json::json;
    for container in [
        json!({"Env": ["db_password=hunter2", "OTHER=x hunter2"], "Args": ["hunter2"], "Labels": {"a": "hunter2"}}),
        json!({"Env": ["URL=pg://a:hunter2@c", "B=hunter2"]}),
        json!({"Env": ["MYSQL=a:hunter2@tcp(db)/x", "DB_PW=hunter2"]}),
        json!({"Args": ["redis-server", "--requirepass", "hunter2"], "Hostname": "hunter2"}),
        json!({"Healthcheck": {"Test": ["CMD-SHELL", "redis-cli -a hunter2 ping"]}, "Command": ["mysql", "-phunter2"]}),
        json!({"Command": ["curl", "-fsSu", "me:hunter2", "localhost"], "Args": ["sh", "-c", "mkdir -p /w; httpd -f -p 80"]}),
        json!({"Command": ["curl", "--user", "me:hunter2"], "Args": ["curl -sume:hunter2"], "Hostname": "pg_isready -p 5432"}),
        json!({"Labels": {"traefik.http.middlewares.a.basicauth.users": "me:hunter2", "users": "me:$apr1$hunter2"}}),
        json!({"Mounts": [{"VolumeOptions": {"DriverConfig": {"Options": {"o": "user=me,password=hunter2"}}}}]}),
    ] {
        let labels = json!({"com.docker.stack.image": "keycloak:1@sha256:0", "team": "shop"});
        let spec: ServiceSpec =
            serde_json::from_value(json!({"Labels": labels, "TaskTemplate": {"ContainerSpec": container}})).unwrap();
        let passwords = Passwords::of([&spec]);
        for (path, value) in fields(&spec) {
            assert_eq!(passwords.hides(&path, &value), value.contains("hunter2"), "{path}: {value}");
        }
    }
}
