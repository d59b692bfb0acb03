//! Warns of a member whose disk has no space for a snapshot beside its store. After an outage the
//! member would need a repair, which needs two other healthy members.

use super::setup::ClusterSetup;
use super::verdict::Verdict;
use kat_proto::units::size;
use kat_server::member::status::facts::{Health, NodeFacts};
use kat_server::member::status::{Diagnosis, DiagnosisKind, Part, Sentence};

/// Reports the members that lack the space for a snapshot, or will when the store has grown by
/// half.
pub(super) fn snapshot_space_problems(status: &Verdict, setup: ClusterSetup) -> Vec<Diagnosis> {
    if status.nodes.len() < 2 {
        return Vec::new();
    }
    // A member that is behind would receive the store of the others.
    let store = status.member_facts().map(|facts| facts.snapshot_bytes).max().unwrap_or(0);
    status.member_facts().filter_map(|facts| snapshot_space_problem(facts, store, setup)).collect()
}

/// Reports a member whose disk has room for less than one and a half snapshots of `store` bytes.
fn snapshot_space_problem(facts: &NodeFacts, store: u64, setup: ClusterSetup) -> Option<Diagnosis> {
    let room = facts.snapshot_room_bytes.filter(|room| *room < store.saturating_add(store / 2))?;
    if facts.disk.is_some_and(|disk| disk.is_short) {
        // A nearly full disk is reported separately, with the same remedy.
        return None;
    }

    let when = if room < store { "cannot" } else { "soon cannot" };
    let text = Sentence::new(
        "{} {} catch up after an outage without deleting its store: its disk has room for a \
         snapshot of {}, and the store has {}",
        [
            Part::member(&facts.name),
            Part::words(when),
            Part::figure(size(room)),
            Part::figure(size(store)),
        ],
    );
    let fix = setup.choose_advice(
        "free space on that disk or enlarge it, set backupPath to another disk, or make the store \
         smaller",
        "free space on that disk or enlarge it, or make the store smaller",
    );
    Some(Diagnosis::new(DiagnosisKind::Disk, Health::Degraded, text, fix))
}
