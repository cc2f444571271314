//! The fuzz target for the `filters` parameter. tests/cli/api sends whole requests.

use std::collections::BTreeMap;

use jiff::Timestamp;
use mesh_fuzz::Target;

use crate::http::filters::Filters;

const KEYS: &[&str] = &["name", "label", "label!", "until", "dangling"];

/// Filters are refused as a bad request, or mean the same as lists. A pattern matches itself, and a time can be written again.
#[test]
fn api_filters() {
    let seeds = [
        r#"{"name":{"^web\\.[0-9]+":true,"db":false},"dangling":[true]}"#,
        r#"{"label":["a","b=1"],"label!":{"keep":true},"until":["1h30m"]}"#,
        r#"{"until":["1795493066.5"]}"#,
        r#"{"until":["-377705023201.0"]}"#,
        r#"{"until":["2026-11-24T05:00:00+02:00"]}"#,
    ];
    Target::new(seeds).max_heap_bytes(64 << 20).run_text(|text| {
        let filters = match Filters::parse(Some(text), KEYS) {
            Ok(filters) => filters,
            Err(error) => return assert_eq!(error.status(), 400),
        };
        let lists = BTreeMap::from_iter(KEYS.iter().map(|key| (key, filters.values(key))));
        let again = Filters::parse(Some(&serde_json::json!(lists).to_string()), KEYS).unwrap();
        assert!(KEYS.iter().all(|key| again.values(key) == filters.values(key)));
        if let Ok(matches) = filters.pattern("name") {
            assert!(filters.values("name").iter().all(|name| matches(name)));
        }
        if let Ok(until) = filters.until(Timestamp::UNIX_EPOCH) {
            assert_eq!(crate::http::time::instant(&until.to_string(), Timestamp::UNIX_EPOCH), Ok(until));
        }
    });
}
