//! The two promises of a release: its programs keep working, and its data keeps opening.
//!
//! `tests/released/COMMIT/` holds what a release wrote and answered. Those files never change. A
//! release with a new format adds a directory, with `tests/released/record.sh`.
//!
//! - `data.rs` opens the data directories, the snapshot and the `cluster.kat` of each release.
//! - `interface.rs` checks that no command, flag, field, code, route or metric is gone.
//! - `items.rs` compiles only while every public item has its path.
//!
//! The rolling upgrade from the program of a release is in `cluster/upgrading.rs`.

mod data;
mod interface;
mod items;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::process::Folder;

/// The commit of the release that the tests check.
const RELEASE: &str = "fe73450";
/// The first commit with format 2, which only a member that was taken over has.
const FORMAT_2: &str = "05773b7";
/// The first commit with format 3, whose raft log is in segments.
const FORMAT_3: &str = "29311de";

/// The path of a file that a release has left: `COMMIT/NAME`, or `NAME` for its first commit.
fn recorded(name: &str) -> PathBuf {
    let first = if name.starts_with("migrated") { FORMAT_2 } else { RELEASE };
    let (commit, name) = name.split_once('/').unwrap_or((first, name));
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(commit).join(name)
}

/// A command of a `kat-agent` that finds no files but those of a folder.
fn command(program: &Path, folder: &Folder, arguments: &[&str]) -> Command {
    let state = format!("{}:{}", folder.path("kat-agent").display(), folder.path("kat").display());
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .env("HOME", folder.path("home"))
        .env("STATE_DIRECTORY", state)
        .env("RUNTIME_DIRECTORY", folder.path("run"))
        .current_dir(folder.path(""))
        .stdin(Stdio::null());
    command
}

/// The program under test.
fn kat() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_kat-agent"))
}

/// Runs a command that must succeed, and returns its standard output.
fn printed(command: &mut Command) -> String {
    let output = command.output().expect("the program can be started");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
