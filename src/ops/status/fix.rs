//! Adds endpoints and credentials to the etcdctl commands that the status suggests as fixes.
//!
//! etcdctl would otherwise use its default endpoint, which may belong to another cluster. It
//! refuses a flag whose environment variable is also set, so the commands get variables, in a
//! subshell.

use super::verdict::Verdict;
use kat_server::errors::quoted;
use kat_server::member::status::Row;
use kat_server::member::status::facts::{Fault, Role};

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

    // This returns `None` for commands that stay as they are.
    let directed = |commands: &[String]| {
        if commands.is_empty() || !commands.iter().all(|command| is_plain_etcdctl(command)) {
            return None;
        }

        let has_all_members_flag = |command: &String| command.split(' ').any(is_all_members_flag);
        let mut variables = if urls.is_empty() {
            of_node(commands.iter().any(has_all_members_flag))?
        } else {
            vec![("ETCDCTL_ENDPOINTS", urls.clone())]
        };
        variables.extend(credentials.iter().map(|(name, value)| (&**name, value.clone())));
        if commands.iter().any(|command| is_slow(command)) {
            variables.push(("ETCDCTL_COMMAND_TIMEOUT", "5m".to_owned()));
        }

        let mut line = "(export".to_owned();
        for (name, value) in variables {
            line.extend([" ", name, "=", &quoted(value.as_ref())]);
        }
        for command in commands {
            // The URLs that the members advertise may be out of this machine's reach.
            let words = command.split(' ').filter(|word| !(names_all && is_all_members_flag(word)));
            line.extend(["; ", &Vec::from_iter(words).join(" ")]);
        }
        Some(line + ")")
    };

    for problem in &mut verdict.problems {
        if let Some(line) = directed(&problem.fix.commands) {
            problem.fix.commands = vec![line];
        }
    }
}

/// Returns whether a command runs etcdctl and nothing else. It may come from another member, and
/// is about to get the operator's credentials.
fn is_plain_etcdctl(command: &str) -> bool {
    command.starts_with("etcdctl ")
        && command.chars().all(|it| it.is_ascii_alphanumeric() || " -/._".contains(it))
}

/// Returns whether a word of a command makes etcdctl contact every member at its advertised URL.
fn is_all_members_flag(word: &str) -> bool {
    word == "--cluster"
}

/// Returns whether an etcdctl command may take longer than etcdctl's default timeout of 5 s.
fn is_slow(command: &str) -> bool {
    matches!(command.split(' ').nth(1), Some("compact" | "defrag"))
}
