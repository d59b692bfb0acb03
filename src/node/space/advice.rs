//! The status' advice for a store that is nearly full: to compact, or which keys to delete.

use crate::context::facts::NodeFacts;
use kat_proto::units::size;
use kat_server::member::is_worth_freeing;

/// The revision is read after the deletions: a compaction keeps the keys that its revision has.
const COMPACT: &str = "etcdctl compact $(etcdctl endpoint status -w fields | sed -n \
                       's/\"Revision\" : //p')";

/// Says how a store gets smaller. It advises deleting keys only if a compaction is not enough.
pub(in super::super) fn free_space(facts: &NodeFacts, is_node: bool) -> String {
    let setting = if is_node { "storeCompactionHours" } else { "--auto-compaction-retention" };
    let sizes =
        facts.large_prefixes.iter().map(|it| format!("{} has {}", it.prefix, size(it.bytes)));
    let delete = match sizes.collect::<Vec<_>>().join(", ").as_str() {
        "" => "delete keys".to_owned(),
        sizes => format!("delete keys ({sizes})"),
    };
    match &facts.history {
        Some(history) if is_worth_freeing(history.bytes, facts.store_bytes) => {
            let mostly = match history.prefix.as_str() {
                "" => String::new(),
                prefix => format!(", mostly of {prefix}"),
            };
            format!(
                "compact the history (it has {}{mostly}): {COMPACT}; {setting} sets how \
                 much is kept",
                size(history.bytes)
            )
        }
        Some(_) => format!("{delete}, then: {COMPACT}"),
        // The node has not measured it yet, or runs an earlier release.
        None => format!("compact the history: {COMPACT}; if that is not enough, {delete} first"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::facts::LargePrefix;

    #[test]
    fn live_keys_are_not_blamed_for_the_history() {
        let advice = |history: Option<u64>| {
            let large = |prefix: &str, bytes| LargePrefix { prefix: prefix.to_owned(), bytes };
            free_space(
                &NodeFacts {
                    store_bytes: 16_000_000,
                    large_prefixes: vec![large("/billing/", 400_000)],
                    history: history.map(|bytes| large("/ci/state", bytes)),
                    ..NodeFacts::default()
                },
                true,
            )
        };
        let full = advice(Some(15_000_000));
        assert!(full.contains("14MiB, mostly of /ci/state") && !full.contains("delete"), "{full}");
        assert!(
            advice(Some(9000)).starts_with("delete keys (/billing/ has 390KiB), then: etcdctl")
        );
        assert!(advice(None).starts_with("compact the history: "));
    }
}
