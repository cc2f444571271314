//! Preserves JSON fields written by a newer version, so that nothing is lost in a mixed-version cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_ignored::Path;
use serde_json::Value;

/// The unknown fields of an object; usually empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unknown(Option<Arc<Rest>>);

/// The unknown part of a JSON value.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Rest {
    /// The whole value.
    Whole(Value),
    /// Parts of an object's fields.
    Members(BTreeMap<String, Self>),
    /// Parts of array items, each with its index and its known part, which identifies it if it moves.
    Items(Vec<(usize, Value, Self)>),
}

impl Unknown {
    /// Decodes an object and collects its unknown fields.
    ///
    /// # Errors
    ///
    /// If the JSON is not a valid `T`.
    pub fn read<T: Serialize + DeserializeOwned>(json: &str) -> Result<(T, Self), serde_json::Error> {
        let mut names = BTreeSet::new();
        let mut reader = serde_json::Deserializer::from_str(json);
        let object: T = serde_ignored::deserialize(&mut reader, |path| {
            if let Path::Map { key, .. } = path {
                names.insert(key);
            }
        })?;
        if names.is_empty() {
            return Ok((object, Self::default()));
        }
        let (whole, known) = (serde_json::from_str(json)?, serde_json::to_value(&object)?);
        Ok((object, Self(Rest::of(whole, &known, &names).map(Arc::new))))
    }

    /// Whether there are no unknown fields.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Encodes an object with its unknown fields merged in.
    ///
    /// # Errors
    ///
    /// If the object cannot be written as JSON.
    pub fn write(&self, object: &impl Serialize) -> Result<Value, serde_json::Error> {
        let mut json = serde_json::to_value(object)?;
        if let Some(rest) = &self.0 {
            rest.put_into(&mut json);
        }
        Ok(json)
    }

    /// The unknown fields within one top-level field.
    #[must_use]
    pub fn of(&self, member: &str) -> Option<impl PartialEq + '_> {
        match self.0.as_deref() {
            Some(Rest::Members(members)) => members.get(member),
            _ => None,
        }
    }

    /// The value of a top-level field that is unknown as a whole.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&Value> {
        let Rest::Members(members) = self.0.as_deref()? else { return None };
        let Rest::Whole(value) = members.get(name)? else { return None };
        Some(value)
    }

    /// Forgets these top-level fields.
    pub fn remove(&mut self, names: &[&str]) {
        let Some(Rest::Members(members)) = self.0.as_mut().map(Arc::make_mut) else { return };
        members.retain(|name, _| !names.contains(&name.as_str()));
        if members.is_empty() {
            self.0 = None;
        }
    }
}

impl Rest {
    /// The part of `whole` that `known` lacks. `names` are the fields that decoding ignored; others may be absent
    /// because they have their default value.
    fn of(whole: Value, known: &Value, names: &BTreeSet<String>) -> Option<Self> {
        match (whole, known) {
            (Value::Object(whole), Value::Object(known)) => {
                let rest = |(name, value): (String, Value)| {
                    let rest = match known.get(&name) {
                        Some(known) => Self::of(value, known, names)?,
                        None if names.contains(&name) || mentions(&value, names) => Self::Whole(value),
                        None => return None,
                    };
                    Some((name, rest))
                };
                let members: BTreeMap<_, _> = whole.into_iter().filter_map(rest).collect();
                (!members.is_empty()).then_some(Self::Members(members))
            }
            (Value::Array(whole), Value::Array(known)) if whole.len() == known.len() => {
                let pairs = whole.into_iter().zip(known).enumerate();
                let rest = |(at, (value, known))| Some((at, Value::clone(known), Self::of(value, known, names)?));
                let items: Vec<_> = pairs.filter_map(rest).collect();
                (!items.is_empty()).then_some(Self::Items(items))
            }
            _ => None,
        }
    }

    /// Merges into `json`. Known values win, and the unknown fields of a removed value are dropped.
    fn put_into(&self, json: &mut Value) {
        match (self, json) {
            (Self::Members(members), Value::Object(json)) => {
                for (name, rest) in members {
                    match (json.get_mut(name), rest) {
                        (Some(member), rest) => rest.put_into(member),
                        (None, Self::Whole(value)) => drop(json.insert(name.clone(), value.clone())),
                        (None, Self::Members(_) | Self::Items(_)) => {}
                    }
                }
            }
            (Self::Items(items), Value::Array(json)) => {
                for (at, known, rest) in items {
                    let same = |at: &usize| json.get(*at) == Some(known);
                    let at = Some(*at).filter(same).or_else(|| json.iter().position(|item| item == known));
                    if let Some(item) = at.and_then(|at| json.get_mut(at)) {
                        rest.put_into(item);
                    }
                }
            }
            _ => {}
        }
    }
}

/// Whether a field with one of these names occurs anywhere in a value.
fn mentions(value: &Value, names: &BTreeSet<String>) -> bool {
    match value {
        Value::Object(members) => members.iter().any(|(name, value)| names.contains(name) || mentions(value, names)),
        Value::Array(items) => items.iter().any(|item| mentions(item, names)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::id::ServiceId;
    use crate::service::{Port, Service, ServiceSpec};

    /// A service as a later version might write it.
    fn newer() -> Value {
        let port = |target_port| Port { target_port, ..Port::default() };
        let mut spec = ServiceSpec::default();
        spec.endpoint.ports = vec![port(1), port(2)];
        let mut json = serde_json::to_value(Service::new(ServiceId::from_u128(1), spec)).unwrap();
        json["later"] = json!({"a": [1, 2]});
        json["spec"]["task"]["later"] = json!("b");
        json["spec"]["endpoint"]["ports"][1]["later"] = json!(null);
        json
    }

    #[test]
    fn what_a_newer_version_wrote_comes_back_whole() {
        let newer = newer();
        let (service, unknown) = Unknown::read::<Service>(&newer.to_string()).unwrap();
        assert_eq!(unknown.write(&service).unwrap(), newer);
        let known = serde_json::to_string(&service).unwrap();
        let (_, nothing) = Unknown::read::<Service>(&known).unwrap();
        assert!(nothing.is_empty());
        assert!(unknown.of("spec") != nothing.of("spec") && unknown.of("meta") == nothing.of("meta"));
    }

    #[test]
    fn what_this_version_changes_keeps_the_rest_where_it_belongs() {
        let (mut service, unknown) = Unknown::read::<Service>(&newer().to_string()).unwrap();
        service.spec.annotations.name = "web".to_owned();
        service.spec.endpoint.ports.remove(0);
        let written = unknown.write(&service).unwrap();
        assert_eq!(written["spec"]["annotations"]["name"], "web");
        assert_eq!(written["spec"]["task"]["later"], "b");
        assert_eq!(written["spec"]["endpoint"]["ports"][0].get("later"), Some(&Value::Null), "it has moved");
        service.spec.endpoint.ports.clear();
        assert_eq!(unknown.write(&service).unwrap()["spec"]["endpoint"]["ports"], json!([]));
    }
}
