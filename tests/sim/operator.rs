//! [`Operator`]: adds, promotes, replaces and removes members while clients work.
//!
//! One change follows another, each through a member at random. What it does next depends
//! on the members there are, so a change whose outcome it never learns does no harm.

use std::collections::BTreeSet;
use std::time::Duration;

use kat_core::replica::{Failure, Outcome};
use kat_core::store::{Caller, Membership};
use kat_proto::etcdserverpb;
use kat_proto::ids::MemberId;
use kat_proto::kat::log::command::Request;
use kat_proto::kat::log::{MemberAdd, MemberPromote, MemberRemove};
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;

use crate::member::{Member, url};
use crate::plan::Plan;
use crate::record::Record;
use crate::rng::Rng;

/// Ids from here on are those of members that never start.
pub const NEVER_STARTS: u64 = 1000;
/// The most members of a cluster.
const MEMBERS_MAX: usize = 5;
/// A learner that lags behind by fewer entries may get a vote.
const LAG_MAX: u64 = 20;

/// The operator of the cluster.
pub struct Operator {
    rng: Rng,
    every: Option<Duration>,
    next: Duration,
    next_id: u64,
    /// The change under way, and the member that was asked.
    waits: Option<(usize, Receiver<Outcome>)>,
    has_ended: bool,
    /// Whether a change may still be made of which it knows no more.
    is_unsure: bool,
    /// Changes that were made.
    pub changes: usize,
}

impl Operator {
    /// The operator of a cluster with these founders.
    pub fn new(rng: Rng, plan: &Plan) -> Operator {
        Operator {
            rng,
            every: plan.change_every,
            next: Duration::ZERO,
            next_id: plan.members as u64 + 1,
            waits: None,
            has_ended: false,
            is_unsure: false,
            changes: 0,
        }
    }

    /// From now on nothing is changed.
    pub fn end(&mut self) {
        self.has_ended = true;
    }

    /// Whether no change is under way.
    pub fn is_idle(&self) -> bool {
        self.waits.is_none()
    }

    /// Whether the members are those that the operator knows.
    pub fn is_sure(&self) -> bool {
        self.is_idle() && !self.is_unsure
    }

    /// A member crashed: what was asked of it has no answer.
    pub fn on_crash(&mut self, member: usize) {
        self.is_unsure |= self.waits.take_if(|(asked, _)| *asked == member).is_some();
    }

    /// Learns what came of the last change, or begins the next. `membership` is the newest
    /// that any member knew, and `lost` are members whose disks are gone.
    pub fn step(
        &mut self,
        now: Duration,
        members: &[Member],
        membership: &Membership,
        lost: &BTreeSet<MemberId>,
        record: &mut Record,
    ) -> Result<(), String> {
        if let Some((_, outcome)) = &mut self.waits {
            let outcome = match outcome.try_recv() {
                Err(TryRecvError::Empty) => return Ok(()),
                Ok(outcome) => outcome,
                Err(TryRecvError::Closed) => return Err("a change of members was dropped".into()),
            };
            record.trace.note(now, || format!("the members are changed: {outcome:?}"));
            self.changes += usize::from(outcome.is_ok());
            self.is_unsure |= matches!(outcome, Err(Failure::Unavailable(_)));
            self.waits = None;
        }
        let Some(every) = self.every.filter(|_| now >= self.next && !self.has_ended) else {
            return Ok(());
        };
        self.next = now + self.rng.time(every);
        let at = self.rng.place(members.len());
        if let Some(replica) = members[at].replica()
            && let Some(request) = self.choose(members, membership, lost)
        {
            record.trace.note(now, || format!("{} is asked for {request:?}", members[at].id()));
            let outcome = replica.submit_change(&Caller::default(), request);
            self.waits = outcome.ok().map(|outcome| (at, outcome));
        }
        Ok(())
    }

    fn choose(
        &mut self,
        members: &[Member],
        membership: &Membership,
        lost: &BTreeSet<MemberId>,
    ) -> Option<Request> {
        let Membership { voters, learners } = membership;
        if let Some(lost) = voters.iter().chain(learners).find(|member| lost.contains(member)) {
            return Some(remove(*lost));
        }
        match self.rng.between(1, 10) {
            1..=4 if voters.len() + learners.len() < MEMBERS_MAX => Some(self.add()),
            5..=7 => {
                let learner = *learners.get(self.rng.place(learners.len().max(1)))?;
                let is_ready = is_up_to_date(members, learner);
                Some(if is_ready { promote(learner) } else { remove(learner) })
            }
            8 | 9 if voters.len() > 1 => Some(remove(voters[self.rng.place(voters.len())])),
            _ => None,
        }
    }

    fn add(&mut self) -> Request {
        let never_starts = self.rng.chance(100);
        let id = self.next_id + if never_starts { NEVER_STARTS } else { 0 };
        self.next_id += 1;
        let member = etcdserverpb::Member {
            id,
            peer_ur_ls: vec![url(MemberId(id))],
            is_learner: never_starts || self.rng.chance(700),
            ..etcdserverpb::Member::default()
        };
        Request::MemberAdd(MemberAdd { member: Some(member), learners_max: 2, replaces: 0 })
    }
}

/// Whether a learner has most of what any member has applied.
fn is_up_to_date(members: &[Member], learner: MemberId) -> bool {
    let applied = |member: &Member| member.reader().map(|reader| reader.applied().0);
    let newest = members.iter().filter_map(applied).max().unwrap_or_default();
    let own = members.iter().find(|member| member.id() == learner).and_then(applied);
    own.is_some_and(|own| own + LAG_MAX >= newest)
}

fn promote(member: MemberId) -> Request {
    Request::MemberPromote(MemberPromote { member: member.0 })
}

fn remove(member: MemberId) -> Request {
    Request::MemberRemove(MemberRemove { member: member.0 })
}
