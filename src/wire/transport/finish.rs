//! Finishes a migration from etcd. The leader does three things:
//!
//! 1. It checks that all members run kat, and that their stores are equal.
//! 2. It has each member record that it may not go back to etcd.
//! 3. It proposes the first entry of kat, which ends the compatible phase.
//!
//! So no member can be stock etcd when that entry reaches it. After a failure at any step the
//! call can be repeated. A record of step 2 is never taken back, because the entry of another
//! attempt may still commit; so a failure lists the members that have one.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use futures::future::join_all;
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::local::LocalMember;
use super::refused::PeerError;
use super::stock::Program;
use super::transport::Transport;
use crate::net::blocking::{run_blocking, run_uncancellable};
use crate::net::client::{BufferedResponse, LONG_RESPONSE_BYTES_MAX};
use crate::net::respond::JSON_CONTENT_TYPE;
use crate::net::version::Version;
use kat_core::replica::Replica;
use kat_core::store::KvHash;
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{ClusterId, MemberId};

/// The peer route on which another member asks the leader to finish the migration from etcd.
pub(super) const FINISH_MIGRATION_PATH: &str = "/kat/migration/finish";
/// The peer route that makes a member record durably that it can no longer be rolled back to etcd.
pub(super) const FORBID_ROLLBACK_PATH: &str = "/kat/migration/close";
/// The peer route on which a member reports whether it can still be rolled back to etcd.
pub(super) const ROLLBACK_STATUS_PATH: &str = "/kat/migration/way-back";

/// The timeout for the leader to finish a migration from etcd. It is long because each member
/// hashes its whole store.
const FINISH_MIGRATION_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout for a member to record that it may not go back to etcd, which writes one row.
const FORBID_ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a lagging member may take to reach the revision at which the stores are compared. It
/// also limits this member's wait to apply the entry that finishes the migration.
const APPLY_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a member to report whether it can still go back to etcd.
const ROLLBACK_STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_POLL_EVERY: Duration = Duration::from_millis(100);

impl Transport {
    /// Asks the leader to finish the migration from etcd, and waits until this member has applied
    /// the entry that finishes it.
    ///
    /// # Errors
    /// Fails with `FailedPrecondition` if a member runs stock etcd, is down or has different data,
    /// and with `Unavailable` if a retry may succeed.
    pub(crate) async fn finish_migration(&self) -> Result<(), Status> {
        let local = self.local_member().map_err(|PeerError(_, why)| Status::unavailable(why))?;
        let Err(why) = self.finish_through_leader(&local).await else { return Ok(()) };
        let ways_back = self.collect_rollback_status(&local).await;
        Err(Status::new(why.code(), format!("{}. {ways_back}", why.message())))
    }

    /// Asks all members whether they can still be rolled back to etcd, and formats the answers for
    /// an error message.
    async fn collect_rollback_status(&self, local: &LocalMember) -> String {
        let is_open = async |member: &Member| match MemberId(member.id) {
            id if id == local.id() => Some(!local.replica.is_way_back_closed()),
            id if self.runs_stock(id) => Some(true),
            id => self.is_way_back_open(id).await,
        };
        let members = local.replica.reader().members();
        let answers = join_all(members.iter().map(is_open)).await;
        describe_rollback_status(&members.iter().zip(answers).collect::<Vec<_>>())
    }

    /// Asks another kat member whether it can still go back to etcd; `None` if it does not answer.
    pub async fn is_way_back_open(&self, id: MemberId) -> Option<bool> {
        let answer = timeout(
            ROLLBACK_STATUS_TIMEOUT,
            self.post_as_member(id, ROLLBACK_STATUS_PATH, ROLLBACK_STATUS_TIMEOUT),
        );
        answer.await.ok()?.ok()?.body_text().parse().ok()
    }

    async fn finish_through_leader(&self, local: &LocalMember) -> Result<(), Status> {
        let leader = local.replica.status().leader;
        let leader = leader.ok_or_else(|| Status::unavailable("the cluster has no leader"))?;

        // Check before anything is sent to the leader, which may be stock etcd.
        self.check_all_run_kat(local).await?;
        if leader == local.id() {
            self.finish_as_leader(local).await?;
        } else {
            self.call_migration_route(leader, FINISH_MIGRATION_PATH, FINISH_MIGRATION_TIMEOUT)
                .await?;
        }

        let deadline = Instant::now() + APPLY_CATCH_UP_TIMEOUT;
        while local.replica.reader().is_compatible() && Instant::now() < deadline {
            sleep(CATCH_UP_POLL_EVERY).await;
        }
        Ok(())
    }

    /// Finishes the migration from etcd: forbids the rollback on every member, and then commits the
    /// entry that ends the migration.
    async fn finish_as_leader(&self, local: &LocalMember) -> Result<(), Status> {
        let replica = &local.replica;
        let later = |why: &dyn std::fmt::Display| Status::unavailable(why.to_string());

        // An earlier attempt may have committed its entry already.
        replica.linearize().await.map_err(|why| later(&why))?;
        // A store is compatible only while a migration is unfinished.
        if !replica.reader().is_compatible() {
            return Ok(());
        }

        let members = replica.reader().membership();
        let others = self.check_ready_to_finish().await?;

        let this = self.clone();
        let replica = replica.clone();
        // A cancellation would leave the migration unfinished, and some members unable to go back.
        run_uncancellable(async move {
            // One member at a time, so that after a failure most can still go back to etcd.
            for member in &others {
                this.call_migration_route(
                    MemberId(member.id),
                    FORBID_ROLLBACK_PATH,
                    FORBID_ROLLBACK_TIMEOUT,
                )
                .await?;
            }

            forbid_rollback(replica.clone()).await?;

            // The entry comes last, so that no member can be stock etcd when it arrives.
            let finished = replica.finish_migration(members, Version::OWN.to_string()).await;
            finished.map(drop).map_err(|why| later(&why))
        })
        .await
    }

    /// Checks that all other members run kat and have this member's data, and returns them.
    pub async fn check_ready_to_finish(&self) -> Result<Vec<Member>, Status> {
        let local = self.local_member().map_err(|PeerError(_, why)| Status::unavailable(why))?;
        let others = self.check_all_run_kat(&local).await?;
        self.compare_hash_kv(&local, &others).await?;
        self.compare_state_summaries(&local, &others).await?;
        Ok(others)
    }

    /// Checks that all other members run kat, and returns them.
    async fn check_all_run_kat(&self, local: &LocalMember) -> Result<Vec<Member>, Status> {
        let mut others = local.replica.reader().members();
        others.retain(|member| member.id != local.id().0);

        let answers = join_all(others.iter().map(|member| self.version(&member.peer_ur_ls))).await;
        for (member, answer) in others.iter().zip(answers) {
            match answer.map(Program::from) {
                Ok(Program::Stock(version)) => {
                    return Err(blocking_member_error(
                        member,
                        &format!("runs stock etcd {version}"),
                    ));
                }
                Ok(Program::Compatible | Program::Finished) => {}
                Err(why) => return Err(unreachable_member_error(member, &why)),
            }
        }
        Ok(others)
    }

    async fn compare_hash_kv(&self, local: &LocalMember, others: &[Member]) -> Result<(), Status> {
        let cluster = local.replica.identity().cluster;
        let reader = local.replica.reader().clone();
        let own = run_blocking(move || reader.hash_kv(0)).await?;
        let own = own.map_err(|why| Status::unavailable(why.to_string()))?;

        let deadline = Instant::now() + APPLY_CATCH_UP_TIMEOUT;
        let compare = |member| self.compare_member_hash_kv(cluster, member, own, deadline);
        join_all(others.iter().map(compare)).await.into_iter().collect::<Result<(), Status>>()?;
        local.metrics.migration.equal_revision.set(own.revision);
        Ok(())
    }

    /// Checks that a member has the hash `own`. A lagging member may catch up until `deadline`.
    pub(super) async fn compare_member_hash_kv(
        &self,
        cluster: ClusterId,
        member: &Member,
        own: KvHash,
        deadline: Instant,
    ) -> Result<(), Status> {
        loop {
            let why = match self.hash_kv(cluster, &member.peer_ur_ls, own.revision).await {
                // Hashes are comparable only at the same compact revision.
                Ok(theirs) if theirs.compact_revision != own.compact_revision => {
                    Status::unavailable("a compaction ran meanwhile")
                }
                Ok(theirs) if theirs.hash == own.hash => return Ok(()),
                Ok(_) => {
                    let revision = own.revision;
                    return Err(blocking_member_error(
                        member,
                        &format!("has other keys at revision {revision}"),
                    ));
                }
                Err(why) => why,
            };

            if Instant::now() >= deadline {
                let id = MemberId(member.id);
                let why = why.message();
                return Err(Status::unavailable(format!("cannot compare with member {id}: {why}")));
            }
            sleep(CATCH_UP_POLL_EVERY).await;
        }
    }

    /// Compares the member lists, leases and users, which HashKV omits.
    async fn compare_state_summaries(
        &self,
        local: &LocalMember,
        others: &[Member],
    ) -> Result<(), Status> {
        let own = if local.replica.status().is_leader { "the leader" } else { "the endpoint" };
        let answers = join_all(others.iter().map(|member| self.compare_state(member))).await;

        for (member, answer) in others.iter().zip(answers) {
            let difference = answer.map_err(|why| {
                let id = MemberId(member.id);
                let why = why.message();
                Status::unavailable(format!("cannot compare with member {id}: {why}"))
            })?;
            if let Some(difference) = difference {
                return Err(blocking_member_error(
                    member,
                    &format!("differs from {own} in {difference}"),
                ));
            }
        }
        Ok(())
    }

    /// POSTs to [`FINISH_MIGRATION_PATH`] or [`FORBID_ROLLBACK_PATH`] on member `to` with the
    /// timeout `limit`, and converts an HTTP error into a gRPC status.
    async fn call_migration_route(
        &self,
        to: MemberId,
        path: &'static str,
        limit: Duration,
    ) -> Result<(), Status> {
        let answer = self.post_as_member(to, path, limit).await?;
        match answer.status {
            StatusCode::NO_CONTENT => Ok(()),
            StatusCode::UNPROCESSABLE_ENTITY => {
                Err(Status::failed_precondition(answer.body_text()))
            }
            _ => Err(Status::unavailable(format!("member {to}: {}", answer.body_text()))),
        }
    }

    /// POSTs an empty request to a kat-specific route of member `to`, with this member's secret as
    /// proof that it belongs to the cluster. `limit` is the timeout.
    pub(super) async fn post_as_member(
        &self,
        to: MemberId,
        path: &'static str,
        limit: Duration,
    ) -> Result<BufferedResponse, Status> {
        let failed = |why: &dyn std::fmt::Display| {
            Status::unavailable(format!("member {to} does not answer: {why}"))
        };
        let local = self.local_member().map_err(|PeerError(_, why)| failed(&why))?;
        let url = self.peer_urls(to)?.into_iter().next().unwrap_or_default();

        let request =
            (self.add_membership_proof(local.peer_post_builder(JSON_CONTENT_TYPE)), Body::empty());
        self.request_at_url(&url, path, request, limit, LONG_RESPONSE_BYTES_MAX)
            .await
            .map_err(|why| failed(&why))
    }
}

/// Formats the members in groups, by whether they can still be rolled back to etcd. `None` marks a
/// member that did not answer.
fn describe_rollback_status(members: &[(&Member, Option<bool>)]) -> String {
    let group = |(title, is_open): (&str, Option<bool>)| {
        let those = members.iter().filter(|(_, answer)| *answer == is_open);
        let names: Vec<_> =
            those.map(|(member, _)| format!("{} ({})", MemberId(member.id), member.name)).collect();
        (!names.is_empty()).then(|| format!("{title}: {}.", names.join(", ")))
    };

    let groups = [
        ("Can still go back to etcd", Some(true)),
        ("Can no longer go back", Some(false)),
        ("No answer on the way back", None),
    ];
    groups.into_iter().filter_map(group).collect::<Vec<_>>().join(" ")
}

/// Serves [`FINISH_MIGRATION_PATH`]: finishes the migration from etcd, if this member is the raft
/// leader.
pub(super) async fn serve_finish_migration(
    State(transport): State<Transport>,
) -> Result<StatusCode, PeerError> {
    let local = transport.local_member()?;
    if !local.replica.status().is_leader {
        return to_http_status(Err(Status::unavailable("leader changed")));
    }
    to_http_status(transport.finish_as_leader(&local).await)
}

/// Serves [`FORBID_ROLLBACK_PATH`]: records durably that this member cannot be rolled back to etcd.
pub(super) async fn serve_forbid_rollback(
    State(transport): State<Transport>,
) -> Result<StatusCode, PeerError> {
    let replica = transport.local_member()?.replica.clone();
    to_http_status(forbid_rollback(replica).await)
}

/// Serves [`ROLLBACK_STATUS_PATH`]: responds with `true` if this member can still be rolled back to
/// etcd.
pub(super) async fn serve_rollback_status(
    State(transport): State<Transport>,
) -> Result<String, PeerError> {
    Ok((!transport.local_member()?.replica.is_way_back_closed()).to_string())
}

async fn forbid_rollback(replica: Replica) -> Result<(), Status> {
    let closed = run_blocking(move || replica.close_way_back()).await?;
    closed.map_err(|why| Status::unavailable(why.to_string()))
}

fn to_http_status(outcome: Result<(), Status>) -> Result<StatusCode, PeerError> {
    let Err(why) = outcome else { return Ok(StatusCode::NO_CONTENT) };
    let status = match why.code() {
        Code::FailedPrecondition => StatusCode::UNPROCESSABLE_ENTITY,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    Err(PeerError(status, why.message().to_owned().into()))
}

fn blocking_member_error(member: &Member, fact: &str) -> Status {
    Status::failed_precondition(format!("member {} ({}) {fact}", MemberId(member.id), member.name))
}

fn unreachable_member_error(member: &Member, why: &Status) -> Status {
    blocking_member_error(member, &format!("does not answer: {}", why.message()))
}
