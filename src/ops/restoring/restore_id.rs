//! [`RestoreId`]: the word with which all hosts restore the same cluster.
//!
//! The first host chooses the revision. The cluster ID is a hash of that, the time, the snapshot,
//! the members, and the first host's name. So members of different restores refuse each other, and
//! a host notices another file or a mistyped line before it changes anything.

use std::fmt;
use std::str::FromStr;

use kat_core::store::Sha256;
use kat_proto::ids::{ClusterId, MemberId};
use kat_server::dropin::format_initial_cluster;
use kat_server::member::{NamedMembers, Origin};

/// The value of `--restore-id`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreId {
    /// The revision at which the restored cluster begins.
    pub revision: i64,
    /// The time of the first host's command, in microseconds since 1970.
    pub(super) begun: i64,
    pub(super) cluster: u64,
    /// The first host's `--initial-cluster-token`.
    pub(super) token: String,
}

impl RestoreId {
    /// Computes the cluster ID from the other fields, the hash of the snapshot, the members, and
    /// the name of the `first` member.
    pub(super) fn derive_cluster(
        &self,
        snapshot: &Sha256,
        members: &NamedMembers,
        first: &str,
    ) -> u64 {
        let RestoreId { revision, begun, token, .. } = self;
        let rest =
            format!("{revision} {begun} {token} {first} {}", format_initial_cluster(members));
        let mut hash = snapshot.clone();
        hash.update(rest.as_bytes());
        u64::from_be_bytes(*hash.finish().first_chunk().expect("the hash has 32 bytes"))
    }

    /// Returns the IDs of the member `name`. Member IDs are those of a bootstrap, so that a member
    /// which later loses its disk finds itself in its peers' lists, and does not bootstrap again.
    pub(super) fn origin(&self, name: &str, members: &NamedMembers) -> Origin {
        let own = MemberId::derived(&members[name], &self.token);
        let mut origin = Origin::for_initial_member(own, members, &self.token);
        origin.identity.cluster = ClusterId(self.cluster);
        origin.genesis.cluster = ClusterId(self.cluster);
        origin
    }
}

impl fmt::Display for RestoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RestoreId { revision, begun, cluster, token } = self;
        write!(f, "{revision}-{begun:x}-{cluster:x}-{token}")
    }
}

impl FromStr for RestoreId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<RestoreId, Self::Err> {
        let mut parts = text.splitn(4, '-');
        let mut parse = || {
            Some(RestoreId {
                revision: parts.next()?.parse().ok()?,
                begun: i64::from_str_radix(parts.next()?, 16).ok()?,
                cluster: u64::from_str_radix(parts.next()?, 16).ok()?,
                token: parts.next()?.to_owned(),
            })
        };
        parse().ok_or("copy the whole line that the first host has printed")
    }
}
