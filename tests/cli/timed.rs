//! `cargo xtask bench commands` times every command of meshctl and every route of the API, or says why it does not.

const STEPS: &str = include_str!("../bench/commands/steps.txt");
/// axum cannot list its routes, so they are read from the source.
const ROUTER: &str = include_str!("../../mesh-daemon/crates/api/src/server/router.rs");

/// The words of each action that has a row or a reason.
fn listed() -> Vec<Vec<&'static str>> {
    let action = |line: &'static str| {
        let (kind, rest) = line.split_once(' ')?;
        let is_listed = matches!(kind, "one" | "all") || (kind == "never" && rest.contains(" :: "));
        is_listed.then(|| rest.split_whitespace().collect())
    };
    STEPS.lines().filter_map(action).collect()
}

fn leaves(command: &clap::Command, above: &[String]) -> Vec<Vec<String>> {
    let mut words = above.to_vec();
    words.push(command.get_name().to_owned());
    if !command.has_subcommands() {
        return vec![words];
    }
    command.get_subcommands().flat_map(|below| leaves(below, &words)).collect()
}

/// Whether a path has the route's segments, with a variable for each parameter.
fn is_of_route(path: &str, route: &str) -> bool {
    let mut segments = path.split('?').next().unwrap().split('/');
    let fits = |part: &str| {
        segments.next().is_some_and(|it| if part.starts_with('{') { it.starts_with('$') } else { it == part })
    };
    route.split('/').all(fits) && (route.contains("{*") || segments.next().is_none())
}

#[test]
fn the_benchmark_has_every_command() {
    let listed = listed();
    let is_listed = |command: &[String]| {
        let words = Vec::from_iter(command.iter().map(String::as_str));
        listed.iter().any(|action| action.starts_with(&words))
    };
    let mut missing = leaves(&mesh_daemon::cli::command(), &[]);
    missing.retain(|command| !is_listed(command));
    assert!(missing.is_empty(), "add to tests/bench/commands/steps.txt: {missing:?}");
}

#[test]
fn the_benchmark_has_every_route() {
    let (listed, mut missing) = (listed(), Vec::new());
    let routes = Vec::from_iter(ROUTER.split(".route(").skip(1));
    assert!(routes.len() > 70, "the routes have moved");
    for text in routes {
        let text = text.split("\n}").next().unwrap();
        let route = text.split('"').nth(1).unwrap();
        let is_served = |method: &&str| [' ', '.'].iter().any(|before| text.contains(&format!("{before}{method}(")));
        for method in ["get", "head", "post", "put", "patch", "delete"].into_iter().filter(is_served) {
            if !listed.iter().any(|action| action[0].eq_ignore_ascii_case(method) && is_of_route(action[1], route)) {
                missing.push(format!("{method} {route}"));
            }
        }
    }
    assert!(missing.is_empty(), "add to tests/bench/commands/steps.txt: {missing:?}");
}
