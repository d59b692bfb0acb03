//! The phase of a migration from etcd, and the members that can still go back.

use serde::{Deserialize, Serialize};

use kat_server::member::status::{Line, Program, Row};

/// The phase of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Phase {
    /// All members that answer run stock etcd.
    NotStarted,
    /// Members may run either program.
    Compatible,
    /// `migrate finish` has ended it.
    Finished,
}

/// Returns the phase; `None` for a cluster that kat has created.
pub(super) fn phase(rows: &[Row], is_compatible: bool) -> Option<Phase> {
    let runs = |program| rows.iter().any(|row| row.extra.program == Some(program));
    if is_compatible {
        return Some(if runs(Program::Kat) { Phase::Compatible } else { Phase::NotStarted });
    }
    rows.iter().any(|row| row.extra.is_way_back_closed == Some(true)).then_some(Phase::Finished)
}

/// Tells whether a member runs etcd or can go back to it; `None` if it has not said so.
pub(super) fn can_go_back(row: &Row, phase: Phase) -> Option<bool> {
    match (phase, row.extra.program) {
        (Phase::Finished, _) => Some(false),
        (_, Some(Program::Etcd)) => Some(true),
        _ => row.extra.is_way_back_closed.map(|is_closed| !is_closed),
    }
}

/// Describes the phase, the program of each member, and its way back.
pub(super) fn lines(rows: &[Row], phase: Phase) -> Vec<Line> {
    let line = |heading: &str, text| Line { heading: heading.to_owned(), text };
    let programs = groups(
        rows,
        &|row| Some(row.extra.program),
        [("kat on", Some(Program::Kat)), ("etcd on", Some(Program::Etcd)), ("unknown on", None)],
    );
    match phase {
        Phase::NotStarted => vec![line("Migration", format!("not started: {programs}"))],
        Phase::Finished => {
            vec![line("Migration", "finished: no member can go back to etcd".to_owned())]
        }
        Phase::Compatible => {
            let ways = groups(
                rows,
                &|row| (row.extra.program != Some(Program::Etcd)).then(|| can_go_back(row, phase)),
                [
                    ("can still go back to etcd:", Some(true)),
                    ("can no longer go back:", Some(false)),
                    ("unknown:", None),
                ],
            );
            vec![line("Migration", format!("compatible: {programs}")), line("Way back", ways)]
        }
    }
}

/// Lists the members by a property, under a title for each of its values.
fn groups<T: PartialEq>(
    rows: &[Row],
    property: &dyn Fn(&Row) -> Option<T>,
    titles: [(&str, T); 3],
) -> String {
    let group = |(title, value): (&str, T)| {
        let those = rows.iter().filter(|row| property(row).as_ref() == Some(&value));
        let names: Vec<_> = those.map(Row::name).collect();
        (!names.is_empty()).then(|| format!("{title} {}", names.join(", ")))
    };
    titles.into_iter().filter_map(group).collect::<Vec<_>>().join("; ")
}
