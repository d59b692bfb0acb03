//! `kat-agent scrub`: has all members read their files and compare their stores now.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep};

use crate::endpoints::EndpointArgs;
use crate::global::{GlobalArgs, OutputFormat, block_on, print_error};
use crate::progress;
use crate::table::format_table;
use crate::trust::{self, TrustArgs};
use kat_ops::admin::QueryTarget;
use kat_proto::units::{duration, size};
use kat_server::errors::{Failure, Kind, Report};
use kat_server::log::printable;
use kat_server::member::scrub::{Arguments, FindingKind, Outcome, QUERY, ScrubStatus};
use kat_server::member::status::PingResponse;
use kat_server::snapshot::Progress;
use kat_wire::transport::{MemberAnswer, QueryError};

const EXAMPLES: &str = "Examples:
  kat-agent scrub            all members read their files and compare their stores, now
  kat-agent scrub -o json    the same, with the results as JSON

Every member also scrubs once a day. The reads are paced, and the cluster keeps serving. A member
that finds damage repairs itself if its setting allows that.

Exit codes: 0; 10 a member could not finish; 11 damage, or stores that differ.
";

/// The timeout for a member's response to one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const SCRUB_POLL_EVERY: Duration = Duration::from_millis(100);
/// How long a member may stay unreachable during a scrub, such as for a restart, before the command
/// reports it as failed.
const UNREACHABLE_MEMBER_TIMEOUT: Duration = Duration::from_secs(30);

/// `kat-agent scrub ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct ScrubArgs {
    #[command(flatten)]
    dispute: TrustArgs,
    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// One member's result of a scrub (the integrity check of its files and store). A member that runs
/// stock etcd has no outcome and no error.
#[derive(Debug, Serialize)]
struct MemberScrubResult {
    id: String,
    name: String,
    outcome: Option<Outcome>,
    /// The reason why there is no outcome.
    error: Option<String>,
}

/// The progress of one scrub across all members.
#[derive(Default)]
struct ClusterScrubProgress {
    members: Vec<MemberScrubResult>,
    /// The arguments of the query, which name the members that have no result yet.
    arguments: Arguments,
    /// The progress of each member that scrubs.
    seen: BTreeMap<String, MemberProgress>,
}

/// The time of a scrubbing member's last response, and how far it has read.
struct MemberProgress {
    answered_at: Instant,
    done_bytes: u64,
    total_bytes: u64,
}

/// Runs a scrub, and prints the result of each member.
pub(crate) fn run(args: &ScrubArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let target = args.endpoints.query_target(global)?;
    let progress = Progress::default();
    if let Some(name) = &args.dispute.trust {
        return block_on(trust::run(name, &args.dispute, &target, global))?;
    }

    if global.format() == OutputFormat::Text {
        print_error("Scrubbing all members");
    }
    let work = scrub_all_members(target, progress.clone());
    let (members, asked) = block_on(progress::run_with_progress(&progress, work))??;

    let json = serde_json::json!({ "members": members });
    global.print_query_result(Some(&asked), &json, format_results(&members).trim_end());
    Ok(check_results(&members)?)
}

/// Starts a scrub on all members, and polls until each has a result. Returns the results and the
/// member that was queried. If the command is interrupted, the members continue to scrub.
async fn scrub_all_members(
    target: QueryTarget,
    progress: Progress,
) -> Result<(Vec<MemberScrubResult>, PingResponse), Failure> {
    let work = async {
        let (IgnoredAny, asked) = target.ask_named("ping", &(), QUERY_TIMEOUT).await?;

        // A query without arguments starts nothing, and returns the time on each member's clock.
        let mut round = ClusterScrubProgress::default();
        round.record_first_answers(
            target.ask_all(QUERY, &Arguments::default(), QUERY_TIMEOUT).await?,
        );

        // `since` has that time for each member without a result. Such a member starts a scrub
        // unless one has begun since then, so the same query starts the scrubs and polls them.
        while !round.arguments.since.is_empty() {
            // The queried member may itself be down for a repair.
            let answers = target.ask_all(QUERY, &round.arguments, QUERY_TIMEOUT).await;
            round.record_poll_answers(answers.unwrap_or_default());

            let done: u64 = round.seen.values().map(|member| member.done_bytes).sum();
            let total = round.seen.values().map(|member| member.total_bytes).sum();
            // `begin` resets the count, so `advance` gets the whole sum.
            progress.begin("Scrubbing", total);
            progress.advance(usize::try_from(done).unwrap_or(usize::MAX)).ok();
            sleep(SCRUB_POLL_EVERY).await;
        }
        Ok::<_, Failure>((round.members, asked))
    };

    tokio::select! {
        members = work => members,
        () = progress.stopped() => {
            let fix = "kat-agent status   shows the result";
            Err(Kind::INTERRUPTED.report("interrupted: the members continue to scrub", fix).into())
        }
    }
}

impl ClusterScrubProgress {
    /// Records the members, and which of them can scrub.
    fn record_first_answers(&mut self, answers: Vec<MemberAnswer<ScrubStatus>>) {
        for MemberAnswer { member: id, name, answer } in answers {
            let mut error = None;
            match answer {
                Ok(standing) => {
                    // The next query makes the member start a scrub, unless one has begun since
                    // this time on its own clock.
                    self.arguments.since.insert(id.clone(), standing.now);
                    let progress = MemberProgress {
                        answered_at: Instant::now(),
                        done_bytes: 0,
                        total_bytes: 0,
                    };
                    self.seen.insert(id.clone(), progress);
                }
                Err(QueryError::Unsupported) => {}
                Err(why) => error = Some(why.to_string()),
            }
            let name = if name.is_empty() { id.clone() } else { name };
            self.members.push(MemberScrubResult { id, name, outcome: None, error });
        }
    }

    /// Records each member's progress, and stops waiting for those that have finished or are
    /// silent.
    fn record_poll_answers(&mut self, answers: Vec<MemberAnswer<ScrubStatus>>) {
        let standings =
            answers.into_iter().filter_map(|reply| Some((reply.member, reply.answer.ok()?)));
        let mut standings: BTreeMap<_, _> = standings.collect();
        for member in &mut self.members {
            let Some(since) = self.arguments.since.get(&member.id) else { continue };
            let Some(seen) = self.seen.get_mut(&member.id) else { continue };

            if let Some(ScrubStatus { running, last, .. }) = standings.remove(&member.id) {
                seen.answered_at = Instant::now();
                // A scrub that began before this command is not its result.
                member.outcome = last.filter(|last| last.began >= *since);
                if let Some(running) = running {
                    seen.total_bytes = running.total_bytes;
                    seen.done_bytes = running.done_bytes.min(running.total_bytes);
                }
            } else if seen.answered_at.elapsed() > UNREACHABLE_MEMBER_TIMEOUT {
                member.error = Some("it has stopped answering".to_owned());
            }

            if member.outcome.is_some() || member.error.is_some() {
                seen.done_bytes = seen.total_bytes;
                self.arguments.since.remove(&member.id);
            }
        }
    }
}

/// Fails unless all members that can scrub have finished, and have found their data intact.
fn check_results(members: &[MemberScrubResult]) -> Result<(), Report> {
    // The kinds sort with the most severe first, so this means `least` or worse.
    let has = |member: &MemberScrubResult, least: FindingKind| {
        member
            .outcome
            .as_ref()
            .and_then(Outcome::gravest)
            .is_some_and(|finding| finding.kind <= least)
    };
    let names = |selects: &dyn Fn(&MemberScrubResult) -> bool| {
        let selected = members.iter().filter(|member| selects(member));
        let names: Vec<_> = selected.map(|member| &*member.name).collect();
        if names.is_empty() { None } else { Some(names.join(", ")) }
    };

    if let Some(names) = names(&|member| has(member, FindingKind::Disputed)) {
        let what = format!("the scrub has found damage or differences on {names}");
        let fix = "kat-agent status   shows whether a repair follows, or else what to do";
        return Err(Kind::SCRUB_DAMAGE.report(what, fix));
    }
    match names(&|member| member.error.is_some() || has(member, FindingKind::Incomplete)) {
        Some(names) => {
            let what = format!("the scrub has not finished on {names}");
            Err(Kind::SCRUB_INCOMPLETE.report(what, "remove the cause, and run it again"))
        }
        None => Ok(()),
    }
}

fn format_results(members: &[MemberScrubResult]) -> String {
    let rows: Vec<_> = members.iter().map(result_row).collect();
    let mut text = format_table(["NAME", "READ", "TOOK", "COMPARED WITH", "RESULT"], &rows);
    for member in members {
        let findings = member
            .outcome
            .iter()
            .flat_map(|outcome| &outcome.findings)
            .map(|finding| &finding.text);
        for detail in findings.chain(&member.error) {
            text += &format!("!  {}: {}\n", printable(&member.name), printable(detail));
        }
    }
    text
}

fn result_row(member: &MemberScrubResult) -> [String; 5] {
    let name = member.name.clone();
    let none = || "-".to_owned();
    let Some(outcome) = &member.outcome else {
        let result = if member.error.is_some() { "no result" } else { "does not scrub" };
        return [name, none(), none(), none(), result.to_owned()];
    };

    let seconds = outcome.ended.duration_since(outcome.began).as_secs().max(0).unsigned_abs();
    let peers = outcome.compared_with.join(", ");
    let peers = if peers.is_empty() { none() } else { peers };
    [name, size(outcome.bytes), duration(seconds), peers, outcome.label().to_owned()]
}
