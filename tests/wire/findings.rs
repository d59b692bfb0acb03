//! Known bugs of etcd that need real processes to show that kat does not have them.
//!
//! `findings.md` lists all such bugs, each with its tests or a reason. This file checks that list.

mod limits;
mod restarts;

use std::fs;
use std::path::Path;

use crate::rows::{is_test, tables};

fn read(file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    fs::read_to_string(path).unwrap_or_else(|why| panic!("{file}: {why}"))
}

/// Tells whether a test exists: one of this program, or `file.rs::name` of another.
fn exists(test: &str) -> bool {
    let Some((file, name)) = test.split_once(".rs::") else { return is_test(test) };
    let (text, head) = (read(&format!("{file}.rs")), format!("fn {name}("));
    let is_marked = |line: &str| line.contains("#[test]") || line.contains("#[tokio::test");
    let mut pairs = text.lines().zip(text.lines().skip(1));
    pairs.any(|(above, line)| is_marked(above) && line.contains(&head))
}

#[test]
fn each_finding_names_a_test_or_a_reason() {
    let text = read("tests/wire/findings.md");
    let rows: Vec<_> = tables(&text).into_iter().flat_map(|(_, rows)| rows).collect();
    assert!(!rows.is_empty());
    for (finding, tests) in rows {
        if let Some(reason) = tests.strip_prefix("none: ") {
            assert!(reason.len() > 20, "{finding}: {reason}");
            continue;
        }
        for test in tests.split(", ") {
            assert!(exists(test.trim_matches('`')), "{finding}: there is no test {test}");
        }
    }
}
