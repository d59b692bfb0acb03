//! [`Survivor`]: a drop-in member that `kat-agent recover` makes the only member of its cluster.
//!
//! The recovery is that of a node (`commands/recover.rs`). The comparison is weaker, because a
//! drop-in member reports only its applied index to its peers.

use tokio::task::block_in_place;

use crate::backup::ownership::FileOwner;
use crate::commands::recover::force_single_member;
use crate::context::facts::LogPosition;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_server::dropin::InstalledMember;
use kat_server::errors::{Kind, Report, disk};
use kat_server::member::{Lock, MEMBER, RevisionChoice, StoppedMember, member_exists, refuse_node};

/// A stopped member, and the state of its peers.
pub struct Survivor {
    /// The end of the member's raft log.
    pub position: LogPosition,
    /// A description of each member that the recovery removes.
    pub removed: Vec<String>,
    /// The URL at which the other hosts join afterwards.
    pub client_url: Option<String>,
    has_quorum: bool,
    /// The name of a running member that has applied more entries than this one has.
    newer: Option<String>,
    /// A member that runs in a recovered or restored cluster.
    recovered: Option<Member>,
}

impl Survivor {
    /// Reads a stopped member without changing it, and queries its peers.
    pub async fn examine(member: &InstalledMember) -> Result<Survivor, Report> {
        let store = block_in_place(|| open_recoverable(member))?;
        let (own, others): (Vec<_>, Vec<_>) =
            store.reader.members().into_iter().partition(|it| it.id == store.identity.member.0);
        let mut survivor = Survivor {
            position: LogPosition::of_stopped_member(&store, None),
            removed: Vec::new(),
            client_url: own.first().and_then(|it| url_for_other_hosts(&it.client_ur_ls)).cloned(),
            has_quorum: false,
            newer: None,
            recovered: None,
        };

        // `votes` counts this member and the running voters of its cluster. `highest` starts at the
        // end of this member's log, so a peer is newer only if it has applied more than that.
        let mut votes = own.iter().filter(|it| !it.is_learner).count();
        let mut highest = store.last.0;
        for (other, peer) in others.iter().zip(member.identify(&others).await?) {
            // Another member that answers at the URL says nothing about this one.
            let state = match peer.filter(|peer| peer.member == Some(MemberId(other.id))) {
                None => "not reachable; if it has data, compare   recover --dry-run   there".into(),
                Some(peer) if peer.cluster != store.identity.cluster => {
                    survivor.recovered = Some(other.clone());
                    "runs in another cluster".to_owned()
                }
                Some(peer) => {
                    if !other.is_learner {
                        votes += 1;
                    }
                    if highest < peer.applied {
                        highest = peer.applied;
                        survivor.newer = Some(other.name.clone());
                    }
                    format!("runs, and has applied index {}", peer.applied)
                }
            };
            let urls = other.peer_ur_ls.join(", ");
            survivor.removed.push(format!("{} ({urls}): {state}", other.name));
        }

        // A single member may have been interrupted before it raised its revision.
        survivor.has_quorum = !others.is_empty() && store.reader.voters().len() / 2 < votes;
        Ok(survivor)
    }

    /// Refuses a recovery that would split a cluster or, unless `allow_older`, lose newer data.
    pub fn check(&self, member: &InstalledMember, allow_older: bool) -> Result<(), Report> {
        if let Some(Member { name, client_ur_ls, .. }) = &self.recovered {
            let url = url_for_other_hosts(client_ur_ls).map_or("URL", String::as_str);
            let what = format!("{name} already runs in another cluster, without this member");
            let fix = format!(
                "kat-agent recover --join {url}   joins it\nif {name} is given up, stop it first"
            );
            return Err(Kind::UNSAFE.report(what, fix));
        }

        if self.has_quorum {
            let start = &member.launch.start_command;
            let fix = format!("{start}\nif the others are given up, stop them first");
            return Err(Kind::UNSAFE.report("the cluster has not lost its quorum", fix));
        }

        if let Some(name) = &self.newer
            && !allow_older
        {
            let fix = format!("recover {name} instead, or lose what only it has: --allow-older");
            return Err(Kind::UNSAFE.report(format!("{name} has newer data"), fix));
        }
        Ok(())
    }

    /// Removes all other members, gives the cluster a new ID, and raises the revision.
    pub async fn recover(member: &InstalledMember, revision: RevisionChoice) -> Result<(), Report> {
        let _lock = Lock::hold(&member.data_dir)?;
        // The trailing `.` follows `member` if it is a symbolic link.
        let path = member.data_dir.join(MEMBER).join(".");
        let owner = FileOwner::of_path(&path).map_err(|why| disk("read", &path, &why))?;
        let recovered =
            force_single_member(&member.data_dir, member.options.clone(), revision).await;
        recovered.and(owner.chown_tree(&path).map_err(|why| disk("hand over", &path, &why)))
    }
}

/// Prefers a URL that is not on loopback: the URLs are sorted, so `127.0.0.1` is often the first.
fn url_for_other_hosts(urls: &[String]) -> Option<&String> {
    let loopback = ["//127.", "//localhost:", "//[::1]"];
    urls.iter().min_by_key(|url| loopback.iter().any(|host| url.contains(*host)))
}

/// Opens a stopped drop-in member. Fails if it has no data, or is still migrating from etcd.
fn open_recoverable(member: &InstalledMember) -> Result<StoppedMember, Report> {
    let no_data = || {
        let fix = "recover a member that has data, or run   kat-agent snapshot restore FILE";
        Kind::NO_CLUSTER.report(format!("{} has no data", member.data_dir.display()), fix)
    };

    refuse_node(&member.data_dir)?;
    if !member_exists(&member.data_dir)? {
        return Err(no_data());
    }
    let store = StoppedMember::open(&member.data_dir, &member.options)?;
    if store.reader.members().is_empty() {
        return Err(no_data());
    }
    // A store stays compatible with stock etcd until its migration is finished.
    if store.reader.is_compatible() {
        let what = "the revision cannot be raised before the migration from etcd is finished";
        let fix = "start this member with --force-new-cluster, and restart all clients that watch";
        return Err(Kind::NOT_FINISHED.report(what, fix));
    }
    Ok(store)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_hosts_are_not_sent_to_loopback() {
        let urls = ["https://127.0.0.1:2379", "https://192.0.2.1:2379"].map(str::to_owned);
        assert_eq!(url_for_other_hosts(&urls), Some(&urls[1]));
        assert_eq!(url_for_other_hosts(&urls[..1]), Some(&urls[0]));
    }
}
