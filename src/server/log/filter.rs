//! Parses the log level: one level, or a list such as `info,store=debug` with levels for modules.
//!
//! An operator names a module without its crate, or a crate without `kat_`.

use tracing::Level;
use tracing_subscriber::filter::Targets;

/// The crates in which a module name is looked up.
const CRATES: [&str; 10] =
    ["archive", "cli", "core", "net", "node", "ops", "server", "state", "upkeep", "wire"];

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
        targets_for_module(name).into_iter().map(move |target| (target, level))
    });
    Targets::new().with_default(Level::WARN).with_targets(levels)
}

/// Returns the prefixes of the `tracing` targets that a module name in a filter selects.
fn targets_for_module(name: &str) -> Vec<String> {
    if name.starts_with("kat") {
        return vec![name.to_owned()];
    }

    let modules = CRATES.iter().map(|root| format!("kat_{root}::{name}"));
    modules.chain([format!("kat_{name}"), format!("kat::{name}")]).collect()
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
            ("node::join=error,node=debug", "kat_node::join", Level::ERROR),
            ("info,repair=debug", "kat_upkeep::repair::claim", Level::DEBUG),
            ("info,log=debug", module_path!(), Level::DEBUG),
            ("info,upkeep=debug", "kat_upkeep::repair::sources", Level::DEBUG),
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
