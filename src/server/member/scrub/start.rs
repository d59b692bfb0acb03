//! Registers the queries, the status and the metrics of scrubs.

use std::path::{Path, absolute};
use std::sync::Arc;

use tonic::Status;

use crate::errors::quoted;
use crate::member::member::Member;
use crate::member::repair::Repairs;
use crate::member::status::{DiagnosisKind, Health, Notes, Part, Sentence};
use kat_core::replica::{FORK_ADVICE, Replica};
use kat_proto::ids::LogIndex;
use kat_upkeep::repair::Repairer;
use kat_upkeep::scrub::{self, Arguments, Finding, FindingKind, Scrubs};

/// The query of `scrub --trust`. Its argument is a member ID, and all other members ignore it.
pub const TRUST_QUERY: &str = "scrub-trust";

/// Registers the queries, status lines and metrics of scrubs (periodic checks of all files), and
/// returns the task that runs the scrubs.
pub(in crate::member) fn start_scrub_service(
    member: &Member,
    repairer: &Repairs,
) -> impl Future<Output = ()> + Send + use<> {
    let replica = member.replica().clone();
    let transport = member.peers().clone();
    let scrubs = Arc::new(Scrubs::new(Arc::clone(repairer.host()), replica.clone()));

    let for_query = Arc::clone(&scrubs);
    transport.queries().register(scrub::QUERY, move |arguments: Arguments| {
        std::future::ready(Ok(for_query.query(&arguments)))
    });

    let for_peers = Arc::clone(&scrubs);
    transport.queries().register(scrub::DIGEST_QUERY, move |mark: u64| {
        std::future::ready(Ok(for_peers.digest(LogIndex(mark))))
    });

    let for_trust = Arc::clone(&scrubs);
    let own_id = replica.identity().member.to_string();
    transport.queries().register(TRUST_QUERY, move |trusted: String| {
        let scrubs = Arc::clone(&for_trust);
        // The argument is the ID of the member to trust, and all other members ignore the query.
        let is_trusted = trusted == own_id;
        async move {
            if is_trusted {
                scrubs.trust_store().await.map_err(Status::failed_precondition)?;
            }
            Ok(())
        }
    });

    let data_dir = absolute(repairer.data_dir()).unwrap_or_else(|_| repairer.data_dir().into());
    let for_status = Arc::clone(&scrubs);
    member
        .observer()
        .add(move |notes| add_scrub_to_status(&for_status, &replica, &data_dir, notes));
    let for_metrics = Arc::clone(&scrubs);
    member.api().add_gauges(move || for_metrics.gauges());

    let repairer = Repairer::clone(repairer);
    async move { scrub::run(&scrubs, &repairer, &transport).await }
}

/// Adds the last scrub and its problems to the status.
fn add_scrub_to_status(scrubs: &Scrubs, replica: &Replica, data_dir: &Path, notes: &mut Notes) {
    let standing = scrubs.standing();
    let name = notes.name();
    notes.fact("scrub", &standing);
    if let Some(line) = standing.line() {
        notes.line("Scrub", line);
    }

    if replica.is_forked() {
        let text =
            Sentence::of_member("{} has acknowledged writes that the raft leader lacks", &name);
        notes.problem(DiagnosisKind::Damage, Health::Degraded, text, FORK_ADVICE);
    }

    for Finding { kind, text } in standing.problems() {
        let fix = if kind.is_damage() && replica.reader().voters() == [replica.identity().member] {
            &format!(
                "no other voter can repair it: check its disk, and restore a backup \
                 (docs/backups.md). Without a recent one, stop the member, save its intact keys, \
                 and restore those: kat-agent snapshot save salvaged.db --data-dir {}",
                quoted(data_dir)
            )
        } else if kind.is_damage() {
            "check its disk; unless a repair begins, replace the member"
        } else if *kind == FindingKind::Disputed {
            "when all members are up, run kat-agent scrub; a disputed store is sent to no \
             member: if one needs a store, name the right member with kat-agent scrub --trust NAME"
        } else {
            "when all members are up, run kat-agent scrub; replace a member that differs"
        };
        let values = [Part::member(&name), Part::words(kind.label()), Part::words(text)];
        let text = Sentence::new("Scrub of {}: {}: {}", values);
        notes.problem(DiagnosisKind::Damage, Health::Degraded, text, fix);
    }
}
