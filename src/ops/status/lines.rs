//! The lines below the table of members: the notes of their features, and what was not checked.

use std::collections::BTreeMap;

use super::migration::{self, MigrationPhase};
use super::sites;
use super::tally::is_responding_voter;
use kat_server::member::status::facts::NodeFacts;
use kat_server::member::status::{Line, Program, Row};

/// The headings whose entries are too long to share a line.
const UNMERGED_HEADINGS: [&str; 2] = ["Archive", "Kept"];

/// Returns the lines that `kat-agent status` prints below the table of members.
pub(super) fn footer_lines(rows: &[Row], phase: Option<MigrationPhase>) -> Vec<Line> {
    let mut lines = phase.map(|phase| migration::migration_lines(rows, phase)).unwrap_or_default();
    lines.extend(sites::learners_line(rows));
    lines.extend(sites::round_trips_line(rows));
    lines.extend(merged_member_lines(rows));
    lines.extend(storage_format_line(rows));
    lines.extend(no_backups_line(rows));
    let unchecked =
        describe_unchecked_links(rows).into_iter().chain(describe_unchecked_quotas(rows));
    lines.extend(unchecked.map(|text| Line { heading: "Unchecked".to_owned(), text }));
    lines
}

/// Merges the status lines that the members report into one line for most headings.
fn merged_member_lines(rows: &[Row]) -> Vec<Line> {
    let mut parts = BTreeMap::<_, Vec<_>>::new();
    for row in rows {
        for Line { heading, text } in &row.extra.notes.lines {
            parts.entry(heading.clone()).or_default().push(format!("{} {text}", row.name()));
        }
    }

    let mut lines = Vec::new();
    for (heading, parts) in parts {
        if UNMERGED_HEADINGS.contains(&heading.as_str()) {
            lines.extend(parts.into_iter().map(|text| Line { heading: heading.clone(), text }));
            continue;
        }
        let separator = if parts.iter().any(|part| part.contains(',')) { "; " } else { ", " };
        lines.push(Line { heading, text: parts.join(separator) });
    }
    lines
}

/// Returns the line with the cluster's storage format. A member that lags may report an older one.
fn storage_format_line(rows: &[Row]) -> Option<Line> {
    let reported = |row: &Row| row.extra.notes.details.get("storageFormat")?.as_u64();
    let format = rows.iter().filter_map(reported).max()?;
    Some(Line { heading: "Storage".to_owned(), text: format!("format {format}") })
}

/// Returns a "no backups" line if all members run kat and have responded, and none has backups or
/// an archive.
fn no_backups_line(rows: &[Row]) -> Option<Line> {
    let has_none = |row: &Row| {
        let saves_none = |it: &NodeFacts| it.backup_interval_minutes.unwrap_or(0) == 0;
        row.extra.program == Some(Program::Kat)
            && row.fresh().is_some_and(|facts| saves_none(facts) && facts.backup.is_none())
            && !row.extra.notes.details.contains_key("archive")
    };

    let text = "none: no member saves snapshots or writes an archive (docs/backups.md)";
    let line = Line { heading: "Backups".to_owned(), text: text.to_owned() };
    (!rows.is_empty() && rows.iter().all(has_none)).then_some(line)
}

/// Returns a text that names the voters whose connections to the other voters could not be checked;
/// `None` if there are none.
fn describe_unchecked_links(rows: &[Row]) -> Option<String> {
    let is_silent = |row: &&Row| {
        row.checks().is_none_or(|checks| checks.reached.is_empty() && checks.unreached.is_empty())
    };
    let voters = rows.iter().filter(|row| is_responding_voter(row));
    let names = Vec::from_iter(voters.clone().filter(is_silent).map(Row::name)).join(", ");
    if voters.count() <= 2 || names.is_empty() {
        return None;
    }
    Some(format!("the connections from {names} to the other voters"))
}

/// Returns a text that names the stock etcd members whose quota is unknown; `None` if there are
/// none.
fn describe_unchecked_quotas(rows: &[Row]) -> Option<String> {
    let stock = rows.iter().filter(|row| row.extra.program == Some(Program::Etcd));
    let unknown = stock.filter(|row| row.fresh().is_some_and(|facts| facts.quota_bytes == 0));
    let names = Vec::from_iter(unknown.map(Row::name)).join(", ");
    if names.is_empty() {
        return None;
    }
    Some(format!("the quota of {names}: etcd reports it from 3.6 on"))
}
