use mesh_images::{Digest, Export};
use serde_json::json;

use super::*;
use crate::http::filters::Filters;

/// An image of `year`. `@` in a name stands for its digest.
fn image(year: u16, names: &[&str]) -> ImageSummary {
    let digest = Digest::of(&year.to_be_bytes());
    let names: Vec<_> =
        names.iter().map(|name| normalize(&name.replace('@', &format!("@{digest}"))).unwrap()).collect();
    ImageSummary {
        digests: names.iter().map(|name| (name.clone(), digest.clone())).collect(),
        names,
        created: Some(format!("{year}-01-01T00:00:00Z")),
        labels: [("year".to_owned(), year.to_string())].into(),
        parts: [(Digest::of(b"base"), 100), (digest.clone(), 5)].into(),
        ..ImageSummary::new(digest.clone(), digest)
    }
}

#[test]
fn repo_digests_have_no_tag_and_no_duplicates() {
    let one = image(2020, &["web:1", "r:5000/web:1@", "web:2@", "r:5000/web@", "none.invalid/none@"]);
    assert_eq!(digests(&one), ["r:5000/web", "web"].map(|name| format!("{name}@{}", one.manifest)));
    assert_eq!(tags(&one), ["web:1"]);
}

#[test]
fn a_layer_of_two_images_is_shared_and_counted_once() {
    let all = [image(2020, &["a"]), image(2021, &["b"])];
    assert_eq!((all[0].bytes(), list::total_bytes(&all)), (105, 110));
    assert_eq!([&all[..], &all[..1]].map(|here| list::shared(&all[0], &list::parts(here))), [100, 0]);
}

#[test]
fn every_filter_of_the_list_selects_as_in_docker() {
    let all = [image(2020, &["nginx:1", "old:1"]), image(2021, &["me/nginx:2"]), image(2022, &["db:3@"])];
    let listed = |key: &str, value: &str| {
        let filters = Filters::parse(Some(&json!({ key: [value] }).to_string()), list::FILTERS)?;
        let rows = list::filter(&all, &filters, "2022-01-01T12:00:00Z".parse().unwrap())?;
        Ok::<String, Error>(rows.iter().map(|(_, row)| format!("[{}]", row.repo_tags.join(" "))).collect())
    };
    for (key, value, expected) in [
        ("reference", "ngin*", "[nginx:1]"),
        ("reference", "*/*:[1-3]", "[me/nginx:2]"),
        ("reference", "*", "[][nginx:1 old:1]"),
        ("reference", "[^n]??", "[old:1]"),
        ("reference", "ngin", ""),
        ("dangling", "true", "[]"),
        ("dangling", "false", "[me/nginx:2][nginx:1 old:1]"),
        ("label", "year=2021", "[me/nginx:2]"),
        ("label!", "year=2020", "[][me/nginx:2]"),
        ("before", "me/nginx:2", "[nginx:1 old:1]"),
        ("since", "me/nginx:2", "[]"),
        ("until", "24h", "[me/nginx:2][nginx:1 old:1]"),
        ("since", "none", "No such image: none:latest"),
        ("reference", "[a", "invalid filter 'reference=[a': syntax error in pattern"),
    ] {
        assert_eq!(listed(key, value).unwrap_or_else(|error| error.to_string()), expected, "{key}={value}");
    }
}

#[test]
fn the_last_tag_of_a_repository_takes_its_digests_along() {
    let id = image(2020, &[]).id.to_string();
    let pinned = format!("web@{id}");
    for (names, name, expected) in [
        (&["web:1", "web:1@", "db:1"][..], "web:1", Some(&["web:1", "web:1@"][..])),
        (&["web:1", "web:1@", "web:2"], "web:1", Some(&["web:1"])),
        (&["web:1", "web:1@"], &pinned, Some(&["web:1@"])),
        (&["web:1", "web:1@"], &id, Some(&["web:1", "web:1@"])),
        (&["web:1", "db:1"], &id, None),
    ] {
        let expected = expected.map(|names| image(2020, names).names);
        assert_eq!(remove::names_to_remove(&image(2020, names), name), expected, "{name} of {names:?}");
    }
}

#[test]
fn a_repository_saves_all_its_tags_and_an_id_saves_no_name() {
    let all = [image(2020, &["web:1", "db:1"]), image(2021, &["web:2"])];
    let named = |name: &str| Export::Named(normalize(name).unwrap());
    assert_eq!(save::exports(&all, "web"), Ok(vec![named("web:1"), named("web:2")]));
    assert_eq!(save::exports(&all, "db:1"), Ok(vec![named("db:1")]));
    assert_eq!(save::exports(&all, &all[1].id.hex()[..12]), Ok(vec![Export::Unnamed(all[1].names[0].clone())]));
    assert_eq!(save::exports(&all, "web:3"), Err(absent("web:3")));
}

#[test]
fn history_gives_sizes_only_to_steps_with_a_layer() {
    let steps = json!([{ "created_by": "ADD" }, { "created_by": "ENV", "empty_layer": true }, { "created_by": "RUN" }]);
    let details = ImageDetails { configuration: json!({ "history": steps }), layer_bytes: vec![7, 9] };
    let one = image(2020, &["web:1"]);
    let rows = inspect::history(&one, &details);
    let rows: Vec<_> = rows.iter().map(|row| format!("{} {} {}", row.id, row.created_by, row.size)).collect();
    assert_eq!(rows, [format!("{} RUN 9", one.id).as_str(), "<missing> ENV 0", "<missing> ADD 7"]);
}

#[test]
fn names_are_shown_as_people_write_them() {
    for (whole_name, short) in [
        ("docker.io/library/web:1", "web:1"),
        ("docker.io/me/web:1", "me/web:1"),
        ("10.0.0.1:5000/web:1", "10.0.0.1:5000/web:1"),
    ] {
        assert_eq!(familiar(whole_name), short);
        assert_eq!(normalize(short).as_deref(), Some(whole_name));
    }
    assert_eq!(normalize("web").as_deref(), Some("docker.io/library/web:latest"));
    assert_eq!(normalize("UPPER"), None);
}
