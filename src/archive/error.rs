//! [`Error`]: the failures of the archive, by what the operator has to do.

use std::{fmt, io};

use serde::{Deserialize, Serialize};

use crate::names::Name;
use kat_core::store::SnapshotPostponed;
use kat_proto::report::{Kind, Report};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// A setting or an argument is wrong.
    Usage,
    /// The bucket or the cluster does not answer.
    Unreachable,
    /// The credentials or the permissions do not suffice.
    Denied,
    /// A disk, the bucket or the store is full.
    Full,
    /// The key is missing or wrong.
    Key,
    /// An object is missing, corrupt or swapped, or the archive differs from the store.
    Damaged,
    /// The archive does not cover the requested time or revision.
    NotCovered,
    /// The state of the cluster does not allow the undo.
    Unsafe,
    Interrupted,
    Io,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{what}")]
pub struct Error {
    pub fault: Fault,
    pub what: String,
    pub fix: String,
    /// The object that cannot be read.
    #[serde(skip)]
    pub(crate) object: Option<Box<Name>>,
    /// Whether the upload of a base snapshot was aborted so that a nearly full store could free
    /// space.
    #[serde(skip)]
    pub(crate) is_postponed: bool,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Fault {
    pub fn error(self, what: impl Into<String>, fix: impl Into<String>) -> Error {
        Error { fault: self, what: what.into(), fix: fix.into(), object: None, is_postponed: false }
    }
}

impl Error {
    /// Converts an I/O error that occurred during `action`. An error of this crate that is wrapped
    /// in `why` is returned unchanged.
    pub fn io(action: impl fmt::Display, why: &io::Error) -> Error {
        use io::ErrorKind::{PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        let (fault, fix) = match why.kind() {
            StorageFull | QuotaExceeded => (Fault::Full, "free space there"),
            PermissionDenied | ReadOnlyFilesystem => (Fault::Denied, "correct the permissions"),
            _ => (Fault::Io, "check the path and its disk"),
        };
        if SnapshotPostponed::causes(why) {
            let fix = "wait a minute for the next attempt, or free space on that disk";
            let error = Fault::Full.error(format!("a base is postponed: {why}"), fix);
            return Error { is_postponed: true, ..error };
        }
        Error::downcast_from_io(why)
            .unwrap_or_else(|| fault.error(format!("cannot {action}: {why}"), fix))
    }

    pub(crate) fn downcast_from_io(why: &io::Error) -> Option<Error> {
        why.get_ref()?.downcast_ref::<Error>().cloned()
    }

    pub(crate) fn damaged_object(name: impl fmt::Display, why: impl fmt::Display) -> Error {
        let fix = "put the object back, or choose a revision that does not need it: see \
                   kat-agent archive status";
        Fault::Damaged.error(format!("the object {name} is damaged: {why}"), fix)
    }

    /// Records `name` as the unreadable object, if the fault is damage or a wrong key.
    pub(crate) fn with_unreadable_object(self, name: &Name) -> Error {
        let is_own = matches!(self.fault, Fault::Damaged | Fault::Key);
        Error { object: self.object.or(is_own.then(|| Box::new(name.clone()))), ..self }
    }

    /// Returns whether a write failed for lack of space. False for a base snapshot that was
    /// postponed to spare the store's disk.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.fault == Fault::Full && !self.is_postponed
    }

    pub(crate) fn interrupted() -> Error {
        Fault::Interrupted.error("the work on the archive was interrupted", "try again")
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        io::Error::other(error)
    }
}

impl From<Error> for Report {
    fn from(error: Error) -> Report {
        let kind = match error.fault {
            Fault::Usage => Kind::USAGE,
            Fault::Unreachable => Kind::UNREACHABLE,
            Fault::Denied => Kind::NO_ACCESS,
            Fault::Full => Kind::NO_SPACE,
            Fault::Key => Kind::ARCHIVE_KEY,
            Fault::Damaged => Kind::ARCHIVE_DAMAGED,
            Fault::NotCovered => Kind::NOT_ARCHIVED,
            Fault::Unsafe => Kind::UNSAFE,
            Fault::Interrupted => Kind::INTERRUPTED,
            Fault::Io => Kind::IO,
        };
        kind.report(error.what, error.fix)
    }
}
