//! `kat-agent config apply`: prints what has changed in the running cluster, what has not, and
//! when each change takes effect.

use std::fmt::Write as _;
use std::path::Path;

use super::config::Output;
use super::global::{Format, block_on};
use crate::apply_config;
use kat_server::config::{Change, Changes, ConfigSource, Effect, Inputs};

/// The exit code if a field was refused: the others were applied.
const REFUSED: u8 = 12;

/// Applies a file to the running cluster.
pub(super) fn apply(
    inputs: &Inputs,
    file: Option<&Path>,
    is_dry_run: bool,
    format: Format,
) -> Output {
    let file = file.map(ConfigSource::of_flag);
    let applied = block_on(apply_config(inputs.clone(), file, is_dry_run));
    match (applied.and_then(|applied| applied), format) {
        (Ok(changes), _) => {
            let out = match format {
                Format::Text => text(&changes, is_dry_run),
                Format::Json => {
                    format!("{}\n", serde_json::to_value(&changes).expect("it is plain data"))
                }
            };
            let exit = if changes.refused.is_empty() { 0 } else { REFUSED };
            Output { out, exit, ..Output::default() }
        }
        (Err(failure), Format::Text) => {
            Output { err: format!("{failure}\n"), exit: failure.exit(), ..Output::default() }
        }
        (Err(failure), Format::Json) => {
            let err = format!("{}\n", failure.to_json());
            Output { err, exit: failure.exit(), ..Output::default() }
        }
    }
}

fn text(changes: &Changes, is_dry_run: bool) -> String {
    let Changes { changed, refused } = changes;
    let mut text = String::new();
    let mut line = |line: String| writeln!(text, "{line}").expect("memory takes any text");
    if changed.is_empty() {
        line("Nothing changes: the cluster has these values already.".to_owned());
        line(
            "Fields that the file omits keep their values: to reset one, write its default."
                .to_owned(),
        );
    }
    for Change { field, from, to, effect } in changed {
        let (change, when) = (format!("{from} -> {to}"), effect.to_string());
        line(format!("{field:<23} {change:<23} {when}"));
    }
    for refused in refused {
        line(format!("refused: {}: {}", refused.field, refused.why));
    }
    if !refused.is_empty() && !changed.is_empty() && !is_dry_run {
        line("The other changes were applied.".to_owned());
    }
    if changed.iter().any(|change| change.field == "prefixQuotas") {
        line("Nodes of 0.2.0 enforce no quotas of prefixes; the status names them.".to_owned());
    }
    let needs_restart = changed.iter().any(|change| change.effect == Effect::Restart);
    if is_dry_run {
        line("Nothing was changed: this was a dry run.".to_owned());
    } else if needs_restart {
        line("Next    restart the nodes one at a time: systemctl restart kat-agent".to_owned());
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_change_says_when_it_takes_effect() {
        let (field, from, to) = ("storeProfile".to_owned(), json!("default"), json!("wan"));
        let refused = kat_server::config::Refused { field: "a".to_owned(), why: "b".to_owned() };
        let changes = Changes {
            changed: vec![Change { field, from, to, effect: Effect::Restart }],
            refused: vec![refused],
        };
        let text = text(&changes, false);
        let (first, rest) = text.split_once('\n').unwrap();
        let words: Vec<_> = first.split_whitespace().collect();
        assert_eq!(words.join(" "), r#"storeProfile "default" -> "wan" when each node restarts"#);
        assert!(
            rest.starts_with("refused: a: b\nThe other changes were applied.\nNext "),
            "{rest}"
        );
    }

    #[test]
    fn a_file_without_changes_gets_the_way_to_reset_a_field() {
        assert!(text(&Changes::default(), false).contains("to reset one, write its default"));
    }
}
