//! Keeps passwords out of plans and differences, which end up in the logs of pipelines. People put one wherever a program wants it, so
//! every text of a spec is suspect unless its field cannot hold one.

use std::collections::BTreeSet;

use mesh_base::passwords::{self, is_telling};
use mesh_deployment::difference::fields;

use crate::types::ServiceSpec;

pub(super) use mesh_base::passwords::HIDDEN;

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

/// The values that are known to be passwords.
#[derive(Default)]
pub(super) struct Passwords(BTreeSet<String>);

impl Passwords {
    /// Those that the specs or meshctl's environment have under a telling name, after a telling option or in a URL.
    pub(super) fn of<'a>(specs: impl IntoIterator<Item = &'a ServiceSpec>) -> Self {
        let variables =
            std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let mut known = BTreeSet::from_iter(variables.filter(|(name, _)| is_telling(name)).map(|(_, value)| value));
        let mut plain = String::new();
        for spec in specs {
            plain += &spec.name;
            for (path, value) in fields(spec) {
                if is_plain(&path, &value) {
                    plain += &value;
                    continue;
                }
                known.extend(passwords::found_in(&path, &text_of(&value)));
            }
        }
        known.retain(|it| passwords::is_distinct(it) && !plain.contains(it));
        Self(known)
    }

    /// Whether the JSON value of a field may hold one.
    pub(super) fn hides(&self, path: &str, value: &str) -> bool {
        let text = text_of(value);
        !is_plain(path, value)
            && (is_telling(path) || passwords::may_hold(&text) || self.0.iter().any(|known| text.contains(known)))
    }

    /// A message without them.
    pub(super) fn hide_in(&self, text: &str) -> String {
        passwords::hide(&self.0, text)
    }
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
