//! Explains why the cluster has no quorum or a member does not count, and what to do about it.
//!
//! The advice follows from the cause that was observed. A node is to be started only if its port
//! is closed and no other node reaches it. Without a quorum, the cluster may have been replaced on
//! a node that does not answer, and starting the rest would split it: the advice says so.

use super::setup::ClusterSetup;
use super::tally::{all_reads_failed, is_responding_voter, link_failure_reason, stall_reason};
use super::verdict::Verdict;
use kat_proto::units::{duration, size};
use kat_server::member::status::facts::{Fault, Health, Role};
use kat_server::member::status::{
    Diagnosis, DiagnosisKind, ELECTION_MAX, Fix, Part, Program, Row, Sentence,
};
use kat_server::process::START;

/// The key in a member's details with the reason why it was not checked.
pub(super) const UNCHECKED_REASON_KEY: &str = "unchecked";
/// The warning against starting a node of a cluster that has no quorum, because a recovery or a
/// restore may have replaced that cluster.
pub const REPLACED_CLUSTER_WARNING: &str =
    "if another node was recovered or restored, leave the old nodes stopped and let them join it";
/// The advice for a member whose client port the command cannot reach.
const ADD_ENDPOINT_HINT: &str = "add a client URL of it that this machine reaches to \
                                       --endpoints; for TLS, give --cacert, --cert and --key";
/// The warning against starting a drop-in or embedded member of a cluster that has no quorum,
/// because a restore may have replaced that cluster.
const RESTORED_CLUSTER_WARNING: &str =
    "if the cluster was restored or forced on another member, leave the old members stopped";

/// Returns a problem of the quorum that the next election should end.
fn election_problem(health: Health, text: &str) -> Diagnosis {
    let advice = "wait for the election. If none succeeds, compare the members";
    let fix = Fix::with_command(advice, "etcdctl endpoint status --cluster -w table");
    Diagnosis::new(DiagnosisKind::Quorum, health, text, fix)
}

fn read_log_hint(setup: ClusterSetup) -> &'static str {
    setup.choose_advice("read its log: journalctl -u kat-agent", "read its log")
}

/// Finds the problems of the quorum, and those of each member.
pub(crate) fn find_voter_problems(status: &Verdict, setup: ClusterSetup) -> Vec<Diagnosis> {
    let mut found: Vec<_> = quorum_problem(status, setup).into_iter().collect();
    found.extend(status.nodes.iter().filter_map(|node| down_member_problem(node, status, setup)));
    found.extend(status.nodes.iter().filter_map(|node| broken_links_problem(node, status)));
    let of_replication = |node| {
        stuck_member_problem(node, setup)
            .or_else(|| leaderless_member_problem(node, status))
            .or_else(|| lagging_voter_problem(node, status, setup))
    };
    found.extend(status.nodes.iter().filter_map(of_replication));
    found
}

fn count_responding_voters(status: &Verdict) -> usize {
    status.nodes.iter().filter(|node| is_responding_voter(node)).count()
}

/// Returns the most serious problem of the quorum or of the raft leader, if there is one.
fn quorum_problem(status: &Verdict, setup: ClusterSetup) -> Option<Diagnosis> {
    let Verdict { voters, voters_up, seen_by, has_quorum, .. } = status;
    let needed = voters / 2 + 1;
    if !has_quorum && count_responding_voters(status) < needed {
        let text = format!(
            "no quorum: {needed} of {voters} voters are needed to write. This is only what \
             {seen_by} knows"
        );
        let fix = setup.choose_advice(
            "bring the others back, as described for each; if they are permanently lost, stop \
             this node, and look at: kat-agent recover --dry-run",
            "bring the others back, as described for each; if they are permanently lost, stop \
             the member with the newest data. Stock etcd, or a pod of the chart, then needs \
             --force-new-cluster; elsewhere, look at: kat-agent recover --dry-run",
        );
        return Some(Diagnosis::new(DiagnosisKind::Quorum, Health::Critical, text, fix));
    }

    // Enough voters respond, but `voters_up` counts only those that also replicate.
    if !has_quorum && *voters_up < needed {
        let text = format!(
            "no quorum: {needed} of {voters} voters are needed to write, and too few of those that \
             run replicate"
        );
        let fix = "repair them, as described for each";
        return Some(Diagnosis::new(DiagnosisKind::Quorum, Health::Critical, text, fix));
    }

    if !has_quorum {
        let text = "the voters do not agree on a raft leader, and no writes are served";
        return Some(election_problem(Health::Critical, text));
    }

    let knows_leader = status.member_facts().any(|it| it.raft_leader.is_some());
    // A known leader that does not respond here is no sign of an election.
    let is_out_of_reach = knows_leader && count_responding_voters(status) < needed;
    if status.raft_leader.is_none() && !is_out_of_reach {
        let text = "the voters are electing a raft leader";
        return Some(election_problem(Health::Degraded, text));
    }

    if all_reads_failed(&status.nodes) {
        let text = "the raft leader has not confirmed its quorum in time";
        return Some(election_problem(Health::Degraded, text));
    }

    if *voters == 2 {
        let text = "2 voters tolerate no failure: either of them can stop the cluster";
        let how = setup.choose_advice("kat-agent token create", "see etcdctl member add --help");
        let fix = format!("add a third one: {how}");
        return Some(Diagnosis::new(DiagnosisKind::Quorum, Health::Ok, text, fix));
    }
    None
}

/// Reports a member that runs, but whose client port the command cannot reach to check it.
pub(super) fn unchecked_member_problem(row: &Row) -> Option<Diagnosis> {
    if !row.is_up() || row.fault != Some(Fault::Unreachable) {
        return None;
    }
    let why = row.extra.notes.details.get(UNCHECKED_REASON_KEY).and_then(|it| it.as_str());
    let why = why.map_or(String::new(), |why| format!(": {why}"));
    let runs = if row.extra.program == Some(Program::Etcd) { "runs etcd" } else { "runs" };
    let values = [Part::member(row.name()), Part::words(runs), Part::words(why)];
    let text = Sentence::new("{} {}, and cannot be checked without its client port{}", values);
    Some(Diagnosis::new(DiagnosisKind::Member, row.health_without(), text, ADD_ENDPOINT_HINT))
}

/// Reports a member that does not respond, and distinguishes a broken link from a stopped member.
fn down_member_problem(node: &Row, status: &Verdict, setup: ClusterSetup) -> Option<Diagnosis> {
    if node.is_up() {
        return None;
    }

    let name = &node.name;
    let urls = node.peer_urls.join(", ");
    let reason = node.reason.as_deref().unwrap_or("unknown");
    // `reached` has the IDs of the voters to which that row's member has connected.
    let reaches =
        |row: &&Row| row.checks().is_some_and(|checks| checks.reached.contains(&node.member));
    if let Some(witness) = status.nodes.iter().filter(|row| !row.is_this).find(reaches) {
        let witness = &witness.name;
        let seen_by = &status.seen_by;
        let text = format!(
            "{name} runs, and {witness} reaches it, but {seen_by} cannot connect to {urls}: \
             {reason}"
        );
        let fix = format!("check the firewall and the route from {seen_by} to {name}");
        return Some(Diagnosis::new(DiagnosisKind::Network, node.health_without(), text, fix));
    }

    // A member publishes its name at its first start.
    if name.is_empty() {
        let text = format!("a member was added for {urls}, and never started");
        let fix = if status.has_quorum {
            let command = format!("etcdctl member remove {}", node.member);
            let advice = "start it, and let the others reach its peer port; or remove it";
            Fix::with_command(advice, command)
        } else {
            "start it with the variables that `etcdctl member add` has printed".into()
        };
        return Some(Diagnosis::new(DiagnosisKind::Member, node.health_without(), text, fix));
    }

    // With etcd's API, the reason already names the client URL that was tried.
    let at = if setup == ClusterSetup::EtcdApi { "at".to_owned() } else { format!("at {urls}:") };
    let text = format!("{name} does not answer {at} {reason}");
    let fix = down_member_advice(node, status, setup);
    Some(Diagnosis::new(DiagnosisKind::Member, node.health_without(), text, fix))
}

/// The advice for a member that does not answer.
fn down_member_advice(node: &Row, status: &Verdict, setup: ClusterSetup) -> String {
    let name = &node.name;
    // If the quorum includes voters that do not respond here, this member may be one of them.
    let may_run = status.has_quorum && count_responding_voters(status) <= status.voters / 2;
    if setup == ClusterSetup::EtcdApi && (may_run || node.fault == Some(Fault::OtherMember)) {
        return format!("it may run: {ADD_ENDPOINT_HINT}");
    }

    let on_node = format!("run   kat-agent status   on {name}");
    let look = setup.choose_advice(&on_node, "read its log");
    // An old member must not be started if a recovery or a restore has replaced its cluster.
    let unless = setup.choose_advice(REPLACED_CLUSTER_WARNING, RESTORED_CLUSTER_WARNING);
    let start = format!("start it there: {START}");
    let start = setup.choose_advice(&start, "start it, or read in its log why it has stopped");

    let fix = match node.fault.unwrap_or(Fault::Refused) {
        Fault::Refused if !status.has_quorum => {
            return format!("{unless}; otherwise {start}");
        }
        Fault::Refused if !may_run => {
            // On a reinstalled machine, a start would bootstrap another cluster.
            let rejoin = "; but if it was reinstalled, join it again: kat-agent token create";
            return format!("{start}{}", setup.choose_advice(rejoin, ""));
        }
        Fault::Starting => format!("wait; if it lasts, {}", read_log_hint(setup)),
        Fault::Untrusted => format!(
            "a node runs there, but its certificate or that of {} is not accepted: it has expired, \
             or is of another cluster; {look}",
            status.seen_by
        ),
        Fault::OtherCluster => format!(
            "it has lost its address, was reinstalled, or has missed a restore; {look}, or \
             free the address for it"
        ),
        Fault::OtherMember => format!("it has lost its address to that node; {look}"),
        Fault::Refused | Fault::Unreachable | Fault::Behind | Fault::Partitioned => {
            format!("{look}; if it runs, check its address, the firewall and the route to it")
        }
    };
    if status.has_quorum { fix } else { format!("{fix}; {unless}") }
}

/// Reports the voters that respond to this node, but to which the voter `from` cannot connect.
fn broken_links_problem(from: &Row, status: &Verdict) -> Option<Diagnosis> {
    if !is_responding_voter(from) {
        return None;
    }
    let targets = status.nodes.iter().filter(|to| is_responding_voter(to));
    let describe = |to: &Row| {
        let reason = link_failure_reason(from, to)?;
        Some(format!("{} at {} ({reason})", to.name, to.peer_urls.join(", ")))
    };
    let targets: Vec<_> = targets.filter_map(describe).collect();
    if targets.is_empty() {
        return None;
    }

    let values = [Part::member(&from.name), Part::words(targets.join(" or to "))];
    let text = Sentence::new("{} cannot connect to {}", values);
    let fix = "these nodes run: check their addresses, and the firewall and the route between \
               them";
    Some(Diagnosis::new(DiagnosisKind::Network, Health::Degraded, text, fix))
}

/// Reports a member that responds, but says that one of its components is stalled.
fn stuck_member_problem(node: &Row, setup: ClusterSetup) -> Option<Diagnosis> {
    let values = [Part::member(&node.name), Part::words(stall_reason(node)?)];
    let text = Sentence::new("{} is stuck: {}", values);
    let fix = format!(
        "check its disk and its kernel log; it resumes when the disk does. If it does not, {}",
        setup.choose_advice("run there: systemctl restart kat-agent", "restart it")
    );
    Some(Diagnosis::new(DiagnosisKind::Member, Health::Degraded, text, fix))
}

/// Reports a member that responds, but has not heard from the cluster's raft leader.
fn leaderless_member_problem(node: &Row, status: &Verdict) -> Option<Diagnosis> {
    let seconds = node.fresh()?.leaderless_seconds?;
    let leader = status.raft_leader.as_ref()?;
    if seconds < ELECTION_MAX || *leader == node.name {
        return None;
    }

    let values = [Part::member(node.name()), Part::words(leader), Part::figure(duration(seconds))];
    let text = Sentence::new("{} has not heard from the raft leader {} for {}", values);
    let fix = "let both connect to the peer port of the other";
    Some(Diagnosis::new(DiagnosisKind::Network, Health::Degraded, text, fix))
}

/// Reports a voter that runs, but has not applied the committed entries.
fn lagging_voter_problem(node: &Row, status: &Verdict, setup: ClusterSetup) -> Option<Diagnosis> {
    if node.fault != Some(Fault::Behind) || node.role != Role::Voter {
        return None;
    }

    // The duration is shown only for a stall that is too long for an election to explain.
    let (preposition, time) = match node.checks().and_then(|checks| checks.stalled_seconds) {
        Some(seconds) if seconds >= ELECTION_MAX => (" for ", duration(seconds)),
        _ => ("", String::new()),
    };

    let store = status.member_facts().map(|it| it.snapshot_bytes).max().unwrap_or(0);
    let (cause, fix) = match node.fresh().and_then(|facts| facts.snapshot_room_bytes) {
        _ if node.checks().is_some_and(|it| it.is_importing) => {
            (": it is receiving a snapshot".to_owned(), "wait".to_owned())
        }
        Some(room) if room < store => (
            format!(": its disk has room for a snapshot of {}, not of {}", size(room), size(store)),
            "wait a minute: unless KAT_REPAIR is off, it deletes its own store if that makes room. \
             Otherwise free space on its disk, or make the store smaller"
                .to_owned(),
        ),
        _ => (
            String::new(),
            format!("if it lasts, check its disk, load and link, and {}", read_log_hint(setup)),
        ),
    };

    let text = Sentence::new(
        "{} runs, but has not caught up with the raft log{}{}{}",
        [
            Part::member(node.name()),
            Part::words(preposition),
            Part::figure(time),
            Part::words(cause),
        ],
    );
    Some(Diagnosis::new(DiagnosisKind::Member, Health::Degraded, text, fix))
}
