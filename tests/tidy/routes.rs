//! Checks that the table in `src/wire/routes.md` says of every HTTP route who may call it.

use std::collections::BTreeSet;
use std::path::Path;

use super::scanner::{File, read_house};

/// The listeners on which the routes of a folder can be.
const LISTENERS: &[(&str, &[&str])] = &[
    ("src/wire/transport/", &["peer"]),
    ("src/server/", &["peer"]),
    ("src/wire/api/proxy/", &["proxy"]),
    ("src/wire/api/", &["client", "peer"]),
    ("src/ops/dashboard/", &["page"]),
    ("src/node/page.rs", &["page", "admin"]),
    ("src/node/", &["admin", "join", "peer"]),
];

/// Returns the paths that the first argument of `route` stands for: a literal, a constant, a
/// constant with a parameter, or a variable for all paths in the file.
fn paths(files: &[File], file: &File, argument: &str) -> Vec<String> {
    if argument.starts_with('"') {
        return vec![argument.trim_matches('"').to_owned()];
    }
    if let Some((name, rest)) =
        argument.strip_prefix("&format!(\"{").and_then(|it| it.split_once('}'))
    {
        let rest = rest.trim_end_matches("\")").replace("{{", "{").replace("}}", "}");
        return paths(files, file, name).into_iter().map(|path| path + &rest).collect();
    }
    if argument == "path" {
        let starts = file.text.match_indices("\"/").filter(|(at, _)| !file.is_test(*at));
        let literals = starts.filter_map(|(at, _)| file.text[at + 1..].split('"').next());
        let is_route = |it: &&str| it.starts_with("/v3") || file.path.contains("dashboard");
        return literals.filter(is_route).map(str::to_owned).collect();
    }
    let (module, name) = argument.rsplit_once("::").unwrap_or(("", argument));
    let head = format!("const {name}: &str = ");
    let defines =
        |it: &&File| it.path.ends_with(&format!("{module}.rs")) && it.text.contains(&head);
    let nearness =
        |it: &&File| it.path.bytes().zip(file.path.bytes()).take_while(|(a, b)| a == b).count();
    let source = files.iter().filter(defines).max_by_key(nearness);
    let value = source.and_then(|it| it.text.split_once(&head)?.1.split(';').next());
    value.map(|value| paths(files, file, value)).unwrap_or_default()
}

#[test]
fn every_route_has_a_row_and_every_row_a_route() {
    let files = read_house(Path::new(env!("CARGO_MANIFEST_DIR")));
    let page = files.iter().find(|file| file.path == "src/wire/routes.md").unwrap();
    let mut rows = Vec::new();
    for row in page.text.split_once("| listener | routes |").unwrap().1.lines().skip(2) {
        let [_, listener, paths, caller, ..] = row.split('|').collect::<Vec<_>>()[..] else {
            break;
        };
        assert!(page.text.contains(&format!("\n|{caller}|")), "an unknown caller: {row}");
        rows.extend(paths.split('`').skip(1).step_by(2).map(|path| (listener, path)));
    }
    let mut unused: BTreeSet<_> = rows.iter().map(|(_, path)| *path).collect();
    for file in files.iter().filter(|file| file.is_source()) {
        for (at, call) in file.code.match_indices(".route(").filter(|(at, _)| !file.is_test(*at)) {
            let argument = file.text[at + call.len()..].split(',').next().unwrap().trim();
            let (_, listeners) = LISTENERS.iter().find(|it| file.path.starts_with(it.0)).unwrap();
            let found = paths(&files, file, argument);
            assert!(!found.is_empty(), "{}: cannot read the route {argument}", file.path);
            for path in found {
                let is_row = |row: &(&str, &str)| {
                    row.1 == path && listeners.iter().any(|it| row.0.contains(it))
                };
                assert!(rows.iter().any(is_row), "{}: add {path} to src/wire/routes.md", file.path);
                unused.remove(&*path);
            }
        }
    }
    assert!(unused.is_empty(), "no route has these paths: {unused:?}");
}
