//! [`Origin`]: the IDs with which a member is created, and the initial members of its cluster.
//!
//! All initial members derive the same IDs from the same list, so none of them has to wait for
//! another. A member that joins a cluster gets its ID and all data from that cluster.

use std::collections::BTreeMap;

use kat_core::replica::{GENESIS, Identity};
use kat_core::store::Genesis;
use kat_core::store::stock::Release;
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{ClusterId, LogIndex, MemberId, Term};

/// The peer URLs of members, by member name.
pub type NamedMembers = BTreeMap<String, Vec<String>>;

/// The cluster ID, member ID and initial members with which a new member is created.
#[derive(Clone, Debug)]
pub struct Origin {
    pub identity: Identity,
    pub genesis: Genesis,
    /// Whether the member joins a cluster that may have members of stock etcd.
    pub(crate) is_compatible: bool,
    /// The oldest release among the cluster's stock etcd members, if any. This member applies log
    /// entries as that release does.
    pub(crate) stock_release: Option<Release>,
}

impl Origin {
    /// Returns the IDs and the member list for bootstrapping a single-member cluster. `token` is
    /// the initial cluster token.
    pub fn alone(name: &str, peer_urls: Vec<String>, token: &str) -> Origin {
        let id = MemberId::derived(&peer_urls, token);
        let members = NamedMembers::from([(name.to_owned(), peer_urls)]);
        Origin::for_initial_member(id, &members, token)
    }

    /// Returns the IDs and the member list with which the initial member `own` bootstraps a cluster
    /// of `members`. `token`, the initial cluster token, distinguishes clusters with the same URLs.
    pub fn for_initial_member(own: MemberId, members: &NamedMembers, token: &str) -> Origin {
        // As in etcd, initial members have their names before they start.
        let row = |(name, urls): (&String, &Vec<String>)| pb::Member {
            id: MemberId::derived(urls, token).0,
            name: name.clone(),
            peer_ur_ls: urls.clone(),
            ..pb::Member::default()
        };
        let members: Vec<_> = members.iter().map(row).collect();

        let ids: Vec<_> = members.iter().map(|member| MemberId(member.id)).collect();
        let cluster = ClusterId::derived(&ids);
        let (index, term) = GENESIS;
        Origin {
            genesis: Genesis { cluster, members, index, term },
            ..Origin::joined(own, cluster)
        }
    }

    /// Returns the origin of a member that an existing cluster has added with the ID `own`. Its log
    /// and its store are empty until the raft leader has sent it everything.
    pub fn joined(own: MemberId, cluster: ClusterId) -> Origin {
        Origin {
            identity: Identity { cluster, member: own },
            genesis: Genesis { cluster, members: Vec::new(), index: LogIndex(0), term: Term(0) },
            is_compatible: false,
            stock_release: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_founders_derive_the_same_cluster() {
        let url = |port: u16| vec![format!("http://127.0.0.1:{port}")];
        let members: NamedMembers = [("a", 1), ("b", 2), ("c", 3)]
            .map(|(name, port)| (name.to_owned(), url(port)))
            .into_iter()
            .collect();
        let origin =
            |port| Origin::for_initial_member(MemberId::derived(&url(port), "t"), &members, "t");
        let first = origin(1);
        let second = origin(2);
        assert_ne!(first.identity.member, second.identity.member);
        assert_eq!(first.identity.cluster, second.identity.cluster);
        assert_eq!(first.genesis.members, second.genesis.members);
        let is_member = |origin: &Origin| {
            origin.genesis.members.iter().any(|row| row.id == origin.identity.member.0)
        };
        assert!(is_member(&first) && is_member(&second));
    }
}
