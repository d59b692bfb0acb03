//! The limit of open files: raised as far as the system allows, and checked before
//! a member starts.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::errors::{Kind, Report};

/// A member refuses to start if its open file limit is at or below this number: the storage engines
/// and the listeners alone need about as many files. etcd uses the same number.
const REFUSED_OPEN_FILES_MAX: u64 = 150;

/// Raises the open file limit to the hard limit. Each client needs a file descriptor, and the usual
/// soft limit of 1024 is meant for programs that use `select`.
pub fn raise_open_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum {
        let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        // The process works with the lower limit, too; it accepts fewer connections.
        raised.unwrap_or_else(|why| tracing::debug!(%why, "cannot raise the open file limit"));
    }
}

/// Fails if the open file limit is too low for a member. Without this check, the shortage would
/// show later as a misleading error, such as a port in use or a damaged store.
pub fn check_open_files() -> Result<(), Report> {
    check_open_file_limit(getrlimit(Resource::Nofile).current)
}

fn check_open_file_limit(limit: Option<u64>) -> Result<(), Report> {
    let Some(limit) = limit.filter(|limit| *limit <= REFUSED_OPEN_FILES_MAX) else { return Ok(()) };
    let what = format!("this process may have only {limit} files open");
    let fix = "raise the limit: ulimit -n 65536, or LimitNOFILE=65536 in the service unit";
    let why = "file descriptor limit of etcd process is too low; please set higher";
    Err(Kind::IO.report(what, fix).because(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_few_descriptors_are_named_as_such() {
        assert_eq!(
            (check_open_file_limit(None), check_open_file_limit(Some(256))),
            (Ok(()), Ok(()))
        );
        let refused = check_open_file_limit(Some(64)).unwrap_err();
        assert_eq!(refused.exit, 1, "a supervisor may try again");
        assert!(refused.what.contains("64 files") && refused.fix.contains("LimitNOFILE"));
    }
}
