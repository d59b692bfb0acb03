//! The queries that read the archive: its status, `history`, `undo` and the verification.
//!
//! They run in a member, which has the credentials, the key and the newest writes. An error of the
//! archive is part of the answer, so that it keeps its advice.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::archiver::Archiver;
use super::standing::Standing;
use crate::member::status::{Notes, Observer};
use kat_archive::verify::{self, Expected, Verified};
use kat_archive::{Archive, Error, Fault, Past, Scratch, Settings, history, now_millis, undo};
use kat_wire::api::Api;

pub const STATUS: &str = "archive.status";
pub const VERIFY: &str = "archive.verify";

/// The time for an upload before a query, and before a verification.
const FLUSH_WITHIN: Duration = Duration::from_secs(8);
const VERIFY_FLUSH_WITHIN: Duration = Duration::from_secs(300);
const CATCH_UP_WITHIN: Duration = Duration::from_secs(1);
const POLL_EVERY: Duration = Duration::from_millis(200);
const CHECK_EVERY: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// The members verify in turn, so far apart; the first that does spares the others.
const VERIFY_STEP_MILLIS: i64 = 600_000;

/// Queries that read the archive at a time in this process. Further ones wait.
static READS: Semaphore = Semaphore::const_new(2);

impl Archiver {
    /// Registers the queries, the status and the gauges, and returns the task of the archive.
    pub(in crate::member) fn start(
        self: &Arc<Self>,
        observer: &Observer,
        api: &Api,
    ) -> impl Future<Output = ()> + use<> {
        self.register();
        self.serve(STATUS, |this, ()| this.status());
        self.serve(VERIFY, Archiver::verify);
        self.serve(history::QUERY, Archiver::history);
        self.serve(undo::QUERY, Archiver::undo);
        let this = Arc::clone(self);
        if self.settings.is_some() {
            observer.add(move |notes: &mut Notes| this.standing().note(notes));
        }
        let this = Arc::clone(self);
        api.add_gauges(move || this.standing().gauges());
        let this = Arc::clone(self);
        async move {
            let _stop = this.stop.clone().drop_guard();
            match this.settings {
                Some(_) => drop(tokio::join!(this.run(), this.check())),
                None => std::future::pending().await,
            }
        }
    }

    fn serve<Q: DeserializeOwned + 'static, A: Serialize, F>(
        self: &Arc<Self>,
        name: &'static str,
        answer: fn(Arc<Self>, Q) -> F,
    ) where
        F: Future<Output = Result<A, Error>> + Send + 'static,
    {
        let this = Arc::clone(self);
        self.peers.queries().register(name, move |arguments| {
            let answer = Box::pin(answer(Arc::clone(&this), arguments));
            async move { Ok(answer.await) }
        });
    }

    fn require(&self) -> Result<Settings, Error> {
        let fix =
            "set KAT_ARCHIVE for the members, or archive.url in cluster.kat, and restart them";
        self.settings.clone().ok_or_else(|| Fault::Usage.error("this member has no archive", fix))
    }

    fn scratch(&self) -> Scratch {
        Scratch::beside_store(&self.data_dir, self.replica.reader().sizes().in_use)
    }

    /// Runs work that reads the archive. It ends when the caller has gone.
    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(CancellationToken) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (turn, stop) = (READS.acquire().await, self.stop.child_token());
        let _guard = stop.clone().drop_guard();
        self.blocking(move || (work(stop), turn).0).await?
    }

    async fn status(self: Arc<Self>) -> Result<Standing, Error> {
        self.require()?;
        Ok(self.flush(true, FLUSH_WITHIN).await.unwrap_or_else(|why| {
            let known = self.of_writer();
            Standing { problem: known.problem.clone().or(Some(why)), ..known }
        }))
    }

    /// Runs work on the past of the cluster. If the archive cannot be listed, the work gets the
    /// store alone, and that error.
    pub(super) async fn with_past<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Past, Option<Error>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (mut writer, compacted) = (self.of_writer(), self.replica.reader().compact_revision());
        let lacks_some =
            !writer.is_whole || writer.summary.as_ref().is_none_or(|it| it.revision < compacted);
        if self.settings.is_some() && lacks_some {
            writer = self.flush(false, FLUSH_WITHIN).await.unwrap_or(writer);
        }
        let (settings, scratch, replica) =
            (self.settings.clone(), self.scratch(), self.replica.clone());
        self.read(move |stop| {
            let open = |settings: Settings| {
                let archive = Archive::open(&settings, stop.clone())?;
                let mut all = archive.timelines()?.into_iter();
                let own = writer.summary.and_then(|own| all.find(|it| *it.name == *own.timeline));
                let none = || {
                    Fault::NotCovered.error("it has no objects of this cluster yet", "try again")
                };
                Ok((archive, own.ok_or_else(|| writer.problem.unwrap_or_else(none))?))
            };
            let (archive, problem) = match settings.map(open).transpose() {
                Ok(archive) => (archive, None),
                Err(why) => (None, Some(why)),
            };
            work(&Past { archive, replica: Some(replica), scratch, stop }, problem)
        })
        .await
    }

    async fn history(
        self: Arc<Self>,
        arguments: history::Arguments,
    ) -> Result<history::Report, Error> {
        timeout(CATCH_UP_WITHIN, self.replica.linearize()).await.ok();
        self.with_past(move |past, problem| {
            let mut report = history::history(past, &arguments)?;
            let why = problem.map_or("There is no archive".to_owned(), |it| {
                format!("The archive cannot be read ({it})")
            });
            let note = format!("{why}: this is what the store still has.");
            report.notes.splice(..0, past.archive.is_none().then_some(note));
            Ok(report)
        })
        .await
    }

    /// Verifies the newest state. A compaction may overtake an attempt.
    async fn verify(self: Arc<Self>, all: bool) -> Result<Verified, Error> {
        let mut outcome = self.verify_once(all).await;
        for _ in 0..2 {
            if outcome.as_ref().is_err_and(|why| why.fault == Fault::Interrupted) {
                outcome = self.verify_once(all).await;
            }
        }
        if let Err(Error { fault: Fault::Damaged, what, fix }) = &outcome {
            tracing::error!(
                event = "archive_verify_failed",
                why = what,
                hint = fix,
                "the verification of the archive has failed"
            );
        }
        // The writer learns the result from a listing.
        self.flush(true, FLUSH_WITHIN).await.ok();
        outcome
    }

    async fn verify_once(self: &Arc<Self>, all: bool) -> Result<Verified, Error> {
        let (settings, reader) = (self.require()?, self.replica.reader().clone());
        let (before, reader) = self.blocking(move || (reader.cut(), reader)).await?;
        let writer = loop {
            let writer = self.flush(false, VERIFY_FLUSH_WITHIN).await?;
            match writer.problem {
                Some(problem) => return Err(problem),
                None if writer.is_whole => break writer,
                None => sleep(POLL_EVERY).await,
            }
        };
        let caught_up = self.replica.linearize().await;
        caught_up.map_err(|why| {
            Fault::Unreachable.error(format!("the member cannot read: {why}"), "try again")
        })?;
        let (scratch, summary) = (self.scratch(), writer.summary.unwrap_or_default());
        self.read(move |stop| {
            let (timeline, revision) = (&*summary.timeline, summary.revision);
            let expected = Expected { reader: &reader, before: &before, timeline, revision };
            verify::against(&Archive::open(&settings, stop)?, &expected, &scratch, all)
        })
        .await
    }

    /// Verifies daily, and checks hourly that this member could take over the writing.
    async fn check(self: &Arc<Self>) {
        let (mut next_access, mut next_verify) = (Instant::now(), Instant::now());
        sleep(CATCH_UP_WITHIN).await;
        while let Ok(settings) = self.require() {
            if !self.standing().writes
                && settings.location.is_bucket()
                && next_access <= Instant::now()
            {
                let check = move |stop| {
                    let archive = Archive::open(&settings, stop)?;
                    archive
                        .timelines()?
                        .last()
                        .map_or(Ok(()), |newest| archive.check_access(newest))
                };
                let problem = self.read(check).await.err();
                next_access =
                    Instant::now() + if problem.is_some() { Duration::ZERO } else { HOUR };
                // The writer reports an outage.
                self.set_standby_problem(
                    problem.filter(|it| !matches!(it.fault, Fault::Unreachable | Fault::Damaged)),
                );
            }
            if next_verify <= Instant::now() && self.is_verification_due() {
                next_verify = Instant::now() + HOUR;
                let outcome = match self
                    .scratch()
                    .has_room(3 * self.replica.reader().sizes().in_use.unsigned_abs())
                {
                    true => Arc::clone(self).verify(false).await.map_err(|why| why.what),
                    false => Err("the disk lacks room for three times the store".to_owned()),
                };
                match outcome.map(|it| it.restored.revision) {
                    Ok(revision) => tracing::info!(
                        event = "archive_verified",
                        revision,
                        "the archive is verified"
                    ),
                    Err(why) => tracing::warn!(
                        event = "archive_not_verified",
                        why,
                        "the archive is not verified"
                    ),
                }
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Followers come first, so the leader verifies only if none of them can.
    fn is_verification_due(&self) -> bool {
        let Some(summary) = self.of_writer().summary else { return false };
        let (me, leader) = (self.replica.identity().member.0, self.replica.status().leader);
        let members = self.replica.reader().members();
        let is_before = |id: u64| id != me && (leader.is_some_and(|it| it.0 == me) || id < me);
        let rank: i64 = members.iter().map(|it| i64::from(is_before(it.id))).sum();
        let due = match summary.last_check {
            Some(check) => check.millis + if check.passed { 24 * 3_600_000 } else { 3_600_000 },
            None => {
                summary.spans.first().map_or(i64::MAX, |span| span.from_millis + VERIFY_STEP_MILLIS)
            }
        };
        now_millis() - rank * VERIFY_STEP_MILLIS > due
    }
}
