//! `kat-agent completion`: prints a script that completes commands and flags in a shell.

use std::io::{self, Write as _};

use clap::{Args, Command, ValueEnum};
use clap_complete::{Shell as Generator, generate};

const EXAMPLES: &str = "Examples:
  eval \"$(kat-agent completion bash)\"                complete in this shell
  kat-agent completion zsh > _kat-agent              for a directory in zsh's fpath
  kat-agent completion fish > kat-agent.fish         for ~/.config/fish/completions
";

/// `kat-agent completion ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct CompletionArgs {
    /// The shell
    #[arg(value_enum)]
    shell: Shell,
}

/// A shell with completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Shell {
    /// GNU bash
    Bash,
    /// Z shell
    Zsh,
    /// fish
    Fish,
}

/// Prints the shell completion script for all commands and flags.
pub(crate) fn run(args: &CompletionArgs, mut command_line: Command) {
    let shell = match args.shell {
        Shell::Bash => Generator::Bash,
        Shell::Zsh => Generator::Zsh,
        Shell::Fish => Generator::Fish,
    };
    let mut script = Vec::new();
    generate(shell, &mut command_line, "kat-agent", &mut script);
    // The bash script encodes the hyphen in `kat-agent` in two ways (clap-rs/clap#6421).
    let script = String::from_utf8_lossy(&script).replace("kat__subcmd__agent", "kat__agent");
    // An error means that the reader has exited, as `head` does.
    io::stdout().write_all(script.as_bytes()).ok();
}
