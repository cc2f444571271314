//! The `filters` query parameter: JSON whose values are maps (Go clients) or lists (docker-py and others).

use std::collections::BTreeMap;

use jiff::Timestamp;
use regex::bytes::{RegexBuilder, RegexSetBuilder};
use serde_json::Value;

use super::error::Error;
use super::time::instant;

/// Parsed filters. An object must match at least one value of every key.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Filters {
    by_key: BTreeMap<String, Vec<String>>,
}

/// Maximum number of values in a request, because each is compared with every object.
const MAX_VALUES: usize = 4096;
/// Size limit of the compiled regular expressions of one key. Larger ones are refused.
const MAX_PATTERN_BYTES: usize = 4 << 20;

/// The filters of a prune, which [`Filters::prunes`] and [`Filters::until`] evaluate.
pub(crate) const PRUNE: &[&str] = &["label", "label!", "until"];

impl Filters {
    /// Reads the query's value; the keys must be among those `known`.
    ///
    /// # Errors
    /// The text is not JSON of either form, has too many values, or has an unknown key.
    pub(crate) fn parse(text: Option<&str>, known: &[&str]) -> Result<Self, Error> {
        let Some(text) = text.filter(|text| !text.is_empty()) else {
            return Ok(Self::default());
        };
        let invalid = |why: String| Error::bad(format!("invalid filters: {why}"));
        let keys: BTreeMap<String, Value> = serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
        let mut filters = Self::default();
        for (key, values) in keys {
            if !known.contains(&key.as_str()) {
                return Err(Error::bad(format!("Invalid filter '{key}'")));
            }
            let values = read_values(values).ok_or_else(|| invalid(format!("'{key}' is neither a map nor a list")))?;
            filters.by_key.insert(key, values);
        }
        if filters.by_key.values().map(Vec::len).sum::<usize>() > MAX_VALUES {
            return Err(invalid(format!("more than {MAX_VALUES} values")));
        }
        Ok(filters)
    }

    /// Whether there is a filter on `key`.
    pub(crate) fn has(&self, key: &str) -> bool {
        !self.values(key).is_empty()
    }

    /// The values of a key.
    pub(crate) fn values(&self, key: &str) -> &[String] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether `key` has no values, or a value that `fits` accepts.
    pub(crate) fn any(&self, key: &str, fits: impl Fn(&str) -> bool) -> bool {
        self.by_key.get(key).is_none_or(|values| values.is_empty() || values.iter().any(|value| fits(value)))
    }

    /// Like [`Filters::any`], with prefix matching for names and ids.
    pub(crate) fn prefix(&self, key: &str, text: &str) -> bool {
        self.any(key, |value| text.starts_with(value))
    }

    /// Like [`Filters::any`], with each value as a regular expression. As in dockerd, an invalid one matches only itself.
    ///
    /// # Errors
    /// The expressions exceed [`MAX_PATTERN_BYTES`].
    pub(crate) fn pattern(&self, key: &str) -> Result<impl Fn(&str) -> bool + use<>, Error> {
        let values = self.values(key).to_vec();
        let is_valid = |value: &&String| {
            !matches!(RegexBuilder::new(value).unicode(false).size_limit(0).build(), Err(regex::Error::Syntax(_)))
        };
        let set =
            RegexSetBuilder::new(values.iter().filter(is_valid)).unicode(false).size_limit(MAX_PATTERN_BYTES).build();
        let set = set.map_err(|error| Error::bad(format!("invalid filter '{key}': {error}")))?;
        Ok(move |text: &str| values.is_empty() || set.is_match(text.as_bytes()) || values.iter().any(|it| it == text))
    }

    /// Validates the values of a key.
    ///
    /// # Errors
    /// `is_valid` rejects one.
    pub(crate) fn check(&self, key: &str, is_valid: impl Fn(&str) -> bool) -> Result<(), Error> {
        let invalid = self.values(key).iter().find(|value| !is_valid(value));
        invalid.map_or(Ok(()), |value| Err(Error::bad(format!("invalid filter '{key}={value}'"))))
    }

    /// Whether all label filters (`key` or `key=value`) match.
    pub(crate) fn labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(key).iter().all(|wanted| match wanted.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|have| have == value),
            None => labels.contains_key(wanted),
        })
    }

    /// Whether a prune may remove an object with these labels. As in dockerd, `label!` spares only an object that matches
    /// all its values.
    pub(crate) fn prunes(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels("label", labels) && (self.values("label!").is_empty() || !self.labels("label!", labels))
    }

    /// The latest creation time that the `until` filter admits; [`Timestamp::MAX`] without that filter.
    ///
    /// # Errors
    /// The filter has several values, or one that is neither a time nor a duration.
    pub(crate) fn until(&self, now: Timestamp) -> Result<Timestamp, Error> {
        match self.values("until") {
            [] => Ok(Timestamp::MAX),
            [text] => instant(text, now),
            _ => Err(Error::bad("more than one until filter specified")),
        }
    }

    /// The boolean value of a key, if present.
    ///
    /// # Errors
    /// The value is not a boolean.
    pub(crate) fn truth(&self, key: &str) -> Result<Option<bool>, Error> {
        match self.values(key).first().map(String::as_str) {
            None => Ok(None),
            Some("1" | "true" | "True" | "TRUE") => Ok(Some(true)),
            Some("0" | "false" | "False" | "FALSE") => Ok(Some(false)),
            Some(_) => Err(Error::bad(format!("Invalid filter '{key}'"))),
        }
    }
}

fn read_values(values: Value) -> Option<Vec<String>> {
    match values {
        Value::Object(map) => {
            Some(map.into_iter().filter(|(_, wanted)| *wanted != Value::Bool(false)).map(|(value, _)| value).collect())
        }
        Value::Array(list) => list.into_iter().map(read_value).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    }
}

/// docker-py sends `{"dangling": [true]}`.
fn read_value(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn parse(text: &str) -> Filters {
        Filters::parse(Some(text), &["name", "label", "is-task"]).unwrap()
    }

    #[test]
    fn maps_and_lists_say_the_same() {
        assert_eq!(parse(r#"{"name":{"web":true,"db":true}}"#).values("name"), ["web", "db"]);
        assert_eq!(parse(r#"{"name":["web","db"]}"#), parse(r#"{"name":{"web":true,"db":true}}"#));
        assert_eq!(parse(r#"{"is-task":[true]}"#).truth("is-task"), Ok(Some(true)));
        assert_eq!(parse(r#"{"name":{"web":false}}"#).values("name"), [""; 0]);
    }

    #[test]
    fn names_fit_by_prefix_and_labels_whole() {
        let filters = parse(r#"{"name":{"web":true},"label":{"a":true,"b=1":true}}"#);
        assert!(filters.prefix("name", "web-2") && !filters.prefix("name", "we"));
        assert!(Filters::default().prefix("name", "anything"));
        let labels = |pairs: &[(&str, &str)]| pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        assert!(filters.labels("label", &labels(&[("a", "x"), ("b", "1")])));
        assert!(!filters.labels("label", &labels(&[("a", "x"), ("b", "2")])));
        assert!(!filters.labels("label", &labels(&[("b", "1")])));
    }

    #[test]
    fn patterns_are_regular_expressions_of_bounded_size() {
        let pattern = |value: &str| parse(&serde_json::json!({"name": [value]}).to_string()).pattern("name");
        for (value, fits) in [("b.1", true), ("^web$", false), (r"^(db|web)\.\d", true), ("^1", false), ("*web", false)]
        {
            assert_eq!(pattern(value).unwrap()("web.1.n7k"), fits, "{value}");
        }
        assert!(Filters::default().pattern("name").unwrap()("any"));
        assert!(pattern("(a{1000}){1000}").is_err());
    }

    #[test]
    fn a_prune_selects_by_labels_and_age() {
        let parse = |text: &str| Filters::parse(Some(text), PRUNE).unwrap();
        let labels = BTreeMap::from([("keep".to_owned(), "yes".to_owned())]);
        for (text, prunes) in [
            ("{}", true),
            (r#"{"label":["keep"]}"#, true),
            (r#"{"label":["other"]}"#, false),
            (r#"{"label!":["keep"]}"#, false),
            (r#"{"label!":["keep=no"]}"#, true),
            (r#"{"label!":["keep","other"]}"#, true),
            (r#"{"label!":[]}"#, true),
        ] {
            assert_eq!(parse(text).prunes(&labels), prunes, "{text}");
        }
        let now = "2026-11-24T04:00:00Z".parse().unwrap();
        assert_eq!(parse("{}").until(now), Ok(Timestamp::MAX));
        assert_eq!(parse(r#"{"until":["24h"]}"#).until(now).unwrap().to_string(), "2026-11-23T04:00:00Z");
        assert_eq!(parse(r#"{"until":["2026-01-04"]}"#).until(now).unwrap().to_string(), "2026-01-04T00:00:00Z");
        assert!(parse(r#"{"until":["1h","2h"]}"#).until(now).is_err());
    }

    #[test]
    fn invalid_filters_are_rejected_with_a_reason() {
        for (text, message) in [
            (r#"{"foo":["x"]}"#, "Invalid filter 'foo'"),
            (r#"{"name":"x"}"#, "invalid filters: 'name' is neither a map nor a list"),
            ("x", "invalid filters: expected value at line 1 column 1"),
            ("[]", "invalid filters: invalid type: sequence, expected a map at line 1 column 0"),
        ] {
            let error = Filters::parse(Some(text), &["name"]).unwrap_err();
            assert_eq!((error.status().as_u16(), error.to_string().as_str()), (400, message));
        }
    }
}
