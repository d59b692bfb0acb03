//! The build script of `kat-cli`: finds the commit that `kat-agent version` names.
//!
//! `KAT_COMMIT` overrides the commit, for a build from a tarball. An empty value means no commit.

use std::env;
use std::path::Path;
use std::process::Command;

/// The files that the program is built from, relative to the root of the repository.
const SOURCES: [&str; 4] = ["src", "proto", "Cargo.toml", "Cargo.lock"];
const ROOT: &str = "../..";

fn main() {
    println!("cargo::rerun-if-env-changed=KAT_COMMIT");
    let commit = env::var("KAT_COMMIT").ok().or_else(checked_out).unwrap_or_default();
    println!("cargo::rustc-env=KAT_BUILT_FROM={commit}");
}

/// The commit of the checkout, followed by `-modified` if its sources have changed since.
fn checked_out() -> Option<String> {
    // A tarball may be unpacked inside another project's repository.
    if !git(&["rev-parse", "--show-prefix"])?.is_empty() {
        return None;
    }
    let mut watched = SOURCES.map(str::to_owned).to_vec();
    // Each commit and each checkout appends to the reflog.
    for file in ["HEAD", "logs/HEAD"] {
        watched.extend(git(&["rev-parse", "--git-path", file]));
    }
    // A missing file would make cargo run this script in every build.
    for path in watched.iter().map(|path| Path::new(ROOT).join(path)).filter(|path| path.exists()) {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    let commit = git(&["rev-parse", "--short", "HEAD"])?;
    let changes = git(&[&["status", "--porcelain", "--"], &SOURCES[..]].concat())?;
    Some(if changes.is_empty() { commit } else { format!("{commit}-modified") })
}

fn git(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.arg("--no-optional-locks").args(arguments).current_dir(ROOT).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
