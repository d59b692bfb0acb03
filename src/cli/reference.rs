//! Generates the tables of `docs/cli.md`, `docs/configuration.md` and `docs/monitoring.md` from the
//! code, and checks that the pages have them.
//!
//! A table stands between `<!-- generated: NAME -->` and `<!-- end -->`.
//! `UPDATE_GOLDENFILES=1 make quick` writes the pages.
//!
//! # Adding a metric
//!
//! Unless etcd has the metric, its name starts with `kat_`, and has only lowercase letters and
//! underscores. The next string literal must be its help, ending with a full stop.
//!
//! | the metric | file |
//! |---|---|
//! | counts events of raft or the store | `replica/counters.rs`; a `kat_` name: `gauges.rs` |
//! | counts events of the API, or of peers | `metrics/registry.rs`, or `transport/metrics.rs` |
//! | is read from the replica at each scrape | `metrics/gauges.rs` |
//! | is a task's gauge, without labels | a call of `Api::add_gauges`, as in `member/memory.rs` |
//! | has keys as labels | `metrics/prefixes.rs`; `http/router.rs` decides who may see them |
//! | is a gauge of nodes only | `context/memory.rs`; of the cluster: `status/monitor.rs` |
//!
//! Test its value with its feature, or in `tests/wire/metrics.rs`. If kat now measures one of
//! etcd's metrics, remove it from `metrics/unmeasured.rs` and from `docs/compatibility.md`.
//!
//! # Adding an alert
//!
//! 1. Add it to `deploy/helm/kat/alerts.yml`, the only copy, with `labels: {severity: …}` on one
//!    line, a `summary` in double quotes, and a `description`. Put commands in backticks, because a
//!    test parses them.
//! 2. Use no label selectors in `expr`: the chart adds one to `up` and to each `etcd_`, `kat_` and
//!    `process_` metric. `tests/chart/render.py` lists the PromQL keywords that `expr` may use.
//! 3. Add a case in which it fires to `tests/wire/agent/alerts.yml`. `agent/alerts.rs` also checks
//!    that a new node exports every metric and label in the rules.
//! 4. If the alert works only for nodes, say so in `docs/monitoring.md`.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Arg, Command, CommandFactory as _};

use crate::command::CommandLine;
use crate::node_args::EXTERNAL_STORE_HEADING;
use crate::tests::{files, literals};
use kat_server::config::field_rows;
use kat_server::dropin::{flag_rows as etcd_flag_rows, gate_rows as etcd_gate_rows};

/// The files that define error codes. The line above each code describes it.
const ERROR_CODE_FILES: [&str; 2] = ["src/server/config/diagnose.rs", "src/proto/report.rs"];

fn repository_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)
}

fn markdown_table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let line = |cells: [String; N]| {
        let cells = cells.map(|cell| cell.replace('|', "\\|").replace('\n', " "));
        format!("| {} |\n", cells.join(" | "))
    };
    let rows: String = rows.into_iter().map(line).collect();
    format!("{}|{}\n{rows}", line(head.map(str::to_owned)), "---|".repeat(N))
}

/// Returns the two cells of an argument's row: its syntax, and its meaning.
fn argument_row(argument: &Arg) -> [String; 2] {
    let value = argument.get_value_names().and_then(<[_]>::first).map(ToString::to_string);
    let value = value.filter(|_| argument.get_action().takes_values());
    let short = argument.get_short().map(|short| format!("-{short},"));
    let long = argument.get_long().map(|long| format!("--{long}"));
    let name: Vec<_> = [short, long, value].into_iter().flatten().collect();

    let mut text = argument.get_help().map(ToString::to_string).unwrap_or_default();
    let values = argument.get_possible_values();
    if argument.get_action().takes_values() {
        if !values.is_empty() {
            let names: Vec<_> = values.iter().map(clap::builder::PossibleValue::get_name).collect();
            text += &format!(": {}", names.join(", "));
        }
        if let Some(default) = argument.get_default_values().first() {
            text += &format!(". Default: `{}`", default.to_string_lossy());
        }
    }
    if let Some(variable) = argument.get_env() {
        text += &format!(". Variable: `{}`", variable.to_string_lossy());
    }
    [format!("`{}`", name.join(" ")), text]
}

/// Returns the table of a command's flags that have this help heading.
fn shared_flags_table(command: &Command, heading: &str) -> String {
    let flags = command.get_arguments().filter(|it| it.get_help_heading() == Some(heading));
    markdown_table(["argument", "meaning"], flags.map(argument_row))
}

/// Returns the table of a command's global or own arguments; empty if it has none.
fn arguments_table(command: &Command, is_global: bool) -> String {
    let is_listed = |argument: &&Arg| {
        let is_builtin = ["help", "version"].contains(&argument.get_id().as_str());
        argument.is_global_set() == is_global && !argument.is_hide_set() && !is_builtin
    };
    let row = |flag: &Arg| match flag.get_help_heading().filter(|_| !is_global) {
        Some(heading) => {
            let name = format!("{} flags", heading.to_lowercase());
            ["`--endpoints` …".to_owned(), format!("The [{name}](#{})", name.replace(' ', "-"))]
        }
        None => argument_row(flag),
    };
    let mut rows: Vec<_> = command.get_arguments().filter(is_listed).map(row).collect();
    // The adjacent flags of one heading all yield the same row, a link to their shared table.
    rows.dedup();
    if rows.is_empty() {
        String::new()
    } else {
        format!("\n{}", markdown_table(["argument", "meaning"], rows))
    }
}

fn command_sections(parent: &Command, prefix: &str) -> String {
    let section = |command: &Command| {
        let name = format!("{prefix}{}", command.get_name());
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let own = arguments_table(command, false);
        let below = command_sections(command, &format!("{name} "));
        format!("\n### {name}\n\n{about}.\n{own}{below}")
    };
    let is_listed = |command: &&Command| command.get_name() != "help" && !command.is_hide_set();
    parent.get_subcommands().filter(is_listed).map(section).collect()
}

fn error_code_table() -> String {
    let mut rows = std::collections::BTreeMap::new();
    for file in ERROR_CODE_FILES {
        let source = fs::read_to_string(repository_path(file)).unwrap();
        assert!(source.contains("Kind = "), "{file} defines no error code");
        for (above, line) in source.lines().zip(source.lines().skip(1)) {
            let Some((_, rest)) = line.split_once("Kind = ") else { continue };
            let [_, code, exit] = rest.split('"').collect::<Vec<_>>()[..] else { continue };
            let text = above.trim().strip_prefix("/// ");
            let text = text.unwrap_or_else(|| panic!("{code} needs a doc comment of one line"));
            let exit = exit.trim_matches(|at: char| !at.is_ascii_digit());
            rows.insert(code.to_owned(), [format!("`{code}`"), exit.to_owned(), text.to_owned()]);
        }
    }
    markdown_table(["code", "exit", "meaning"], rows.into_values())
}

/// Returns the table of metrics. In the source, each metric's name is followed by its help text.
fn metrics_table() -> String {
    let mut rows = Vec::new();

    for file in files(&repository_path("src"))
        .iter()
        .filter(|it| it.extension().is_some_and(|it| it == "rs"))
    {
        let mut texts = Vec::new();
        literals(fs::read_to_string(file).unwrap().parse().unwrap(), &mut texts);
        for (name, help) in texts.iter().zip(texts.iter().skip(1)) {
            let is_name = name.bytes().all(|at| at.is_ascii_lowercase() || at == b'_');
            if name.starts_with("kat_") && is_name && help.ends_with('.') {
                let members =
                    if file.starts_with(repository_path("src/node")) { "nodes" } else { "all" };
                rows.push([format!("`{name}`"), members.to_owned(), help.clone()]);
            }
        }
    }

    rows.sort();
    markdown_table(["metric", "members", "value"], rows)
}

/// Replaces the Go template actions in a Prometheus alert's summary by placeholders for the manual.
fn replace_alert_templates(summary: &str) -> String {
    let mut parts = summary.split("{{ ");
    let mut text = parts.next().unwrap().to_owned();
    let mut is_skipped = false;
    for (action, rest) in parts.map(|part| part.split_once(" }}").unwrap()) {
        is_skipped = action.starts_with("with ") || (is_skipped && action != "else");
        if is_skipped {
            continue;
        }
        if let Some(label) = action.strip_prefix("$labels.") {
            text += &label.to_uppercase();
        } else if action.starts_with("$value") {
            text += "N";
        }
        text += rest;
    }
    text
}

fn alerts_table() -> String {
    let rules = fs::read_to_string(repository_path("deploy/helm/kat/alerts.yml")).unwrap();
    let row = |rule: &str| {
        let rule = rule.split_whitespace().collect::<Vec<_>>().join(" ");
        let field = |key: &str, end: char| rule.split_once(key)?.1.split(end).next();
        [
            format!("`{}`", rule.split(' ').next().unwrap()),
            field("severity: ", '}').unwrap().to_owned(),
            field(" for: ", ' ').unwrap_or("0s").to_owned(),
            replace_alert_templates(field("summary: \"", '"').unwrap()),
        ]
    };
    let mut rows: Vec<_> = rules.split("- alert: ").skip(1).map(row).collect();
    rows.sort_by(|one, other| (&one[1], &one[0]).cmp(&(&other[1], &other[0])));
    markdown_table(["alert", "severity", "after", "summary"], rows)
}

fn check_generated_tables(page: &str, tables: &[(&str, String)]) {
    let found = fs::read_to_string(repository_path(page)).unwrap();
    let mut wanted = found.clone();
    for (name, table) in tables {
        let mark = format!("<!-- generated: {name} -->\n");
        let (before, rest) = wanted.split_once(&mark).unwrap_or_else(|| panic!("{page}: {mark}"));
        let (_, after) = rest.split_once("<!-- end -->").unwrap();
        wanted = format!("{before}{mark}\n{}\n\n<!-- end -->{after}", table.trim());
    }

    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        return fs::write(repository_path(page), wanted).unwrap();
    }
    let first = found.lines().zip(wanted.lines()).find(|(found, wanted)| found != wanted);
    assert!(found == wanted, "{page} is outdated: UPDATE_GOLDENFILES=1 make quick\n{first:?}");
}

#[test]
fn the_page_of_commands_equals_the_code() {
    let mut root = CommandLine::command();
    root.build();
    let global = arguments_table(&root, true);
    let all = command_sections(&root, "");
    let connection =
        ("connection", shared_flags_table(root.find_subcommand("status").unwrap(), "Connection"));
    let external = (
        "external",
        shared_flags_table(root.find_subcommand("run").unwrap(), EXTERNAL_STORE_HEADING),
    );
    check_generated_tables(
        "docs/cli.md",
        &[
            ("global", global),
            connection,
            external,
            ("commands", all),
            ("errors", error_code_table()),
        ],
    );
}

#[test]
fn the_page_of_the_configuration_equals_the_code() {
    let head = ["field", "value", "default", "meaning", "scope", "change", "variable"];
    let flags =
        |has_effect| markdown_table(["flag", "default", "meaning"], etcd_flag_rows(has_effect));
    let tables = [
        ("fields", markdown_table(head, field_rows())),
        ("flags", flags(Some(true))),
        ("flags without effect", flags(Some(false))),
        ("refused flags", flags(None)),
        ("gates", markdown_table(["gate", "default", "effect"], etcd_gate_rows())),
    ];
    check_generated_tables("docs/configuration.md", &tables);
}

#[test]
fn the_page_of_metrics_and_alerts_equals_the_code() {
    check_generated_tables(
        "docs/monitoring.md",
        &[("metrics", metrics_table()), ("alerts", alerts_table())],
    );
}

#[test]
fn the_help_says_what_kat_is_in_the_words_of_the_readme() {
    let about = CommandLine::command().get_about().unwrap().to_string();
    let readme = fs::read_to_string(repository_path("README.md")).unwrap();
    assert!(readme.starts_with(&format!("# kat\n\n{about}. ")), "{about}");
}
