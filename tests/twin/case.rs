//! Draws a service from a seed: each field of its container takes one of a list of values, independently of the others.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::side::IMAGE;

/// The values by field. `SEED` and `FOLDER` stand for the seed and for a directory of the case.
const VALUES: &str = include_str!("values.json");
/// How often a field is set.
const FIELD_SHARE: f64 = 0.35;
/// Each so many seeds have one value that Docker may not take. These values take turns.
const ODD_EVERY: u64 = 7;

/// A service, and what is done with its task.
pub(crate) struct Case {
    pub(crate) seed: u64,
    pub(crate) spec: Value,
    /// The name of its odd value.
    pub(crate) odd: Option<String>,
    /// The options of an exec in its task.
    pub(crate) exec: Value,
}

impl Case {
    pub(crate) fn draw(seed: u64) -> anyhow::Result<Self> {
        let (mut chance, values) = (StdRng::seed_from_u64(seed), serde_json::from_str::<Value>(VALUES)?);
        let one_of = |chance: &mut StdRng, list: &Value| {
            list.as_array().and_then(|list| list.choose(chance)).cloned().unwrap_or_default()
        };
        let members = |name: &str| values[name].as_object().cloned().unwrap_or_default();
        let mut spec = json!({
            "Name": "s-SEED",
            "Labels": {"tier": "front", "com.example.team": "blue"},
            "EndpointSpec": {"Mode": "dnsrr"},
            "Mode": one_of(&mut chance, &values["modes"]),
            "TaskTemplate": {
                "RestartPolicy": {"Condition": "none"},
                "ContainerSpec": {
                    "Image": IMAGE,
                    "Args": [one_of(&mut chance, &values["ends"])],
                    "StopGracePeriod": 1_000_000_000,
                    "Mounts": [{"Type": "bind", "Source": "FOLDER/out", "Target": "/out"}],
                },
            },
        });
        for (path, list) in members("single") {
            if chance.random_bool(FIELD_SHARE) {
                *field(&mut spec, &path) = one_of(&mut chance, &list);
            }
        }
        for (path, list) in members("lists") {
            while chance.random_bool(0.55) {
                add(&mut spec, &path, one_of(&mut chance, &list));
            }
        }
        let exec = one_of(&mut chance, &values["execs"]);
        let odd = values["odd"].as_array().filter(|_| seed.is_multiple_of(ODD_EVERY));
        let turn = usize::try_from(seed / ODD_EVERY)?;
        let odd = odd.and_then(|all| all.get(turn.checked_rem(all.len())?)).cloned();
        if let Some(Value::Array(odd)) = &odd
            && let [_, Value::String(path), value] = &odd[..]
        {
            if values["lists"].get(path).is_some() {
                add(&mut spec, path, value.clone());
            } else {
                *field(&mut spec, path) = value.clone();
            }
        }
        Ok(Self { seed, spec, odd: odd.and_then(|odd| odd[0].as_str().map(str::to_owned)), exec })
    }

    /// Whether the task exits or becomes unhealthy once it finds /out/end.
    pub(crate) fn ends_by_itself(&self) -> bool {
        let container = &self.spec["TaskTemplate"]["ContainerSpec"];
        !matches!(container["Args"][0].as_str(), Some("stay" | "deaf"))
            || container["Healthcheck"].to_string().contains("/out/end")
    }
}

/// The member of the task's spec at a path such as `ContainerSpec/User`.
fn field<'a>(spec: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('/').fold(&mut spec["TaskTemplate"], |object, name| &mut object[name])
}

/// Appends to a list, in place of an item for the same file or limit.
fn add(spec: &mut Value, path: &str, item: Value) {
    let key = |item: &Value| [&item["Target"], &item["File"]["Name"], &item["Name"]].map(Value::clone);
    let list = field(spec, path);
    let mut items = list.as_array().cloned().unwrap_or_default();
    items.retain(|other| !item.is_object() || key(other) != key(&item));
    items.push(item);
    *list = items.into();
}
