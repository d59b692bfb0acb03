//! Parses the log level: one level, or a list such as `info,store=debug` with levels for modules.
//!
//! An operator names a module without its crate, or by its path in the single-crate releases.

use tracing::Level;
use tracing_subscriber::filter::Targets;

/// Module names that a log filter accepts although they are not a module's path in its crate, each
/// with its `tracing` target. A name must be listed before the longer names that begin with it.
const TARGET_ALIASES: &[(&str, &str)] = &[
    ("agent", "kat_server"),
    ("agent::admin", "kat_node::admin"),
    ("agent::etcd", "kat_server::dropin"),
    ("agent::node", "kat_node"),
    ("agent::pki", "kat_node::pki"),
    ("api::net", "kat_wire::api::listen"),
    ("replica::etcd", "kat_core::replica::stock"),
    ("replica::forwarded", "kat_core::replica::proposals::forwarded"),
    ("store::etcd", "kat_core::store::stock"),
    ("cli", "kat_cli"),
    ("node", "kat_node"),
    ("server", "kat_server"),
    ("upkeep", "kat_upkeep"),
];

/// The old and new targets of modules that have moved since earlier releases.
const MOVED_TARGETS: &[(&str, &str)] = &[
    ("kat_server::member::corruption", "kat_upkeep::corruption"),
    ("kat_server::member::repair", "kat_upkeep::repair"),
    ("kat_server::member::repair::rebuild", "kat_upkeep::repair::procedure"),
    ("kat_server::member::repair::rebuild", "kat_upkeep::repair::sources"),
    ("kat_server::member::repair::repairs", "kat_upkeep::repair::repairer"),
    ("kat_server::member::repair::replace", "kat_upkeep::repair::claim"),
    ("kat_server::member::repair::start", "kat_upkeep::repair::procedure"),
    ("kat_server::member::scrub", "kat_upkeep::scrub"),
    ("kat_wire::net::tls", "kat_net::tls"),
    ("kat_wire::state", "kat_state"),
    ("kat_wire::transport::old_cluster", "kat_upkeep::old_cluster"),
    ("kat_wire::transport::replacement", "kat_upkeep::replacement"),
];

/// The crates in which a module name is looked up. `kat` has only the target `FATAL`.
const MODULE_LOOKUP_CRATES: [&str; 5] = ["kat", "kat_core", "kat_wire", "kat_server", "kat_node"];

/// Parses a log level, or a list such as `info,store=debug`, into a filter. Events of other crates
/// are shown from `warn` on.
pub fn filter(level: &str) -> Targets {
    let mut parts: Vec<_> = level
        .split(',')
        .map(|part| part.split_once('=').unwrap_or(("kat", part)))
        .map(|(name, level)| (name.strip_prefix("kat::").unwrap_or(name), level))
        .collect();

    // Of two parts with the same target, the later one wins, so the more specific must be later.
    parts.sort_by_key(|(name, _)| name.len());

    let levels = parts.into_iter().flat_map(|(name, level)| {
        let level = level.parse::<Level>().unwrap_or(Level::INFO);
        targets_for_module(name)
            .into_iter()
            .flat_map(with_moved_targets)
            .map(move |target| (target, level))
    });
    Targets::new().with_default(Level::WARN).with_targets(levels)
}

/// Returns the prefixes of the `tracing` targets that a module name in a filter selects.
fn targets_for_module(name: &str) -> Vec<String> {
    if name.starts_with("kat") {
        return vec![name.to_owned()];
    }

    let mut found: Vec<_> =
        MODULE_LOOKUP_CRATES.iter().map(|root| format!("{root}::{name}")).collect();

    let around = TARGET_ALIASES
        .iter()
        .rev()
        .find_map(|(old, new)| Some((new, strip_module_prefix(name, old)?)));
    found.extend(around.map(|(new, rest)| format!("{new}{rest}")));

    let inside = TARGET_ALIASES.iter().filter(|(old, _)| strip_module_prefix(old, name).is_some());
    found.extend(inside.map(|(_, new)| (*new).to_owned()));
    found
}

/// Returns a target, and the new targets of the moved modules that it contains or lies in.
fn with_moved_targets(target: String) -> Vec<String> {
    let moved = |(old, new): &(&str, &str)| {
        // A longer target would outrank other parts of the list.
        if new.starts_with(&target) {
            return None;
        }
        let rest = match strip_module_prefix(&target, old) {
            Some(rest) => rest,
            None if old.starts_with(&target) => "",
            None => return None,
        };
        Some(format!("{new}{rest}"))
    };

    let mut found: Vec<_> = MOVED_TARGETS.iter().filter_map(moved).collect();
    found.push(target);
    found
}

/// Returns the rest of `path` after `module`, or `None` if the path is not in that module.
fn strip_module_prefix<'a>(path: &'a str, module: &str) -> Option<&'a str> {
    path.strip_prefix(module).filter(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_and_then_the_last_level_counts() {
        for (list, target, most) in [
            ("error", "kat_wire::api", Level::ERROR),
            ("error", "h2", Level::WARN),
            ("trace", "kat_wire::api", Level::TRACE),
            ("store=debug", "kat_wire::api", Level::WARN),
            ("store=debug,info", "kat_core::store::apply", Level::DEBUG),
            ("info,kat::store=debug", "kat_core::store", Level::DEBUG),
            ("info,kat_core::store=debug", "kat_core::store", Level::DEBUG),
            ("kat=debug", "kat_wire::api", Level::DEBUG),
            ("debug,store::apply=error,store=trace", "kat_core::store::apply", Level::ERROR),
            ("store=debug,store=error", "kat_core::store", Level::ERROR),
            ("info,h2=trace", "h2", Level::WARN),
            ("info,agent=debug", module_path!(), Level::DEBUG),
            ("info,agent::log=debug", module_path!(), Level::DEBUG),
            ("info,log=debug", module_path!(), Level::DEBUG),
            ("info,agent=debug", "kat_node::join", Level::DEBUG),
            ("agent::node=error,agent=debug", "kat_node::join", Level::ERROR),
            ("info,agent::node::join=debug", "kat_node::join::client", Level::DEBUG),
            ("info,agent::node::join=debug", "kat_node::backup", Level::INFO),
            ("info,agent::etcd=debug", "kat_server::dropin::serve", Level::DEBUG),
            ("error,agent=info", "kat_upkeep::scrub::task", Level::INFO),
            ("error,member::repair=info", "kat_upkeep::repair::claim", Level::INFO),
            ("error,member::repair=info", "kat_upkeep::scrub::task", Level::ERROR),
            ("info,member::repair::standby=error", "kat_upkeep::repair::claim", Level::INFO),
            ("error,member::repair::rebuild=info", "kat_upkeep::repair::sources", Level::INFO),
            ("info,upkeep=debug", "kat_upkeep::repair::sources", Level::DEBUG),
            ("info,api::net=trace", "kat_wire::api::listen::connection", Level::TRACE),
            ("info,state=debug", "kat_state::session", Level::DEBUG),
            ("info,net=debug", "kat_net::tls::accept", Level::DEBUG),
            ("info,cli=debug", "kat_cli::run", Level::DEBUG),
        ] {
            let levels = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
            let found = levels.into_iter().find(|level| filter(list).would_enable(target, level));
            assert_eq!(found, Some(most), "{list}: {target}");
        }
    }
}
