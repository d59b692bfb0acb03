//! [`Leadership`] and [`Lock`]: the handles that the winner of an election or a lock holds.

use std::ops::Deref;

use tokio_util::sync::CancellationToken;

use crate::error::Result;
use crate::lease::{Lease, LostReason};
use crate::types::Compare;
use kat_proto::ids::{LeaseId, Revision};

/// The leadership that a candidate has won. Dropping the last clone resigns.
///
/// After [`StateStore::campaign`](crate::StateStore::campaign), the client holds a clone too.
/// A `move` block that names only a field, such as `lost`, does not keep the leadership.
#[derive(Clone, Debug)]
pub struct Leadership {
    /// Cancelled when leadership ends, for whatever reason.
    pub lost: CancellationToken,
    /// The election key.
    pub key: String,
    /// The revision at which the election key was created. The key is never rewritten.
    pub create_revision: Revision,
    /// The lease that the election key is attached to.
    pub lease_id: LeaseId,
    /// The leader's name, which is the value of the election key.
    pub leader_id: String,
    pub(crate) lease: Lease,
}

impl Leadership {
    /// Returns why the leadership ended; `None` while it lasts.
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.lease.tenure.lost_reason()
    }

    /// Returns a fencing condition: a transaction with it succeeds only while this leader's
    /// election key exists.
    pub fn fence(&self) -> Compare {
        Compare { key: self.key.clone(), expected_version: self.create_revision }
    }

    /// Cancels `lost`, and then waits until the next candidate can win.
    pub async fn resign(&self) -> Result<()> {
        self.lease.release().await
    }
}

/// The [`Leadership`] of a named election. The client keeps no clone of it. A `move` block captures
/// the whole value, even if the block names only a field.
#[derive(Clone, Debug)]
#[must_use = "dropping it resigns"]
pub struct Elected(pub(crate) Leadership);

impl Deref for Elected {
    type Target = Leadership;

    fn deref(&self) -> &Leadership {
        &self.0
    }
}

/// A lock that is held. Dropping the last clone unlocks it.
#[derive(Clone, Debug)]
#[must_use = "dropping a lock unlocks it"]
pub struct Lock {
    /// Cancelled when the lock is no longer held, for whatever reason.
    pub lost: CancellationToken,
    pub(crate) held: Elected,
}

impl Lock {
    /// Returns why the lock was lost; `None` while it is held.
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.held.lost_reason()
    }

    /// Returns a fencing condition: a transaction with it succeeds only while the holder's lock key
    /// exists.
    pub fn fence(&self) -> Compare {
        self.held.fence()
    }

    /// Cancels `lost`, and then waits until the next caller can take the lock.
    pub async fn unlock(&self) -> Result<()> {
        self.held.resign().await
    }
}

/// Makes a `move` block capture the whole lock, even if the block names only `lost`.
impl Drop for Lock {
    fn drop(&mut self) {}
}
