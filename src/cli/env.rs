//! `kat-agent env`: prints the variables with which etcdctl finds the store.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use serde_json::json;

use crate::global::{Format, GlobalArgs, block_on, print, print_error, print_for_shell};
use kat_node::{client_certificate, endpoint, endpoints_of_members, local_node};
use kat_server::errors::Failure;

/// The variable with etcdctl's endpoints.
const ENDPOINTS: &str = "ETCDCTL_ENDPOINTS";
/// etcdctl's variables for the CA, the client certificate and its key, for endpoints with TLS.
const CERTIFICATES: [&str; 3] = ["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"];

const EXAMPLES: &str = "Examples:
  eval \"$(kat-agent env)\"           point etcdctl at this node
  eval \"$(kat-agent env --all)\"     one endpoint of each member
  eval \"$(kat-agent env --unset)\"   unset the variables
";

/// `kat-agent env ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct EnvArgs {
    /// The shell that evaluates the output
    #[arg(long, value_enum, default_value = "bash")]
    shell: Shell,
    /// Print one endpoint of each member; some commands of etcdctl refuse several
    #[arg(long)]
    all: bool,
    /// Unset the variables
    #[arg(long)]
    unset: bool,
}

/// A shell, which has its own syntax for variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Shell {
    /// GNU bash, and any POSIX shell
    Bash,
    /// Z shell
    Zsh,
    /// fish
    Fish,
    /// PowerShell
    Pwsh,
    /// Nushell
    Nu,
}

/// Prints the shell commands that set or unset etcdctl's variables.
pub(crate) fn run(args: &EnvArgs, global: &GlobalArgs) -> Result<(), Failure> {
    if args.unset {
        print(args.shell.unset());
        return Ok(());
    }
    let values = variables(args.all, global)?;
    if args.all
        && let Ok(asked) = block_on(local_node(global.inputs())?.asked())?
        && !asked.is_current
    {
        print_error(format!("warning: the list of members is from {asked}"));
    }
    match global.format() {
        Format::Text => {
            values.iter().for_each(|(name, value)| print_for_shell(&args.shell.set(name, value)));
        }
        Format::Json => print(json!(BTreeMap::from_iter(values))),
    }
    Ok(())
}

/// Returns the `ETCDCTL_*` variables that point etcdctl at this node, or at every member if `all`
/// is set.
pub(crate) fn variables(
    all: bool,
    global: &GlobalArgs,
) -> Result<Vec<(&'static str, String)>, Failure> {
    let endpoints = match all {
        false => endpoint(global.inputs())?,
        true => block_on(endpoints_of_members(global.inputs()))??.join(","),
    };
    let mut values = vec![(ENDPOINTS, endpoints)];
    if values[0].1.contains("https://") {
        let files = client_certificate(global.inputs())?;
        let files = files.map(|path| path.to_string_lossy().into_owned());
        values.extend(CERTIFICATES.into_iter().zip(files));
    }
    Ok(values)
}

impl Shell {
    /// Returns this shell's command for setting an environment variable.
    fn set(self, name: &str, value: &str) -> String {
        let value = match self {
            Shell::Bash | Shell::Zsh => value.replace('\'', r"'\''"),
            Shell::Fish => value.replace('\'', r"\'"),
            Shell::Pwsh => value.replace('\'', "''"),
            Shell::Nu => value.to_owned(),
        };
        match self {
            Shell::Bash | Shell::Zsh => format!("export {name}='{value}'"),
            Shell::Fish => format!("set -gx {name} '{value}'"),
            Shell::Pwsh => format!("$Env:{name} = '{value}'"),
            Shell::Nu => format!("$env.{name} = '{value}'"),
        }
    }

    /// Returns this shell's command for unsetting all variables that `kat-agent env` sets.
    fn unset(self) -> String {
        let names = [&[ENDPOINTS][..], &CERTIFICATES].concat();
        let each = |command: &str| {
            names.iter().map(|name| format!("{command}{name}")).collect::<Vec<_>>().join("; ")
        };
        match self {
            Shell::Bash | Shell::Zsh => format!("unset {}", names.join(" ")),
            Shell::Fish => each("set -e "),
            Shell::Pwsh => each("Remove-Item -ErrorAction Ignore Env:"),
            Shell::Nu => format!("hide-env --ignore-errors {}", names.join(" ")),
        }
    }
}
