//! [`Order`]: changes of files, each of which must be durable before the next one begins.
//!
//! A disk may write the changes between two syncs in any order, even within one directory. A cut
//! cannot try all of those orders, so a test names the ones that a procedure depends on.
//!
//! A change is `create PATH` for a name, `write PATH` for a name with its contents, or
//! `remove PATH`. A rename removes one name and creates another. PATH is the end of a path, and
//! each of its names may have one `*`.

use std::path::{Path, PathBuf};

/// The last change of an order whose other changes must be durable at the end of the procedure.
pub(crate) const END: &str = "end";

/// A kind of change.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Verb {
    Create,
    Write,
    Remove,
}

/// The changes that a test expects, and how far the program has come with them.
pub(super) struct Order {
    changes: Vec<String>,
    /// The number of changes that have begun.
    begun: usize,
    violation: Option<String>,
}

impl Order {
    pub(super) fn new(changes: &[&str]) -> Order {
        Order {
            changes: changes.iter().map(|it| (*it).to_owned()).collect(),
            begun: 0,
            violation: None,
        }
    }

    /// Looks for the next changes. `find_unsynced` returns a path with such an unsynced change.
    pub(super) fn observe(
        &mut self,
        is_end: bool,
        find_unsynced: impl Fn(Verb, &str) -> Option<PathBuf>,
    ) {
        let find = |change: &str| match change.split_once(' ') {
            Some(("create", pattern)) => find_unsynced(Verb::Create, pattern),
            Some(("write", pattern)) => find_unsynced(Verb::Write, pattern),
            Some(("remove", pattern)) => find_unsynced(Verb::Remove, pattern),
            _ if change == END => is_end.then(PathBuf::new),
            _ => panic!("`{change}` is no change"),
        };

        while let Some(next) = self.changes.get(self.begun).filter(|next| find(next).is_some()) {
            if let Some(previous) = self.changes[..self.begun].last()
                && let Some(path) = find(previous)
            {
                let path = path.display();
                self.violation = Some(format!("`{previous}` is not synced at `{next}`: {path}"));
            }
            self.begun += 1;
        }
    }

    /// Returns the change that began too early, or after a whole procedure, one that never began.
    pub(super) fn failure(&self, is_whole: bool) -> Option<String> {
        let missing = self.changes.get(self.begun).filter(|_| is_whole);
        let missing = missing.map(|it| format!("`{it}` is missing from {:?}", self.changes));
        self.violation.clone().or(missing)
    }
}

/// Returns whether a path ends in the names of a pattern.
pub(super) fn matches(pattern: &str, path: &Path) -> bool {
    let mut names = path.iter().rev().map(|name| name.to_string_lossy());
    pattern.rsplit('/').all(|wanted| {
        names.next().is_some_and(|name| match wanted.split_once('*') {
            Some((start, end)) => name.strip_prefix(start).is_some_and(|it| it.ends_with(end)),
            None => name == wanted,
        })
    })
}
