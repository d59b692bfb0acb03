//! The program and the tests enable the same features, so that they share all compiled crates.

use std::collections::BTreeSet;
use std::process::Command;

/// Returns a line for each crate that these kinds of dependencies reach, with its features.
fn crates_with_features(edges: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix=none", "--format={p} {f}", "--edges", edges])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo can be started");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_tests_add_no_feature_to_a_crate_of_the_program() {
    // A crate may have other features in macros and build scripts, so also look without those.
    for edges in ["normal,build", "normal,no-proc-macro"] {
        let program = crates_with_features(edges);
        let tests = crates_with_features(&format!("{edges},dev"));
        let changed = Vec::from_iter(program.difference(&tests));
        assert!(changed.is_empty(), "add the tests' features to src/core/Cargo.toml: {changed:#?}");
    }
}
