//! The build script of `kat-cli`: finds the commit that `kat-agent version` names.
//!
//! `KAT_COMMIT` overrides the commit, for a build from a tarball. An empty value means no commit.

use std::env;
use std::path::Path;
use std::process::Command;

/// The files that the program is built from, relative to the root of the repository.
const SOURCE_PATHS: [&str; 4] = ["src", "proto", "Cargo.toml", "Cargo.lock"];
const REPOSITORY_ROOT: &str = "../..";

fn main() {
    println!("cargo::rerun-if-env-changed=KAT_COMMIT");
    let commit = env::var("KAT_COMMIT").ok().or_else(checked_out_commit).unwrap_or_default();
    println!("cargo::rustc-env=KAT_BUILT_FROM={commit}");
}

/// The commit of the checkout, followed by `-modified` if its sources have changed since.
fn checked_out_commit() -> Option<String> {
    // A tarball may be unpacked inside another project's repository.
    if !run_git(&["rev-parse", "--show-prefix"])?.is_empty() {
        return None;
    }

    let mut watched = SOURCE_PATHS.map(str::to_owned).to_vec();
    // Each commit and each checkout appends to the reflog. A dev build keeps the commit at which
    // its sources last changed, or every commit would compile the tests again.
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        for file in ["HEAD", "logs/HEAD"] {
            watched.extend(run_git(&["rev-parse", "--git-path", file]));
        }
    }

    // A missing file would make cargo run this script in every build.
    for path in watched
        .iter()
        .map(|path| Path::new(REPOSITORY_ROOT).join(path))
        .filter(|path| path.exists())
    {
        println!("cargo::rerun-if-changed={}", path.display());
    }

    let commit = run_git(&["rev-parse", "--short", "HEAD"])?;
    let changes = run_git(&[&["status", "--porcelain", "--"], &SOURCE_PATHS[..]].concat())?;
    Some(if changes.is_empty() { commit } else { format!("{commit}-modified") })
}

fn run_git(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git
        .arg("--no-optional-locks")
        .args(arguments)
        .current_dir(REPOSITORY_ROOT)
        .output()
        .ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
