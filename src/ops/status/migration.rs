//! The phase of a migration from etcd, and which members can still return to etcd.

use serde::{Deserialize, Serialize};

use kat_server::member::status::{Line, Program, Row};

/// The phase of a cluster's migration from stock etcd to kat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all = "camelCase")]
pub(crate) enum MigrationPhase {
    /// All members that answer run stock etcd.
    NotStarted,
    /// Each member may run either kat or stock etcd.
    Compatible,
    /// `migrate finish` has ended the migration, and no member can return to etcd.
    Finished,
}

/// Returns the migration phase; `None` for a cluster that kat has created. Also updates each row's
/// `is_way_back_closed` to agree with the phase.
pub(super) fn resolve_phase(rows: &mut [Row], is_compatible: bool) -> Option<MigrationPhase> {
    let runs_kat = rows.iter().any(|row| row.extra.program == Some(Program::Kat));
    let is_closed = rows.iter().any(|row| row.extra.is_way_back_closed == Some(true));
    for Row { extra, .. } in rows {
        extra.is_way_back_closed = match extra.program {
            _ if !is_compatible => is_closed.then_some(true),
            Some(Program::Etcd) => Some(false),
            _ => extra.is_way_back_closed,
        };
    }

    if !is_compatible {
        return is_closed.then_some(MigrationPhase::Finished);
    }
    Some(if runs_kat { MigrationPhase::Compatible } else { MigrationPhase::NotStarted })
}

/// Returns the status lines for a migration: its phase, each member's program, and which members
/// can return to etcd.
pub(super) fn migration_lines(rows: &[Row], phase: MigrationPhase) -> Vec<Line> {
    let line = |heading: &str, text| Line { heading: heading.to_owned(), text };
    let programs = format_member_groups(
        rows,
        &|row| Some(row.extra.program),
        [("kat on", Some(Program::Kat)), ("etcd on", Some(Program::Etcd)), ("unknown on", None)],
    );
    match phase {
        MigrationPhase::NotStarted => vec![line("Migration", format!("not started: {programs}"))],
        MigrationPhase::Finished => {
            vec![line("Migration", "finished: no member can go back to etcd".to_owned())]
        }
        MigrationPhase::Compatible => {
            // A member that still runs etcd is in none of the groups.
            let ways = format_member_groups(
                rows,
                &|Row { extra, .. }| {
                    (extra.program != Some(Program::Etcd)).then_some(extra.is_way_back_closed)
                },
                [
                    ("can still go back to etcd:", Some(false)),
                    ("can no longer go back:", Some(true)),
                    ("unknown:", None),
                ],
            );
            vec![line("Migration", format!("compatible: {programs}")), line("Way back", ways)]
        }
    }
}

/// Lists the members by a property, under a title for each of its values.
fn format_member_groups<T: PartialEq>(
    rows: &[Row],
    property: &dyn Fn(&Row) -> Option<T>,
    titles: [(&str, T); 3],
) -> String {
    let mut groups = Vec::new();
    for (title, value) in titles {
        let those = rows.iter().filter(|row| property(row).as_ref() == Some(&value));
        let names: Vec<_> = those.map(Row::name).collect();
        if !names.is_empty() {
            groups.push(format!("{title} {}", names.join(", ")));
        }
    }
    groups.join("; ")
}
