//! Asks the operator to confirm a dangerous command with the name of the cluster.

use std::io::{IsTerminal as _, stdin, stdout};

use crate::global::print;
use kat_server::errors::{Failure, Report};

/// Makes the operator confirm a dangerous command with the cluster's name: from `--confirm`
/// (`given`), or else at a terminal prompt that starts with the text `about`. Fails if the name is
/// missing or wrong.
pub(crate) async fn confirm_cluster_name(
    given: Option<&str>,
    cluster: &str,
    about: &str,
    read_line: impl AsyncFnOnce() -> String,
) -> Result<(), Failure> {
    let typed = match given {
        Some(name) => name.to_owned(),
        None if stdin().is_terminal() && stdout().is_terminal() => {
            print(format_args!("{about}\nType the name of the cluster to continue:"));
            read_line().await
        }
        None => return Err(Report::unconfirmed("nothing was changed", cluster).into()),
    };
    if typed == cluster {
        return Ok(());
    }
    let what = format!("\"{typed}\" is not the name of the cluster: nothing was changed");
    Err(Report::unconfirmed(what, cluster).into())
}

/// Reads one trimmed line from standard input. At the end of input it is empty, and confirms
/// nothing.
pub(crate) fn read_line() -> String {
    let mut line = String::new();
    stdin().read_line(&mut line).ok();
    line.trim().to_owned()
}
