//! Raises the revision of a recovered member, so that watchers notice the loss of writes.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::data_dir::{DataDir, MemberFile};
use crate::errors::{Kind, Report};
use kat_archive::revision_after_loss;
use kat_core::replica::Replica;
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, CompactionRequest};

/// The operator's choice of the revision at which a cluster continues after a loss of writes.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct RevisionChoice {
    /// The highest revision that clients have seen.
    pub above: Option<i64>,
    /// An exact increase, which replaces the clock.
    pub increase: Option<i64>,
}

impl RevisionChoice {
    /// Returns the new revision of a store that is known to have reached the revision `known`.
    pub fn next_after(self, known: i64) -> i64 {
        let highest = known.max(self.above.unwrap_or(0));
        match self.increase {
            Some(increase) => highest.saturating_add(increase),
            None => revision_after_loss(highest, Timestamp::now()),
        }
    }
}

/// The maximum revision that a restore starts from, and the maximum amount that it adds. The store
/// needs room for new revisions above their sum.
pub const RESTORE_REVISION_MAX: i64 = i64::MAX / 8;

/// Checks the range of `--above-revision` and `--bump-revision`.
pub fn check_revision_flags(above: Option<i64>, by: Option<i64>) -> Result<RevisionChoice, Report> {
    let is_out_of_range = |number: i64| !(1..=RESTORE_REVISION_MAX).contains(&number);
    if above.is_some_and(is_out_of_range) || by.is_some_and(is_out_of_range) {
        let fix = format!("give a number from 1 to {RESTORE_REVISION_MAX}");
        return Err(Report::usage("the revision is out of range", fix));
    }
    Ok(RevisionChoice { above, increase: by })
}

/// Waits until a forced member is its cluster's only member. Then raises the revision and compacts
/// up to it, so that every resumed watch fails. The member must not serve clients yet.
///
/// # Errors
/// Fails if the member does not become the leader, or cannot write.
pub async fn raise_revision(replica: &Replica, choice: RevisionChoice) -> Result<(), Report> {
    if replica.reader().is_compatible() {
        // The log has etcd's commands until the migration is finished, and none of them can do it.
        tracing::warn!("the revision is not raised: restart all clients that watch");
        return Ok(());
    }
    replica.ready().await.map_err(unfinished_error)?;

    // A CORRUPT alarm would reject the compaction.
    let mut alarms = replica.reader().alarms();
    alarms.retain(|it| it.alarm() == AlarmType::Corrupt);
    change_alarms(replica, &alarms, AlarmAction::Deactivate).await?;

    let revision = choice.next_after(replica.reader().revision());
    let compact = Request::Compact(CompactionRequest { revision, physical: false });
    // Only this caller may compact at a future revision, which raises the store's revision.
    let raised = replica.propose(&Caller::recovery(), compact).await;

    // The alarms return even if the compaction has failed.
    change_alarms(replica, &alarms, AlarmAction::Activate).await?;
    raised.map(drop).map_err(unfinished_error)
}

/// Refuses to start a member whose recovery was interrupted before it raised the revision.
pub fn refuse_unfinished_recovery(data_dir: &DataDir) -> Result<(), Report> {
    if !data_dir.member().file(MemberFile::Recovering).exists() {
        return Ok(());
    }
    let fix = "stop this member, and repeat the recovery: kat-agent recover";
    let why = "watchers would miss writes, because the revision is not raised";
    Err(Kind::UNSAFE.report("the recovery is not finished", fix).because(why))
}

async fn change_alarms(
    replica: &Replica,
    alarms: &[AlarmMember],
    action: AlarmAction,
) -> Result<(), Report> {
    for &AlarmMember { member_id, alarm } in alarms {
        let request = Request::Alarm(AlarmRequest { action: action.into(), member_id, alarm });
        replica.propose(&Caller::agent(), request).await.map_err(unfinished_error)?;
    }
    Ok(())
}

fn unfinished_error(why: impl std::fmt::Display) -> Report {
    Kind::STORE.report("the recovery is not finished", "run the same command again").because(why)
}
