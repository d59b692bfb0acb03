//! Adds endpoints and credentials to the etcdctl commands that the status suggests as fixes.
//!
//! etcdctl would otherwise use its default endpoint, which may belong to another cluster. It
//! refuses a flag whose environment variable is also set, so the commands get variables, in a
//! subshell.

use super::verdict::Verdict;
use crate::context::facts::{Fault, Role};
use kat_server::errors::quoted;
use kat_server::member::status::Row;

/// Makes the etcdctl commands in a verdict's fixes address its cluster. `credentials` are the
/// environment variables for the named endpoints. Without endpoints, `of_node` returns the
/// variables for the local node; its argument is whether the command contacts all members.
pub fn direct(
    verdict: &mut Verdict,
    credentials: &[(String, String)],
    of_node: &dyn Fn(bool) -> Option<Vec<(&'static str, String)>>,
) {
    let named = |row: &Row| verdict.endpoints.iter().find(|(_, id)| *id == row.member);
    let serves =
        |row: &&Row| row.is_up() && row.role != Role::Learner && row.fault != Some(Fault::Behind);
    // `--cluster` would wait for a member that is down or behind, and fail at a learner.
    let names_all = !verdict.endpoints.is_empty()
        && (verdict.nodes.iter().any(|row| !serves(&row))
            || verdict.nodes.iter().all(|row| named(row).is_some()));

    let urls = verdict.nodes.iter().filter(serves).filter_map(|row| {
        let advertised = if names_all { row.extra.client_urls.first() } else { None };
        named(row).map(|(url, _)| url).or(advertised).map(String::as_str)
    });
    let mut urls = Vec::from_iter(urls).join(",");
    if urls.is_empty() {
        urls = Vec::from_iter(verdict.endpoints.iter().map(|(url, _)| &**url)).join(",");
    }

    // This returns `None` for a fix that stays as it is.
    let directed = |fix: &str| {
        let (words, commands) = fix.split_at(fix.rfind(": etcdctl ")? + 2);
        // Other text is a name, or the advice of an earlier release.
        let marks = if commands.starts_with("etcdctl role ") { " -;/._" } else { " -;" };
        if !commands.chars().all(|c| c.is_ascii_alphanumeric() || marks.contains(c)) {
            return None;
        }

        let mut variables = if urls.is_empty() {
            of_node(commands.contains("--cluster"))?
        } else {
            vec![("ETCDCTL_ENDPOINTS", urls.clone())]
        };

        variables.extend(credentials.iter().map(|(name, value)| (&**name, value.clone())));
        if commands.contains("compact") || commands.contains("defrag") {
            variables.push(("ETCDCTL_COMMAND_TIMEOUT", "5m".to_owned()));
        }

        let set =
            variables.iter().map(|(name, value)| format!(" {name}={}", quoted(value.as_ref())));
        // The URLs that the members advertise may be out of this machine's reach.
        let commands = if names_all { &commands.replace(" --cluster", "") } else { commands };
        Some(format!("{words}(export{}; {commands})", String::from_iter(set)))
    };

    for problem in &mut verdict.problems {
        if let Some(fix) = directed(&problem.fix) {
            problem.fix = fix;
        }
    }
}
