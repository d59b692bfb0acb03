//! Reads a token from a file or from standard input.
//!
//! The file may hold the token alone or the whole output of `kat-agent token create`, as text or
//! JSON, in any encoding that `kat_proto::small_file` decodes.

use std::io;
use std::path::Path;

use kat_proto::small_file::{self, SECRET_BYTES_MAX};
use kat_server::errors::Report;

/// Returns the text of a file with a token or a password, or of standard input for `-`.
pub fn read(file: &Path) -> io::Result<String> {
    if file == Path::new("-") {
        small_file::decode(&small_file::read_from(io::stdin(), SECRET_BYTES_MAX)?)
    } else {
        small_file::read_text(file, SECRET_BYTES_MAX)
    }
}

/// Returns the error for an unreadable token file. `named_by` is the flag or field that names it.
pub fn unreadable(file: &Path, why: &io::Error, named_by: &str) -> Report {
    let what = format!("cannot read the token from {}: {why}", file.display());
    Report::usage(what, format!("correct {named_by}"))
}
