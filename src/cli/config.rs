//! `kat-agent config`: checks, prints and applies a configuration.
//!
//! Each command returns its output as text, so that tests need no process.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::{Map, Value as Json, json};

use crate::global::{GlobalArgs, OutputFormat, block_on, escape_control_characters, print_error};
use kat_node::{AppliedConfig, ApplyScope, Paths, apply_config, choose_paths, place_of, remember};
use kat_server::config::{
    Change, ChangeTiming, Changes, Config, ConfigSource, Difference, EXAMPLE, Inputs,
    InvalidConfig, Override, Problem, ProblemKind, Purpose, load, schema,
};
use kat_server::errors::Failure;

const EXAMPLES: &str = "Examples:
  kat-agent config example > cluster.kat    write a file to start from
  kat-agent config validate cluster.kat     check it
  kat-agent config print --show-origin      show what is in effect, and why
  kat-agent config apply cluster.kat        change it, on all nodes
";

const VALIDATE_EXAMPLES: &str = "Examples:
  kat-agent config validate cluster.kat
  kat-agent config example | kat-agent config validate -
";

const PRINT_EXAMPLES: &str = "Examples:
  kat-agent config print --show-origin
  kat-agent config print --config cluster.kat --set storeProfile=wan
";

const APPLY_EXAMPLES: &str = "Examples:
  kat-agent config apply cluster.kat --dry-run    show what would change, and when
  kat-agent config apply cluster.kat              change it, on all nodes
";

const EXAMPLE_COMMAND_HELP: &str = "Example:
  kat-agent config example > cluster.kat
";

const SCHEMA_EXAMPLES: &str = "Example:
  kat-agent config schema > cluster.schema.json
";

/// The exit code of `config apply` if the cluster rejected a field. The other fields were applied.
const EXIT_FIELD_REFUSED: u8 = 12;

/// The arguments of `kat-agent config`.
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(crate) command: ConfigCommand,
}

/// The commands of `kat-agent config`.
#[derive(Subcommand, Debug)]
pub(crate) enum ConfigCommand {
    /// Validate a file and report all errors
    #[command(before_help = VALIDATE_EXAMPLES)]
    Validate {
        /// The file, `-` for standard input; if omitted, the default locations are searched
        file: Option<PathBuf>,
    },
    /// Apply a configuration file to the running cluster
    ///
    /// Fields that the file omits keep their values. So do those that you have not edited, if it
    /// is this node's own file.
    #[command(before_help = APPLY_EXAMPLES)]
    Apply {
        /// The file, `-` for standard input; if omitted, the default locations are searched
        file: Option<PathBuf>,
        /// Show what would change, and change nothing
        #[arg(long, short = 'n')]
        dry_run: bool,
        /// Also apply the fields of this node's file that were not edited
        #[arg(long)]
        all: bool,
    },
    /// Print the effective values
    #[command(before_help = PRINT_EXAMPLES)]
    Print {
        /// Print the origin of each value: flag, env, file, store or default
        #[arg(long)]
        show_origin: bool,
        /// Ignore what the node of this machine has stored, as a new node would
        #[arg(long)]
        file_only: bool,
        /// Override a field, as `init` does
        #[arg(long, value_name = "FIELD=VALUE")]
        set: Vec<String>,
        /// Add to every port, as `init` does
        #[arg(long, value_name = "N", default_value_t = 0)]
        port_offset: u16,
    },
    /// Print a complete example file
    #[command(before_help = EXAMPLE_COMMAND_HELP)]
    Example,
    /// Print the JSON Schema of the file, for editors
    #[command(before_help = SCHEMA_EXAMPLES)]
    Schema,
}

/// A command's standard output, standard error and exit code.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandOutput {
    pub(crate) out: String,
    pub(crate) err: String,
    pub(crate) exit: u8,
}

/// Runs a command of `kat-agent config`.
pub(crate) fn run(args: &ConfigArgs, global: &GlobalArgs) -> ExitCode {
    let inputs = global.config_inputs();
    // An error in the file is reported by the command itself.
    let inputs = match args.command {
        ConfigCommand::Print { file_only: true, .. } => inputs,
        _ => remember(inputs.clone()).unwrap_or(inputs),
    };
    let CommandOutput { out, err, exit } = run_subcommand(args, &inputs, global.format());
    let written = io::stdout().write_all(escape_control_characters(&out).as_bytes());
    let reported = io::stderr().write_all(escape_control_characters(&err).as_bytes());
    match written.and(reported) {
        Ok(()) => ExitCode::from(exit),
        Err(_) => ExitCode::from(exit.max(1)),
    }
}

/// Prints a warning if the local node was found although the configuration file has errors.
pub(crate) fn warn_of_invalid_file(inputs: &Inputs) {
    if let Some(invalid) = place_of(inputs.clone()).ok().and_then(|it| it.config.file_error) {
        print_error(format!("warning: {}", invalid.to_report().what));
    }
}

fn run_subcommand(args: &ConfigArgs, inputs: &Inputs, format: OutputFormat) -> CommandOutput {
    let result = match &args.command {
        ConfigCommand::Validate { file } => run_validate(file.as_deref(), inputs, format),
        ConfigCommand::Print { show_origin, set, port_offset, .. } => {
            let inputs = Inputs { port_offset: *port_offset, ..inputs.clone() };
            run_print(*show_origin, set, inputs, format)
        }
        ConfigCommand::Apply { file, dry_run, all } => {
            let scope = if *all { ApplyScope::All } else { ApplyScope::Edited };
            run_apply(inputs, file.as_deref(), scope, *dry_run, format)
        }
        ConfigCommand::Example => Ok(success_output(EXAMPLE.to_owned())),
        ConfigCommand::Schema => Ok(success_output(format!("{:#}\n", schema()))),
    };
    result.unwrap_or_else(|failure| {
        let err = format!("{}\n", format.format_failure(&failure));
        CommandOutput { err, exit: failure.exit(), ..CommandOutput::default() }
    })
}

/// Validates the configuration file alone, without environment variables or this node's state.
fn run_validate(
    file: Option<&Path>,
    inputs: &Inputs,
    format: OutputFormat,
) -> Result<CommandOutput, Failure> {
    let config = load(&inputs.of_file(file.map(ConfigSource::of_flag)))?;
    let Some(source) = &config.source else {
        let fix = "kat-agent config example > cluster.kat   writes a file to start from";
        let problem = Problem::new(ProblemKind::NOTHING, "no cluster.kat was found", fix);
        return Err(InvalidConfig::from(problem).into());
    };

    if format == OutputFormat::Json {
        let notes = &config.notes;
        let reserved = config.reserved();
        let output = json!({
            "file": source, "valid": true, "notes": notes, "reserved": reserved,
        });
        return Ok(success_output(format!("{output}\n")));
    }

    let name = if source == Path::new("-") { Path::new("<stdin>") } else { source };
    let mut text = format!("{}: valid\n", name.display());
    for note in &config.notes {
        writeln!(text, "{note}").expect("a string takes all that is written to it");
    }
    let reserved = config.reserved().join(", ");
    if !reserved.is_empty() {
        text += &format!("reserved for later phases of KAT, without effect yet: {reserved}\n");
    }
    Ok(success_output(text))
}

/// Applies a configuration file to the running cluster, or with `is_dry_run` only lists the
/// changes.
fn run_apply(
    inputs: &Inputs,
    file: Option<&Path>,
    scope: ApplyScope,
    is_dry_run: bool,
    format: OutputFormat,
) -> Result<CommandOutput, Failure> {
    let file = file.map(ConfigSource::of_flag);
    let applied = block_on(apply_config(inputs.clone(), file, scope, is_dry_run))??;
    let text = match format {
        OutputFormat::Text => changes_text(&applied, is_dry_run),
        OutputFormat::Json => format!("{}\n", json!(applied)),
    };
    Ok(CommandOutput {
        exit: if applied.changes.refused.is_empty() { 0 } else { EXIT_FIELD_REFUSED },
        ..success_output(text)
    })
}

/// Describes each changed field and when it takes effect, and each rejected field.
fn changes_text(applied: &AppliedConfig, is_dry_run: bool) -> String {
    let AppliedConfig { changes: Changes { changed, refused }, kept } = applied;
    let mut text = String::new();
    let mut line = |line: String| writeln!(text, "{line}").expect("memory takes any text");

    if changed.is_empty() && kept.is_empty() {
        line("Nothing changes: the cluster has these values already.".to_owned());
        line(
            "Fields that the file omits keep their values: to reset one, write its default."
                .to_owned(),
        );
    }

    for Change { field, from, to, effect } in changed {
        let change = format!("{from} -> {to}");
        let when = effect.to_string();
        line(format!("{field:<23} {change:<23} {when}"));
    }
    for (field, value) in kept {
        line(format!("kept: {field} stays {value}: it was not edited here; --all applies it too"));
    }
    for refused in refused {
        line(format!("refused: {}: {}", refused.field, refused.why));
    }

    if !refused.is_empty() && !changed.is_empty() && !is_dry_run {
        line("The other changes were applied.".to_owned());
    }

    let needs_restart = changed.iter().any(|change| change.effect == ChangeTiming::Restart);
    if is_dry_run {
        line("Nothing was changed: this was a dry run.".to_owned());
    } else if needs_restart {
        line("Next    restart the nodes one at a time: systemctl restart kat-agent".to_owned());
    }
    text
}

/// Prints the effective configuration, with the overrides in `sets` and the derived values.
fn run_print(
    show_origin: bool,
    sets: &[String],
    mut inputs: Inputs,
    format: OutputFormat,
) -> Result<CommandOutput, Failure> {
    for set in sets {
        inputs.flags.push(Override::set(set)?);
    }
    // With this purpose, loading needs no file and no cluster.
    inputs.purpose = Purpose::Look;

    let config = load(&inputs)?;
    let paths = choose_paths(&config, Purpose::Look, &inputs.environment)?;
    let mut derived = config.derived_urls();
    derived.extend(default_path_fields(&config, &paths));

    let out = match format {
        OutputFormat::Json => config.json(show_origin, &derived),
        OutputFormat::Text => config.yaml(show_origin, &derived),
    };
    let notes = config.notes.iter().cloned().chain(stored_values_note(&config, &paths));
    Ok(CommandOutput { out, err: notes.map(|note| format!("{note}\n")).collect(), exit: 0 })
}

/// Returns a note that `config print` shows the values stored by the local node, not those of the
/// configuration file; `None` if the operator cannot have expected the file's values.
fn stored_values_note(config: &Config, paths: &Paths) -> Option<String> {
    let is_given = config.source.is_some() || !config.differences.is_empty();
    if !is_given || !config.is_of_node() {
        return None;
    }

    let mut note = format!(
        "note: these are the values of the node in {}, not those of the file alone: its cluster \
         {} has stored the fields that all nodes share",
        paths.data_dir.display(),
        config.name,
    );
    for Difference { field, file, stored } in &config.differences {
        note += &format!("\n  {field}: {stored} is in effect, not {file}");
    }
    note += "\n  kat-agent config print --file-only   ignores the node";
    Some(note)
}

/// Returns the default values of the path fields that the configuration does not set.
fn default_path_fields(config: &Config, paths: &Paths) -> Map<String, Json> {
    [
        ("dataDir", &paths.data_dir.to_path_buf()),
        ("volumeBasePath", &paths.volume_base_path),
        ("backupPath", &paths.backup_path),
        ("tls.pkiDir", &paths.pki_dir),
    ]
    .into_iter()
    .filter(|(field, _)| !config.is_set(field))
    .map(|(field, path)| (field.to_owned(), json!(path.to_string_lossy())))
    .collect()
}

fn success_output(out: String) -> CommandOutput {
    CommandOutput { out, ..CommandOutput::default() }
}

#[cfg(test)]
mod tests;
