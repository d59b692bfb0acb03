//! Checks `rows.md`, the list of what etcd does: each row names a test, or says why there
//! is none.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

/// The paths of all tests of this program, as it lists them itself.
static TESTS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let program = std::env::current_exe().expect("the program has a path");
    let output = Command::new(program).arg("--list").output().expect("it can be started");
    let list = String::from_utf8(output.stdout).expect("names are text");
    list.lines().filter_map(|line| Some(format!("::{}::", line.strip_suffix(": test")?))).collect()
});

/// Whether there is a test, or a comparison, with this path or the end of a path.
pub(crate) fn is_test(path: &str) -> bool {
    TESTS.iter().any(|test| test.contains(&format!("::{path}::")))
}

/// The tables of `rows.md`: their headings, and their rows of two cells.
pub(crate) fn tables(text: &str) -> Vec<(&str, Vec<(&str, &str)>)> {
    let table = |section| {
        let lines = str::lines(section);
        let rows = lines.filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
        let cells = rows.map(|row| row.split_once(" | ").unwrap_or((row, "")));
        (section.lines().next().unwrap_or_default(), cells.skip(1).collect())
    };
    text.split("\n## ").skip(1).map(table).collect()
}

#[test]
#[allow(clippy::print_stdout, reason = "the counts are for readers")]
fn each_row_names_a_test_or_a_reason() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/wire/rows.md");
    let text = fs::read_to_string(file).expect("rows.md can be read");
    for (heading, rows) in tables(&text) {
        assert!(!rows.is_empty(), "{heading} has no rows");
        let (untested, tested): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|(_, tests)| tests.starts_with("none: "));
        println!("{heading}: {} tested, {} not", tested.len(), untested.len());
        for (what, reason) in untested {
            assert!(reason.len() > 20, "{what}: {reason}");
        }
        for (what, tests) in tested {
            for test in tests.split(", ") {
                assert!(is_test(test.trim_matches('`')), "{what}: there is no test {test}");
            }
        }
    }
}
