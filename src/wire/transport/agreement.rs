//! Compares the member lists, leases and users of two members, which HashKV omits.
//!
//! This state has no revision to compare it at. So this member reads its own state before and after
//! it queries the other member, which must have caught up in between, and compares only the parts
//! that have not changed. A difference counts only if several rounds find it.
//!
//! | the other member | members | leases | users and roles |
//! |---|---|---|---|
//! | kat | all | all | all but passwords, which etcd 3.4 salts on each member |
//! | stock etcd | all | a sample of this member's | the auth revision, from `/metrics` |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use crc32c::crc32c_append;
use http::StatusCode;
use prost::Message;
use tokio::time::sleep;
use tonic::Status;

use super::lease_routes::PROTOBUF_CONTENT_TYPE;
use super::refused::PeerError;
use super::transport::Transport;
use crate::net::blocking::run_blocking;
use crate::net::respond::respond;
use kat_core::replica::Replica;
use kat_core::store::Reader;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LeaseId, LogIndex, MemberId};

/// The peer route on which a member reports its member list, leases and auth state
/// ([`StateSummary`]).
pub(super) const STATE_SUMMARY_PATH: &str = "/kat/migration/summary";

/// The number of comparison rounds that must all find a difference between two members before it is
/// reported, and the pause between rounds.
const COMPARISON_ROUNDS: usize = 3;
const COMPARISON_ROUND_PAUSE: Duration = Duration::from_secs(1);
/// The timeout for another member to apply the committed entries and return its state summary.
const SUMMARY_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long this member waits before it queries another member's state, so that the other member
/// can apply the same entries.
const FOLLOWER_APPLY_WAIT: Duration = Duration::from_millis(250);
/// The most leases that one comparison queries on a stock etcd member; each costs a request.
const SAMPLED_LEASES_MAX: usize = 64;

/// A member's state apart from its keys: the member list, the leases, and users and roles.
#[derive(Clone, PartialEq, Message)]
struct StateSummary {
    #[prost(message, repeated, tag = "1")]
    members: Vec<Member>,
    /// The TTL of each lease, as it was granted.
    #[prost(btree_map = "int64, int64", tag = "2")]
    leases: BTreeMap<i64, i64>,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
    #[prost(uint32, tag = "4")]
    auth_checksum: u32,
}

/// The member list, leases and auth state that another member has reported. A part that the member
/// cannot report is empty or `None`.
#[derive(Default)]
struct PeerStateSummary {
    members: Vec<Member>,
    /// The granted TTL of each compared lease; `None` if the other member lacks the lease.
    leases: BTreeMap<i64, Option<i64>>,
    auth_revision: Option<u64>,
    auth_checksum: Option<u32>,
}

/// A difference between the member lists, leases or auth state of two members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// Only one of the two members has this ID in its member list.
    Member(MemberId),
    Role(MemberId),
    PeerUrls(MemberId),
    Auth,
    Lease(i64),
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Difference::Member(id) => write!(
                f,
                "whether {id} is a member; if it is a leftover, run `etcdctl member remove {id}`"
            ),
            Difference::Role(id) => {
                write!(f, "whether {id} is a learner; `etcdctl member promote {id}` settles that")
            }
            Difference::PeerUrls(id) => {
                write!(f, "the peer URLs of {id}; set them with `etcdctl member update`")
            }
            Difference::Auth => write!(f, "its users, its roles or its auth revision"),
            Difference::Lease(id) => {
                write!(f, "lease {id:x}; `etcdctl lease revoke {id:x}` ends it, with its keys")
            }
        }
    }
}

impl StateSummary {
    /// Reads the member list and the leases, and computes a checksum of the users and roles.
    fn from_reader(reader: &Reader) -> StateSummary {
        let auth_revision = reader.auth_revision();
        // Each item is preceded by its length, so that the boundaries between items count too.
        let add = |sum, bytes: &[u8]| {
            let sum = crc32c_append(sum, &(bytes.len() as u64).to_be_bytes());
            crc32c_append(sum, bytes)
        };
        let add_all = |sum, name: &str, items: BTreeSet<Vec<u8>>| {
            let mut sum = add(sum, name.as_bytes());
            for item in &items {
                sum = add(sum, item);
            }
            // An empty item marks the end of the list.
            add(sum, &[])
        };

        let mut sum = u32::from(reader.is_auth_on());
        for user in reader.users() {
            let roles = reader.roles_of(&user).unwrap_or_default();
            sum = add_all(sum, &user, roles.into_iter().map(String::into_bytes).collect());
        }
        for role in reader.roles() {
            let permissions = reader.permissions_of(&role).unwrap_or_default();
            sum = add_all(sum, &role, permissions.iter().map(Message::encode_to_vec).collect());
        }

        let leases = reader.leases().into_iter().map(|(id, ttl, _)| (id.0, ttl)).collect();
        StateSummary { members: reader.members(), leases, auth_revision, auth_checksum: sum }
    }

    /// Summarises this member's state after a linearizable read barrier, so that it includes every
    /// write that was acknowledged before the call.
    async fn read_linearizable(replica: &Replica) -> Result<StateSummary, Status> {
        replica.linearize().await.map_err(|why| Status::unavailable(why.to_string()))?;
        let reader = replica.reader().clone();
        run_blocking(move || StateSummary::from_reader(&reader)).await
    }
}

/// Returns the parts in which the other member's state (`seen`) differs from this member's,
/// ignoring parts that changed locally between `before` and `after`.
fn find_differences(
    before: &StateSummary,
    seen: &PeerStateSummary,
    after: &StateSummary,
) -> BTreeSet<Difference> {
    let mut found = BTreeSet::new();

    if before.members == after.members {
        for id in before.members.iter().chain(&seen.members).map(|member| member.id) {
            let find = |members: &[Member]| {
                let member = members.iter().find(|member| member.id == id)?;
                Some((member.is_learner, BTreeSet::from_iter(member.peer_ur_ls.clone())))
            };
            let id = MemberId(id);
            let difference = match (find(&before.members), find(&seen.members)) {
                (own, theirs) if own == theirs => continue,
                (Some((is_learner_here, _)), Some((is_learner_there, _)))
                    if is_learner_here != is_learner_there =>
                {
                    Difference::Role(id)
                }
                (Some(_), Some(_)) => Difference::PeerUrls(id),
                _ => Difference::Member(id),
            };
            found.insert(difference);
        }
    }

    for (id, ttl) in &seen.leases {
        let own = before.leases.get(id);
        if own == after.leases.get(id) && own != ttl.as_ref() {
            found.insert(Difference::Lease(*id));
        }
    }

    let auth = |summary: &StateSummary| (summary.auth_revision, summary.auth_checksum);
    let differs = seen.auth_revision.is_some_and(|revision| revision != before.auth_revision)
        || seen.auth_checksum.is_some_and(|checksum| checksum != before.auth_checksum);
    if differs && auth(before) == auth(after) {
        found.insert(Difference::Auth);
    }

    found
}

impl Transport {
    /// Compares another member's member list, leases and users with this member's. Returns the
    /// first difference that persists through all comparison rounds, if any.
    ///
    /// # Errors
    /// Fails if the other member does not answer, or is not known to have applied the same entries.
    pub async fn compare_state(&self, other: &Member) -> Result<Option<Difference>, Status> {
        let local = self.local_member().map_err(|PeerError(_, why)| Status::unavailable(why))?;
        let replica = &local.replica;
        let id = MemberId(other.id);
        // `lasting` has the differences that every round so far has found.
        let mut lasting = BTreeSet::new();

        for round in 0..COMPARISON_ROUNDS {
            if round > 0 {
                sleep(COMPARISON_ROUND_PAUSE).await;
            }

            // This state has no revision to compare it at, so this member reads its own before
            // and after the query, and compares only what has not changed.
            let before = StateSummary::read_linearizable(replica).await?;
            let applied = replica.reader().applied();

            let seen = if self.runs_stock(id) {
                let leases = sample_lease_ids(&before, &lasting, applied);
                self.fetch_etcd_summary(replica, other, applied, leases).await?
            } else {
                self.fetch_kat_summary(other, &before).await?
            };

            let after = StateSummary::read_linearizable(replica).await?;
            let found = find_differences(&before, &seen, &after);

            lasting = if round == 0 { found } else { &lasting & &found };
            if lasting.is_empty() {
                break;
            }
        }

        Ok(lasting.first().copied())
    }

    /// Sets the gauge `kat_migration_differing_members`: the number of members whose member list,
    /// leases or users differ from this member's.
    pub fn set_differing_members(&self, count: usize) {
        if let Ok(local) = self.local_member() {
            local.metrics.migration.differing_members.set(count.try_into().unwrap_or(i64::MAX));
        }
    }

    /// Queries the state of a kat member. The result covers its leases and those in `own`.
    async fn fetch_kat_summary(
        &self,
        other: &Member,
        own: &StateSummary,
    ) -> Result<PeerStateSummary, Status> {
        let answer = self
            .post_as_member(MemberId(other.id), STATE_SUMMARY_PATH, SUMMARY_REQUEST_TIMEOUT)
            .await?;

        if answer.status != StatusCode::OK {
            return Err(Status::unavailable(answer.body_text()));
        }

        let theirs =
            StateSummary::decode(answer.body).map_err(|why| Status::internal(why.to_string()))?;
        let ids = own.leases.keys().chain(theirs.leases.keys());
        Ok(PeerStateSummary {
            leases: ids.map(|id| (*id, theirs.leases.get(id).copied())).collect(),
            members: theirs.members,
            auth_revision: Some(theirs.auth_revision),
            auth_checksum: Some(theirs.auth_checksum),
        })
    }

    /// Queries the member list, the auth revision and the given `leases` of a stock etcd member.
    /// Fails unless that member is the leader, or is known to have the log entries up to `applied`.
    async fn fetch_etcd_summary(
        &self,
        replica: &Replica,
        other: &Member,
        applied: LogIndex,
        leases: Vec<i64>,
    ) -> Result<PeerStateSummary, Status> {
        let id = MemberId(other.id);
        sleep(FOLLOWER_APPLY_WAIT).await;

        // A lagging member would seem to differ. Its metrics, its match index or its leadership
        // must show that it has the entries.
        let metrics = self.get_from_any_url(&other.client_ur_ls, "/metrics").await;
        let auth_revision = metrics
            .ok()
            .and_then(|page| auth_revision_from_metrics(&page.body_text(), id, applied));
        // `matched` has each member's last replicated index, if this member is the leader.
        let matched = replica.matched().await.unwrap_or_default();
        let has_entries = matched.iter().any(|(member, last)| *member == id && *last >= applied);
        if auth_revision.is_none() && !has_entries && replica.status().leader != Some(id) {
            return Err(not_caught_up_error());
        }

        // etcd answers this route only when it has applied all that it knows to be committed.
        // The call is only a barrier: no lease has the ID 0, and `false` asks for no keys.
        self.lease_time_to_live(id, LeaseId(0), false).await?;

        let (list, _) = self.members_and_program(&other.peer_ur_ls).await?;
        let mut seen = PeerStateSummary {
            members: list.members,
            auth_revision,
            ..PeerStateSummary::default()
        };

        for lease in leases {
            // A follower of a newer etcd release refuses to report a lease that it has.
            if let Ok(found) = self.lease_time_to_live(id, LeaseId(lease), false).await {
                seen.leases.insert(lease, found.map(|it| it.granted_ttl));
            }
        }

        Ok(seen)
    }
}

fn not_caught_up_error() -> Status {
    Status::unavailable("it is not known to have caught up")
}

/// Returns the IDs of the leases to query on a stock etcd member: those that differed in the
/// previous round (`doubts`), or else a sample that rotates with the applied index.
fn sample_lease_ids(
    own: &StateSummary,
    doubts: &BTreeSet<Difference>,
    applied: LogIndex,
) -> Vec<i64> {
    if !doubts.is_empty() {
        let lease = |doubt: &Difference| match doubt {
            Difference::Lease(id) => Some(*id),
            _ => None,
        };
        return doubts.iter().filter_map(lease).collect();
    }

    let count = own.leases.len();
    // `checked_rem` returns `None` if there are no leases.
    let first = usize::try_from(applied.0).ok().and_then(|index| index.checked_rem(count));
    own.leases
        .keys()
        .cycle()
        .skip(first.unwrap_or(0))
        .take(count.min(SAMPLED_LEASES_MAX))
        .copied()
        .collect()
}

/// Parses the auth revision from a stock etcd member's `/metrics` text; `None` unless that member
/// has applied the index `applied`. A client URL such as `localhost` may lead to another server, so
/// the metrics must also carry the member ID `id`.
fn auth_revision_from_metrics(metrics: &str, id: MemberId, applied: LogIndex) -> Option<u64> {
    let number = |name: &str| {
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        // Large numbers have an exponent.
        format!("{:.0}", value.parse::<f64>().ok()?).parse::<u64>().ok()
    };

    number(&format!("etcd_server_id{{server_id=\"{:x}\"}}", id.0))?;
    number("etcd_server_proposals_applied_total").filter(|index| *index >= applied.0)?;
    number("etcd_debugging_auth_revision")
}

/// Serves [`STATE_SUMMARY_PATH`]: returns this member's member list, leases and auth state as
/// protobuf.
pub(super) async fn serve_summary(
    State(transport): State<Transport>,
) -> Result<Response, PeerError> {
    let local = transport.local_member()?;
    let summary = StateSummary::read_linearizable(&local.replica).await;
    let summary = summary.map_err(|why| {
        PeerError(StatusCode::SERVICE_UNAVAILABLE, why.message().to_owned().into())
    })?;
    Ok(respond(StatusCode::OK, PROTOBUF_CONTENT_TYPE, summary.encode_to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary() -> StateSummary {
        let peer_ur_ls = vec!["a".to_owned(), "b".to_owned()];
        let members = vec![Member { id: 1, peer_ur_ls, ..Member::default() }];
        StateSummary { members, leases: [(5, 60)].into(), auth_revision: 3, auth_checksum: 9 }
    }

    fn seen(theirs: &StateSummary) -> PeerStateSummary {
        PeerStateSummary {
            members: theirs.members.clone(),
            leases: [5, 6].map(|id| (id, theirs.leases.get(&id).copied())).into(),
            auth_revision: Some(theirs.auth_revision),
            auth_checksum: Some(theirs.auth_checksum),
        }
    }

    #[test]
    fn a_difference_is_found_unless_this_member_has_changed_too() {
        type Change = fn(&mut StateSummary);
        let changes: [(Change, Difference); 9] = [
            (|it| it.members.clear(), Difference::Member(MemberId(1))),
            (|it| it.members.push(Member::default()), Difference::Member(MemberId(0))),
            (|it| it.members[0].is_learner = true, Difference::Role(MemberId(1))),
            (|it| it.members[0].peer_ur_ls.truncate(1), Difference::PeerUrls(MemberId(1))),
            (|it| it.leases.clear(), Difference::Lease(5)),
            (|it| it.leases = [(5, 61)].into(), Difference::Lease(5)),
            (|it| it.leases.extend([(6, 60)]), Difference::Lease(6)),
            (|it| it.auth_revision += 1, Difference::Auth),
            (|it| it.auth_checksum += 1, Difference::Auth),
        ];
        for (change, expected) in changes {
            let own = summary();
            let mut changed = summary();
            change(&mut changed);
            assert_eq!(find_differences(&own, &seen(&changed), &own), [expected].into());
            // The other member has answered before or after the change.
            for theirs in [&own, &changed] {
                assert!(find_differences(&own, &seen(theirs), &changed).is_empty(), "{expected:?}");
            }
        }
    }

    #[test]
    fn names_and_the_order_of_urls_make_no_difference() {
        let mut theirs = summary();
        theirs.members[0].name = "other".to_owned();
        theirs.members[0].peer_ur_ls.reverse();
        assert!(find_differences(&summary(), &seen(&theirs), &summary()).is_empty());
    }

    #[test]
    fn metrics_count_only_from_the_right_member_when_it_has_caught_up() {
        let metrics = "etcd_debugging_auth_revision 7\netcd_server_id{server_id=\"ab\"} 1\n\
                       etcd_server_proposals_applied_total 1.234567e+06\n";
        let read =
            |id, applied| auth_revision_from_metrics(metrics, MemberId(id), LogIndex(applied));
        assert_eq!(read(0xab, 1_234_567), Some(7));
        assert_eq!((read(0xab, 1_234_568), read(0xac, 1)), (None, None));
    }
}
