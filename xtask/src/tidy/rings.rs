//! Modules of a crate do not import each other in a ring. A module and those below it may: they are one unit.

use super::Finding;
use super::source::{SourceFile, Token};
use std::collections::{BTreeMap, BTreeSet};

/// The rings that stay: the crate, all modules of the ring, and the reason.
const ALLOWED: &[(&str, &str, &str)] = &[
    ("mesh-common", "abi, addr, flow_view", "the macros of `abi` declare the types that its `Value` prints"),
    (
        "mesh-daemon/crates/cli",
        "stack::compose::extends, stack::compose::project",
        "a file extends files that it loads",
    ),
    ("mesh-daemon/crates/datapath", "growth, reconcile", "growth is a step of reconciliation, and has its error type"),
    ("mesh-daemon/crates/model", "container, extension", "a spec holds its extensions, which are applied to the spec"),
    ("mesh-daemon/crates/model", "schedule, service", "a service holds the status that its schedule advances"),
    (
        "mesh-daemon/crates/store",
        "change, error, lineage, object, proposer, state, table, watch",
        "objects, their tables and the changes to both are generated from one list",
    ),
];

/// The path of a module in its crate.
type Module<'a> = Vec<&'a str>;
type Graph<'a> = BTreeMap<Module<'a>, BTreeSet<Module<'a>>>;

pub(super) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let mut crates = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (file, (root, module)) in files.iter().filter_map(|file| Some((file, module(&file.path)?))) {
        crates.entry(root).or_default().insert(module, file);
    }
    let mut findings = Vec::new();
    for (root, modules) in &crates {
        for ring in rings(&graph(modules)) {
            let names = Vec::from_iter(ring.iter().map(|module| module.join("::"))).join(", ");
            if !ALLOWED.iter().any(|(its_root, its_names, _)| its_root == root && *its_names == names) {
                let what =
                    format!("these modules import each other in a ring: {names}; move what they share below them");
                findings.extend(ring.first().map(|first| Finding { path: modules[first].path.clone(), line: 0, what }));
            }
        }
    }
    findings
}

/// The directory of a file's crate, and its module. Tests may import anything.
fn module(path: &str) -> Option<(&str, Module<'_>)> {
    let (root, rest) = path.strip_suffix(".rs")?.split_once("/src/")?;
    let module = Vec::from_iter(rest.split('/').filter(|name| !["mod", "lib", "main"].contains(name)));
    module.iter().all(|name| !["tests", "fuzz", "bin"].contains(name)).then_some((root, module))
}

fn graph<'a>(modules: &BTreeMap<Module<'a>, &'a SourceFile>) -> Graph<'a> {
    let imports = |own: &Module<'a>, file: &'a SourceFile| {
        let tokens = file.tokens();
        let is_test = |it: &[Token<'_>]| {
            let texts = Vec::from_iter(it.iter().map(|token| token.text));
            texts.starts_with(&["#", "[", "test", "]"]) || texts == ["mod", "tests", "{", "use"]
        };
        let tokens = &tokens[..tokens.windows(4).position(is_test).unwrap_or(tokens.len())];
        let mut paths = Vec::new();
        for (at, token) in tokens.iter().enumerate().filter(|(at, _)| *at == 0 || tokens[at - 1].text != ":") {
            if ["crate", "super"].contains(&token.text) {
                read_tree(&tokens[at..], own.clone(), &mut paths);
            }
        }
        let known = |path: Module<'a>| {
            (0..=path.len()).rev().map(|len| path[..len].to_vec()).find(|it| modules.contains_key(it))
        };
        paths.into_iter().filter_map(known).filter(|it| !it.starts_with(own) && !own.starts_with(it)).collect()
    };
    modules.iter().map(|(module, file)| (module.clone(), imports(module, file))).collect()
}

/// Adds the paths of a use tree that begins at `path`. Returns the tokens behind it.
fn read_tree<'a, 'b>(
    mut tokens: &'b [Token<'a>],
    mut path: Module<'a>,
    paths: &mut Vec<Module<'a>>,
) -> &'b [Token<'a>] {
    while let [first, rest @ ..] = tokens {
        tokens = rest;
        match first.text {
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "{" => loop {
                tokens = read_tree(tokens, path.clone(), paths);
                let end = tokens.iter().position(|it| [",", "}"].contains(&it.text)).unwrap_or(tokens.len());
                match &tokens[end..] {
                    [comma, brace, rest @ ..] if (comma.text, brace.text) == (",", "}") => return rest,
                    [comma, rest @ ..] if comma.text == "," => tokens = rest,
                    rest => return rest.get(1..).unwrap_or_default(),
                }
            },
            name => path.push(name),
        }
        match tokens {
            [one, two, rest @ ..] if (one.text, two.text) == (":", ":") => tokens = rest,
            _ => break,
        }
    }
    paths.push(path);
    tokens
}

/// The strongly connected components of more than one module.
fn rings<'a>(graph: &Graph<'a>) -> BTreeSet<BTreeSet<Module<'a>>> {
    let reached = |from: &Module<'a>| {
        let (mut seen, mut open) = (BTreeSet::new(), Vec::from_iter(&graph[from]));
        while let Some(module) = open.pop() {
            if seen.insert(module.clone()) {
                open.extend(&graph[module]);
            }
        }
        seen
    };
    let closure: Graph<'a> = graph.keys().map(|module| (module.clone(), reached(module))).collect();
    let ring = |(own, others): (&Module<'a>, &BTreeSet<Module<'a>>)| {
        others.iter().filter(|other| closure[*other].contains(own)).cloned().collect::<BTreeSet<_>>()
    };
    closure.iter().map(ring).filter(|ring| !ring.is_empty()).collect()
}

#[test]
fn a_ring_is_found_however_its_imports_are_spelt() {
    for (of_b, expected) in [
        ("use crate::a::A;", Some("a, x::b")),
        ("use crate::{c::{self, C as D}, a,};", Some("a, x::b")),
        ("fn f() { super::super::a::g() }", Some("a, x::b")),
        ("use super::y;", Some("a, x::b, x::y")),
        ("use crate::c::a; pub(crate) use super::X; // crate::a", None),
        ("#[cfg(test)]\nmod tests {\n    use crate::a;\n}", None),
    ] {
        let files = [
            ("a", "use crate::x::b::B;"),
            ("c", ""),
            ("x/mod", "use self::b::B;"),
            ("x/b", of_b),
            ("x/y", "use crate::a;"),
        ];
        let files = files.map(|(name, text)| SourceFile::new(&format!("one/src/{name}.rs"), text.into()));
        let found = check(&files);
        assert_eq!(
            found.first().and_then(|it| it.what.split([';']).next()?.split("ring: ").nth(1)),
            expected,
            "{of_b}"
        );
    }
}
