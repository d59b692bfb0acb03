//! The proof that every rule of `tidy.rs` can fail, and that none cries wolf.

use super::*;

/// What is wrong, by rule: the name of a file, its text, the line of a finding.
const WRONG: &[(&str, &str, &str, usize)] = &[
    ("floors", "src/core/store/a.rs", "//! A.\nuse crate::replica::Replica;", 2),
    ("floors", "src/core/store/a.rs", "//! A.\nuse crate::{\n    engine,\n    api,\n};", 2),
    ("floors", "src/core/store/a.rs", "//! A.\nfn f() -> crate::consensus::Core {}", 2),
    ("floors", "src/core/store/a.rs", "//! A.\nuse super::super::api::X;", 2),
    ("floors", "src/core/store/a.rs", "//! A.\nuse crate::Thing;", 2),
    ("floors", "src/server/a.rs", "//! A.\nuse kat_core::{consensus::Core};", 2),
    ("floors", "src/core/engine/a.rs", "//! A.\nuse crate::store::Store;", 2),
    ("floors", "src/wire/net/a.rs", "//! A.\nuse kat_core::store::Store;", 2),
    ("floors", "src/core/cellar/a.rs", "//! A.", 1),
    ("doors", "src/core/replica/a.rs", "//! A.\nuse raft::RawNode;", 2),
    ("doors", "src/core/engine/memory.rs", "//! A.\nfn f(db: &rocksdb::DB) {}", 2),
    ("doors", "src/core/replica/a.rs", "//! A.\nuse tonic::Status;", 2),
    ("doors", "src/core/store/a.rs", "//! A.\n#[tokio::main]\nfn f() {}", 2),
    ("bans", "src/core/store/a.rs", "//! A.\nuse std::collections::HashMap;", 2),
    ("bans", "src/core/replica/a.rs", "//! A.\nfn f() { let t = Instant::now(); }", 2),
    ("bans", "src/core/consensus/a.rs", "//! A.\nfn f() { std::thread::spawn(g); }", 2),
    ("bans", "src/core/store/a.rs", "//! A.\nfn f() { rand::random() }", 2),
    ("bans", "src/wire/api/a.rs", "//! A.\nfn f() { todo!() }", 2),
    ("bans", "tests/sim/a.rs", "//! A.\n#[ignore = \"slow\"]\nfn f() {}", 2),
    ("pins", "src/server/member/a.rs", "//! A.\nfn f() { fs::rename(a, b) }", 2),
    ("syncs", "src/server/member/a.rs", "//! A.\nfn f() { file.sync_all() }", 2),
    ("sleeps", "src/wire/api/tests.rs", "//! A.\nfn f() { thread::sleep(D) }", 2),
    ("sleeps", "src/wire/api/a.rs", "//! A.\nmod tests {\n    fn f() { sleep(D) }\n}", 3),
    ("sleeps", "tests/wire/a.rs", "//! A.\nfn f() { sleep(D) }\nfn g() { sleep(D) }", 3),
    ("opening", "src/wire/api/a.rs", "use std::fs;", 1),
    ("opening", "proto/kat/a.proto", "syntax = \"proto3\";", 1),
    ("folders", "src/wire/api/deep/a.rs", "//! A.", 1),
    ("folders", "src/core/store/c/tests.rs", "//! A.", 1),
    ("folders", "src/core/store/mod.rs", "//! A.\nmod a;", 1),
    ("folders", "src/core/store/mod.rs", "//! A.\n//!\n//! B.\nmod a;\nfn f() {}", 5),
    ("folders", "src/core/store/mod.rs", "//! A.\n//!\n//! B.\nuse a::A;", 4),
    ("names", "src/wire/api/kv_helpers.rs", "//! A.", 1),
    ("names", "src/wire/api/manager.rs", "//! A.", 1),
    ("names", "src/wire/api/api_kv.rs", "//! A.", 1),
    ("sentences", "tests/sim/a.rs", "//! A.\n#[test]\nfn test_put() {}", 3),
    ("sentences", "tests/sim/a.rs", "//! A.\n#[tokio::test]\nasync fn puts() {}", 3),
    ("marks", "src/wire/api/a.rs", "//! A.\n// TODO: more.", 2),
    ("marks", "README.md", "FIXME", 1),
    ("actors", "src/wire/api/a.rs", "//! A.\n// Nobody asks.", 2),
    ("machines", "src/wire/api/a.rs", "//! A.\nconst P: &str = \"/home/me/kat\";", 2),
    ("manifest", "Cargo.toml", "[dependencies]\n", 1),
];

/// What looks wrong and is not.
const RIGHT: &[(&str, &str)] = &[
    ("src/core/store/a.rs", "//! A.\nuse super::b;\nuse crate::{engine::Engine, store};"),
    ("src/core/consensus/a.rs", "//! A.\nuse kat_proto::kat::{log, peer};\nuse raft::RawNode;"),
    ("src/core/store/a.rs", "//! A.\nmod tests {\n    use super::super::b;\n}"),
    ("src/proto/ids.rs", "//! A.\nmod tests {\n    use super::*;\n}"),
    ("src/main.rs", "//! A.\nuse kat::cli;"),
    (
        "src/core/replica/a.rs",
        "//! A.\n// raft::RawNode, HashMap, Instant::now\nconst A: &str = \"raft::x\";",
    ),
    ("src/core/replica/a.rs", "//! A.\nuse super::raft::x;\nuse crate::consensus::raft::Y;"),
    ("src/core/replica/clock.rs", "//! A.\nfn f() { Instant::now(); }"),
    ("src/core/replica/a.rs", "//! A.\nfn f() { sleep(D) }"),
    ("src/core/store/a.rs", "//! A.\nstruct Operand; fn f() { Operand::new(); MyHashMapLike }"),
    (
        "src/core/store/a.rs",
        "//! A.\nconst A: char = '\"'; fn f<'a>(x: &'a str) { r#\"todo!()\"# }",
    ),
    ("src/core/store/b/tests.rs", "//! A."),
    ("tests/wire/a.rs", "//! A.\nfn f() { sleep(D) }"),
    ("tests/sim/a.rs", "//! A.\n#[test]\nfn what_is_put_stays() {}"),
    ("tests/sim/a.rs", "//! A.\nmacro_rules! m {\n#[test]\nfn $case() {}\n}"),
    ("README.md", "https://example.org/home/"),
];

#[test]
fn every_rule_finds_what_is_wrong() {
    for (rule, path, text, line) in WRONG {
        let found = look(path, text);
        let wanted = format!("{rule}: {path}:{line}: ");
        assert!(found.iter().any(|f| f.starts_with(&wanted)), "{wanted}{text}\n{found:?}");
        let others: Vec<_> = found.iter().filter(|f| !f.starts_with(*rule)).collect();
        assert!(others.is_empty(), "{wanted}{text}\n{others:?}");
    }
}

#[test]
fn no_rule_finds_what_is_right() {
    for (path, text) in RIGHT {
        let found = look(path, text);
        assert!(found.is_empty(), "{path}: {text}\n{found:?}");
    }
}

#[test]
fn sizes_have_a_limit_that_can_be_passed() {
    let exact = |limit: usize| format!("//! A.\n{}", "\n// Free.\nuse a;\n".repeat(limit));
    assert_eq!(rules("src/wire/api/a.rs", &exact(FILE_LINES_MAX)), [""; 0]);
    assert_eq!(rules("src/wire/api/a.rs", &exact(FILE_LINES_MAX + 1)), ["sizes"]);

    let wide = |columns: usize| format!("//! {}", "ä".repeat(columns - 4));
    assert_eq!(rules("src/wire/api/a.rs", &wide(COLUMNS_MAX)), [""; 0]);
    assert_eq!(rules("src/wire/api/a.rs", &wide(COLUMNS_MAX + 1)), ["sizes"]);

    let long = |lines: usize| {
        let body = "\n    // Free.\n    step();\n".repeat(lines - 2);
        format!("//! A.\nfn f() {{\n{body}}}\n")
    };
    assert_eq!(rules("src/wire/api/a.rs", &long(FUNCTION_LINES_MAX)), [""; 0]);
    assert_eq!(rules("src/wire/api/a.rs", &long(FUNCTION_LINES_MAX + 1)), ["functions"]);
}

#[test]
fn a_fourth_test_binary_is_refused() {
    let doors: String =
        WRAPPERS.iter().map(|(name, _)| format!("\n{} = \"1\"", name.replace('_', "-"))).collect();
    let tests = |name: &str| format!("{doors}\n[[test]]\nname = \"{name}\"\n");
    assert_eq!(rules("Cargo.toml", &tests("sim")), [""; 0]);
    assert_eq!(rules("Cargo.toml", &tests("more")), ["manifest"]);
}

#[test]
fn a_module_imports_only_those_behind_it() {
    let file = |path: &str, imported: &str| File::new(path, &format!("//! A.\nuse {imported};"));
    let below = file("src/wire/api/grpc/a.rs", "crate::api::listen::b::B");
    let above = file("src/wire/api/listen/b.rs", "crate::api::grpc::a::A");
    let beside = file("src/server/dropin/a.rs", "crate::embed::b::B");
    let other = file("src/server/embed/b.rs", "crate::embed::b::C");
    let found = modules::order(&[below, above, beside, other]);
    let places: Vec<_> = found.iter().map(|finding| finding.place.as_str()).collect();
    assert_eq!(places, ["src/server/dropin/a.rs:2", "src/wire/api/grpc/a.rs:2"]);
    let house = read_house(Path::new(env!("CARGO_MANIFEST_DIR")));
    assert_eq!(modules::unordered(&house), [""; 0]);
}

#[test]
fn a_large_circle_of_imports_is_found() {
    let circle = |count: usize| -> Vec<File> {
        let name = |number: usize| format!("src/core/store/f{}.rs", number % count);
        let text = |number: usize| format!("//! A.\nuse super::f{}::X;", (number + 1) % count);
        (0..count).map(|number| File::new(&name(number), &text(number))).collect()
    };
    assert_eq!(modules::circles(&circle(2)).len(), 0);
    assert_eq!(modules::circles(&circle(3)).len(), 1);
}

#[test]
fn every_rule_has_its_proof() {
    let proved = |rule: &str| WRONG.iter().any(|(name, ..)| *name == rule);
    let missing = RULES.iter().map(|(rule, _)| *rule).filter(|rule| !proved(rule));
    assert_eq!(
        missing.collect::<Vec<_>>(),
        ["order", "circles", "sizes", "functions"],
        "proved on their own"
    );
}

/// The findings on one file, in a house whose folders are all in order.
fn look(path: &str, text: &str) -> Vec<String> {
    let mut files = vec![File::new(path, text)];
    let layer = path.splitn(4, '/').take(3).collect::<Vec<_>>().join("/");
    let contents = format!("{layer}/mod.rs");
    if contents != path && layer != path {
        files.push(File::new(&contents, "//! A.\n//!\n//! B."));
    }
    files.push(File::new("src/core/store/b.rs", "//! B."));
    for root in ["src/lib.rs", "src/proto/lib.rs", "src/server/lib.rs"] {
        files.push(File::new(root, "//! A.\n//!\n//! B."));
    }
    inspect(&files).into_iter().filter(|f| f.contains(&format!(": {path}:"))).collect()
}

fn rules(path: &str, text: &str) -> Vec<String> {
    let found = look(path, text);
    found.iter().filter_map(|f| f.split_once(": ")).map(|(rule, _)| rule.to_owned()).collect()
}
