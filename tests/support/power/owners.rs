//! The files of a member that has its own user, for commands that root runs.

use std::path::Path;
use std::process::Command;

use crate::support::skip::skip;

const USER: &str = "65534";

/// Gives a directory and its contents to an ordinary user. Without root, it skips the test and
/// returns false.
pub(crate) fn give_to_user(directory: &Path) -> bool {
    if !rustix::process::geteuid().is_root() {
        skip("needs root");
        return false;
    }
    assert!(Command::new("chown").args(["-R", USER]).arg(directory).status().unwrap().success());
    true
}

/// Fails unless that user has a directory and all its contents.
pub(crate) fn assert_owned_by_user(directory: &Path) {
    let found = Command::new("find").arg(directory).args(["!", "-uid", USER]).output().unwrap();
    assert!(found.status.success() && found.stdout.is_empty(), "{found:?}");
}
