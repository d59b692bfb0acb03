//! Prints the plan of a restore, in every mode.

use jiff::Timestamp;

use crate::archive::SelectedRestorePoint;
use crate::global::{GlobalArgs, OutputFormat, print_error};
use crate::member_args::{print_row, print_rows};
use kat_server::log::printable;
use kat_server::restore::Plan;

/// Prints a plan with the mode's own `rows`, unless the output is JSON, and then its warning.
/// `point` is the state that is taken from an archive.
pub(super) fn print_plan(
    plan: &Plan,
    point: Option<&SelectedRestorePoint>,
    rows: Vec<(&'static str, String)>,
    global: &GlobalArgs,
) {
    if global.format() == OutputFormat::Text {
        if let Some(point) = point {
            print_row("Archive", point.summary_line());
        }
        print_rows(plan.rows(Timestamp::now()).into_iter().chain(rows));
    }
    plan.warning().into_iter().for_each(|warning| print_warning(&warning));
}

pub(super) fn print_warning(warning: &str) {
    print_error(format!("warning: {}", printable(warning)));
}
