//! The two promises of a release: its programs keep working, and its data keeps opening.
//!
//! `tests/released/<commit>/` holds what a release wrote and answered. Those files never change.
//! Each release and each new format adds a directory, with `tests/released/record.sh`.
//!
//! - `data.rs` opens the data directories, the snapshot and the `cluster.kat` of each release.
//! - `interface.rs` checks that no command, flag, field, code, route or metric is gone.
//! - `interrupted.rs` continues on a directory that the last release has left in a procedure.
//! - `log_fields.rs` pins the fields of log entries, which all releases must read alike.
//!
//! The rolling upgrade from the program of a release is in `cluster/upgrading.rs`.

mod data;
mod interface;
mod interrupted;
mod log_fields;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::process::Folder;

/// What a release, or the first commit with a format, has left in `tests/released/`.
#[derive(Clone, Copy)]
struct Release {
    commit: &'static str,
    /// Selects its addresses and ports, as in `record.sh`.
    slot: u16,
}

const FIRST: Release = Release { commit: "fe73450", slot: 0 };
const V0_2_0: Release = Release { commit: "6331b73", slot: 1 };
const V0_3_0: Release = Release { commit: "2fb16c8", slot: 2 };
const V0_4_0: Release = Release { commit: "3e35c1e", slot: 3 };
const V0_5_0: Release = Release { commit: "d1b538d", slot: 4 };
const V0_6_0: Release = Release { commit: "6af4e7c", slot: 5 };
const V0_7_0: Release = Release { commit: "c6eb3f0", slot: 6 };
const RELEASES: [Release; 7] = [FIRST, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0, V0_7_0];
/// The first commit with format 2, which only a member that was taken over has.
const FORMAT_2: Release = Release { commit: "05773b7", slot: 0 };
/// The first commit with format 3, whose raft log is in segments.
const FORMAT_3: Release = Release { commit: "29311de", slot: 0 };
/// The first commit with format 4, whose large values are split.
const FORMAT_4: Release = Release { commit: "cbf79ee", slot: 0 };
/// The first commit with all of format 5, whose raft log has compressed values.
const FORMAT_5: Release = Release { commit: "14bb9bd", slot: 0 };
/// The first recording of a log whose last segment ends in `.open`, also during a migration.
const OPEN_LOG: Release = Release { commit: "373fb51", slot: 7 };

impl Release {
    fn file(self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(self.commit).join(name)
    }

    /// A URL of its member with this number.
    fn url(self, number: u8, port: u16) -> String {
        format!("http://127.73.{}.{number}:{port}", 45 + self.slot)
    }
}

/// A command of a `kat-agent` that finds no files but those of a folder.
fn command(program: &Path, folder: &Folder, arguments: &[&str]) -> Command {
    let mut command = folder.command(program);
    command.args(arguments);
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
