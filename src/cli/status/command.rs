//! `kat-agent status`: shows the state of the cluster, or why this node does not run.

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use rustix::termios::tcgetwinsize;
use serde_json::json;
use unicode_width::UnicodeWidthStr as _;

use super::source::StatusSource;
use super::wrap;
use crate::endpoints::EndpointArgs;
use crate::env;
use crate::global::{GlobalArgs, OutputFormat, block_on, print};
use crate::table::format_table;
use crate::token::parse_ttl;
use kat_node::StoppedStatus;
use kat_ops::status::{ClusterSetup, Verdict, direct_fixes};
use kat_proto::units::{duration, size};
use kat_server::errors::{Failure, Kind};
use kat_server::log::printable;
use kat_server::member::status::facts::{Fault, Health, MemberState, NodeFacts, NodeStatus, Role};

const EXAMPLES: &str = "Examples:
  kat-agent status                  the cluster as this node sees it, or why the node is stopped
  kat-agent status --check          one line, and an exit code for monitoring
  kat-agent status --wait           the same, once the cluster is OK, or after 5 minutes
  kat-agent status -o json          the same status as JSON
  kat-agent status --endpoints 127.0.0.1:2379   a cluster of drop-in members, or of stock etcd

Exit codes: 0; 3 this node does not run, or no endpoint answers; with --check also 20 degraded
(a voter that is down, lagging or partitioned from a peer, an old backup, a certificate that was
not renewed, a store or memory above 80% of its limit, a disk that is nearly full, an endpoint
that serves no client) and 21 critical (no quorum, an alarm, an expired certificate, endpoints of
different clusters).
";

/// The exit code if the node does not run.
const EXIT_NODE_STOPPED: u8 = 3;
/// The exit codes of `status --check` for a degraded and for a critical cluster.
const EXIT_DEGRADED: u8 = 20;
const EXIT_CRITICAL: u8 = 21;

/// The table cell for a value that this node does not know.
const UNKNOWN_CELL: &str = "unknown";
/// The table cell for a value that does not exist.
const NO_VALUE_CELL: &str = "-";

/// The column headings of the member table.
const MEMBER_TABLE_HEADINGS: [&str; 9] =
    ["NAME", "ROLE", "STATE", "LOG (LAG)", "SYNC p99", "DB", "CERT", "VERSION", "ADDRESS"];
const SHOWN_COLUMNS_MIN: usize = 3;

/// One row of the member table.
type MemberRow = [String; MEMBER_TABLE_HEADINGS.len()];

/// `kat-agent status ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct StatusArgs {
    /// Print one line, and exit with 0, 20 (degraded) or 21 (critical)
    #[arg(long)]
    check: bool,
    /// Like --check, but first wait until the cluster is OK; for at most 5m, or this time
    #[arg(long, value_name = "DURATION", num_args = 0..=1)]
    #[arg(default_missing_value = "5m", value_parser = parse_ttl)]
    wait: Option<Duration>,
    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Prints the status, and returns the exit code.
pub(crate) fn run(args: &StatusArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let is_check = args.check || args.wait.is_some();
    let mut source = StatusSource::new(&args.endpoints, global);
    let found = match block_on(source.wait_until_ok(args.wait.unwrap_or_default()))? {
        // The login has failed for lack of a quorum, which is enough for the verdict.
        Err(Failure::Other(report)) if is_check && report.is(Kind::NO_QUORUM) => {
            let summary = format!("NO QUORUM: {}", report.what);
            let json = json!({"health": Health::Critical, "hasQuorum": false, "summary": summary});
            global.print_result(&json, summary);
            return Ok(ExitCode::from(EXIT_CRITICAL));
        }
        found => found?,
    };

    // Output to a pipe has no width, and is not wrapped.
    let columns = tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_col);
    let width = if columns == 0 { usize::MAX } else { columns.into() };
    let (text, json, exit) = match found {
        // This is no failure of the command: the local node does not run.
        Err(status) => (format_stopped_node(&status), json!(status), EXIT_NODE_STOPPED),
        Ok(mut verdict) => {
            let of_node = |all| env::etcdctl_variables(all, global).ok();
            direct_fixes(&mut verdict, &args.endpoints.non_secret_credential_variables(), &of_node);
            let exit = match verdict.health {
                Health::Degraded if is_check => EXIT_DEGRADED,
                Health::Critical if is_check => EXIT_CRITICAL,
                _ => 0,
            };
            let mut json = json!(verdict);
            json["agent"] = json!("running");
            (format_cluster_status(&verdict, width), json, exit)
        }
    };

    match (global.format(), is_check) {
        (OutputFormat::Json, _) => print(json),
        (OutputFormat::Text, true) => print(text.lines().next().unwrap_or_default()),
        (OutputFormat::Text, false) => {
            for line in text.lines() {
                print(wrap::wrap_line(line, width));
            }
        }
    }
    Ok(ExitCode::from(exit))
}

/// Formats the status of a cluster: the verdict, the leaders, the members and the problems.
fn format_cluster_status(status: &Verdict, width: usize) -> String {
    let mut text = String::new();
    let has_nodes = status.setup == ClusterSetup::Nodes;
    let title = if has_nodes {
        cluster_title(&status.cluster, &status.uid)
    } else {
        format!("Cluster  {}", status.cluster)
    };
    push_escaped_line(
        &mut text,
        &format!("{title}   {} (asked {})", status.summary, status.seen_by),
    );

    let kat_leader = match &status.kat_leader {
        Some(leader) => match leader.since {
            Some(since) => {
                let seconds = status.now.as_second() - since.as_second();
                format!("{}  (for {})", leader.name, duration(seconds.max(0).unsigned_abs()))
            }
            None => leader.name.clone(),
        },
        None => UNKNOWN_CELL.to_owned(),
    };
    let raft_leader = status.raft_leader.as_deref().unwrap_or(UNKNOWN_CELL);
    let term = status.term;
    let kat_leader =
        if has_nodes { format!("KAT Leader   {kat_leader}      ") } else { String::new() };
    push_escaped_line(&mut text, &format!("{kat_leader}Raft leader  {raft_leader}  (term {term})"));
    text += &format_member_table(status, width);

    let backups: Vec<_> =
        status.nodes.iter().filter_map(|node| describe_last_backup(node, status)).collect();
    if !backups.is_empty() {
        push_escaped_line(&mut text, &format!("Backups  {}", backups.join(", ")));
    }
    for each in &status.lines {
        push_escaped_line(&mut text, &format!("{:<7}  {}", each.heading, each.text));
    }
    for problem in &status.problems {
        push_escaped_line(
            &mut text,
            &format!("!  {}. {}", problem.text, capitalize_first_letter(&problem.fix.to_string())),
        );
    }
    text
}

/// Formats the table of members, and drops columns from the right until it fits into `width`.
fn format_member_table(status: &Verdict, width: usize) -> String {
    let mut rows: Vec<_> = status.nodes.iter().map(|node| member_row(node, status)).collect();
    let mut columns = MEMBER_TABLE_HEADINGS;
    for at in (SHOWN_COLUMNS_MIN..MEMBER_TABLE_HEADINGS.len()).rev() {
        if format_table(columns, &rows).lines().any(|line| width < line.width()) {
            columns[at] = "";
            for row in &mut rows {
                row[at].clear();
            }
        }
    }
    format_table(columns, &rows)
}

fn cluster_title(cluster: &str, uid: &str) -> String {
    let begin: String = uid.chars().take(4).collect();
    format!("Cluster  {cluster} (uid {begin}..)")
}

/// Appends one line, with control characters escaped so that no name can break the line.
fn push_escaped_line(text: &mut String, line: &str) {
    writeln!(text, "{}", printable(line)).expect("memory takes any text");
}

/// Capitalises the first letter.
fn capitalize_first_letter(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or(String::new(), |first| first.to_uppercase().chain(letters).collect())
}

/// Returns a member's row of the member table.
fn member_row(node: &NodeStatus, status: &Verdict) -> MemberRow {
    let is_up = node.state == MemberState::Up;
    let name = if node.name.is_empty() { &node.member } else { &node.name };
    let own = if is_up { node.facts.as_ref() } else { None };
    // Formats a cell from the facts that a member reports about itself while it is up.
    let of_own = |show: &dyn Fn(&NodeFacts) -> Option<String>| match own {
        Some(facts) => show(facts).unwrap_or_else(|| UNKNOWN_CELL.to_owned()),
        None if is_up => UNKNOWN_CELL.to_owned(),
        None => NO_VALUE_CELL.to_owned(),
    };

    let state = match (node.state, node.down_seconds) {
        (MemberState::Up, _) if node.reason.is_some() => "STUCK".to_owned(),
        (MemberState::Up, _) if node.fault == Some(Fault::Behind) => "BEHIND".to_owned(),
        (MemberState::Up, _) if node.fault == Some(Fault::Unreachable) => "UNCHECKED".to_owned(),
        (MemberState::Up, _) if node.fault.is_some() => "PARTITIONED".to_owned(),
        (MemberState::Up, _) => "up".to_owned(),
        (MemberState::Down, Some(seconds)) => format!("DOWN {}", duration(seconds)),
        (MemberState::Down, None) => "DOWN".to_owned(),
    };

    let log = node.log_index.map_or(UNKNOWN_CELL.to_owned(), |index| {
        format!("{index} ({})", node.lag.map_or("?".to_owned(), |lag| lag.to_string()))
    });
    let certificate = node.facts.as_ref().and_then(|facts| facts.certificate_ends);
    let days = |ends: jiff::Timestamp| (ends.as_second() - status.now.as_second()) / 86_400;

    [
        format!("{name}{}", if node.is_this { "*" } else { "" }),
        match node.role {
            Role::Voter => "voter".to_owned(),
            Role::Learner => "learner".to_owned(),
        },
        state,
        log,
        of_own(&|facts| facts.sync_p99_millis.map(|millis| format!("{millis:.1}ms"))),
        of_own(&|facts| {
            let [used, quota] =
                [facts.store_bytes, facts.quota_bytes].map(|bytes| size(bytes.unsigned_abs()));
            Some(if facts.quota_bytes > 0 { format!("{used} of {quota}") } else { used })
        }),
        certificate.map_or(NO_VALUE_CELL.to_owned(), |ends| format!("{}d", days(ends))),
        node.version.clone().unwrap_or_else(|| UNKNOWN_CELL.to_owned()),
        peer_addresses(node),
    ]
}

/// The hosts and ports at which other members connect to a member.
fn peer_addresses(node: &NodeStatus) -> String {
    let urls = node.peer_urls.iter();
    let hosts: Vec<_> = urls.map(|url| url.split_once("://").map_or(&**url, |it| it.1)).collect();
    if hosts.is_empty() { UNKNOWN_CELL.to_owned() } else { hosts.join(",") }
}

fn describe_last_backup(node: &NodeStatus, status: &Verdict) -> Option<String> {
    let backup = node.facts.as_ref()?.backup.as_ref()?;
    let age = status.now.as_second() - backup.made.as_second();
    Some(format!("{} {} ago", node.name, duration(age.max(0).unsigned_abs())))
}

/// Formats the status of a node that does not run: the cause, and what to do next.
fn format_stopped_node(status: &StoppedStatus) -> String {
    let StoppedStatus { cluster, uid, node, data_dir, cause, store, next, warning } = status;
    let reason = cause.as_ref().map_or("nothing prevents it from starting", |cause| &cause.what);
    let mut text = String::new();
    let is_in_repair = cause.as_ref().is_some_and(|cause| cause.is(Kind::REPAIR_DUE));
    let state = if is_in_repair { "IN REPAIR" } else { "NOT RUNNING" };
    push_escaped_line(
        &mut text,
        &format!("{}   {state}: {node}: {reason}", cluster_title(cluster, uid)),
    );

    push_escaped_line(&mut text, &format!("Directory  {}", data_dir.display()));
    let store = store.map_or(UNKNOWN_CELL.to_owned(), |store| store.to_string());
    push_escaped_line(&mut text, &format!("Store      {store}"));

    if let Some(cause) = cause {
        for (heading, lines) in [("Why", cause.why.as_deref()), ("Fix", Some(&cause.fix))] {
            for (at, each) in lines.unwrap_or_default().lines().enumerate() {
                let heading = if at == 0 { heading } else { "" };
                push_escaped_line(&mut text, &format!("{heading:<11}{each}"));
            }
        }
    }

    if is_in_repair {
        return text;
    }
    let heading = if cause.is_some() { "Then" } else { "Next" };
    push_escaped_line(&mut text, &format!("{heading:<11}{next}"));
    if let (None, Some(warning)) = (cause, warning) {
        push_escaped_line(&mut text, &format!("But        {warning}"));
    }
    text
}

#[cfg(test)]
mod tests;
