//! Small operations on files and their names, which all layers share.

use std::io;
use std::path::{Path, PathBuf};

/// Returns `path` with `suffix` appended to its file name.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Turns a `NotFound` error into `Ok` with the default value.
pub fn unless_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}
