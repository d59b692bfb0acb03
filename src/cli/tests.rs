//! Checks that every `kat-agent` command in an error, in the help and in the documentation
//! can be parsed.
//!
//! The test reads the string literals of the source, the help, and the files in [`TEXTS`]. A
//! command ends with its line, at a character that ends it in prose or in a shell, or before
//! three spaces and an explanation.

use std::fs;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _, Parser as _};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::command::CommandLine;
use kat_server::dropin::Flags;

/// Documentation, and directories with documentation.
const TEXTS: &[&str] = &["README.md", "docs", "Makefile", "examples", "deploy", "tests/wire"];

/// Extensions of the files in [`TEXTS`] that are not read as documentation.
const SKIPPED: &[&str] = &["rs", "png", "svg"];

/// Texts that end a command within a line.
const ENDS: &[&str] = &["   ", ")", "(", "`", "\"", ",", ";", "|", "&", ">", " <"];

#[test]
fn every_recommended_command_can_be_parsed() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let mut found = Vec::new();
    let own = root.join("src/cli/tests.rs");
    let is_code = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "rs");
    for path in files(&root.join("src")).iter().filter(|path| is_code(path) && **path != own) {
        let source = fs::read_to_string(path).unwrap();
        let mut texts = Vec::new();
        literals(source.parse().unwrap(), &mut texts);
        found.extend(texts.iter().flat_map(|text| commands(text)).map(|it| (path.clone(), it)));
    }
    let is_text = |path: &PathBuf| {
        path.extension().is_none_or(|extension| SKIPPED.iter().all(|it| extension != *it))
    };
    for path in TEXTS.iter().flat_map(|name| files(&root.join(name))).filter(is_text) {
        let text = fs::read_to_string(&path).unwrap();
        found.extend(commands(&text).into_iter().map(|it| (path.clone(), it)));
    }
    let mut help = Vec::new();
    helps(CommandLine::command(), &mut help);
    found.extend(help.iter().flat_map(|text| commands(text)).map(|it| (PathBuf::from("help"), it)));
    assert!(found.len() > 30, "only {} commands were found", found.len());
    let wrong: Vec<_> = found
        .iter()
        .filter_map(|(path, command)| {
            Some(format!("{}: kat-agent {command}: {}", path.display(), refused(command)?))
        })
        .collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The examples are executed by `tests/wire/agent/examples.rs`.
#[test]
fn the_help_of_every_command_begins_with_examples() {
    let mut help = Vec::new();
    helps(CommandLine::command(), &mut help);
    assert!(help.len() > 10, "{}", help.len());
    for text in help {
        assert!(text.starts_with("Example") && !commands(&text).is_empty(), "{text}");
    }
}

#[test]
fn all_commands_that_connect_take_the_same_flags_under_one_heading() {
    const FLAGS: &str = "endpoints cacert cert key user password password-file auth-jwt-token \
                         insecure-skip-tls-verify insecure-transport dial-timeout command-timeout";
    let mut root = CommandLine::command();
    root.build();
    let mut open = vec![&root];
    let mut connecting = 0;
    while let Some(command) = open.pop() {
        open.extend(command.get_subcommands());
        // The endpoints of a node are its store, not a member to ask.
        let is_node = ["init", "run"].contains(&command.get_name());
        if is_node || command.get_arguments().all(|it| it.get_long() != Some("endpoints")) {
            continue;
        }
        let name = command.get_bin_name().unwrap();
        let flags =
            command.get_arguments().filter(|it| it.get_help_heading() == Some("Connection"));
        let flags: Vec<_> = flags.map(|it| it.get_long().unwrap_or("a positional")).collect();
        assert_eq!(flags.join(" "), FLAGS, "{name}");
        for format in ["-w json", "-wjson", "--write-out=json", "-w table", "-w simple"] {
            let line = format!("{} {format} --help", name.split_once(' ').unwrap().1);
            assert_eq!(refused(&line), None, "{line}");
        }
        connecting += 1;
    }
    assert!(connecting >= 10, "{connecting}");
}

#[test]
fn commands_are_found_across_lines_and_told_from_prose() {
    let text = "kat-agent runs.\n/x/kat-agent' init --config c\n\
                kat-agent run \\\n  --json   again\n\
                eval \"$(kat-agent env)\", `kat-agent` is, kat-agent/etcd, kat-agent {version}";
    assert_eq!(commands(text), ["runs.", "init --config c", "run --json", "env"]);
    for gone in ["doctor", "reset", "join", "rejoin", "config use", "run --no-such-flag"] {
        assert!(refused(gone).is_some(), "{gone}");
    }
    let mut found = Vec::new();
    literals("/// no\nf(\"a\\\n   b\", [\"c\"]) // no".parse().unwrap(), &mut found);
    assert_eq!(found, ["ab", "c"]);
}

/// Returns a file, or all files below a directory; nothing if the path does not exist.
pub(crate) fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => path.exists().then(|| path.to_owned()).into_iter().collect(),
    }
}

/// Collects the string literals of Rust source, without documentation comments.
pub(crate) fn literals(source: TokenStream, found: &mut Vec<String>) {
    for token in source {
        match token {
            TokenTree::Group(group) => {
                let first = group.stream().into_iter().next();
                let is_comment = group.delimiter() == Delimiter::Bracket
                    && first.is_some_and(|first| first.to_string() == "doc");
                if !is_comment {
                    literals(group.stream(), found);
                }
            }
            TokenTree::Literal(literal) => {
                if let syn::Lit::Str(text) = syn::Lit::new(literal) {
                    found.push(text.value());
                }
            }
            TokenTree::Ident(_) | TokenTree::Punct(_) => {}
        }
    }
}

/// Collects the help of a command and of its subcommands, without the usage lines, and without
/// the command `help` that clap adds.
fn helps(mut command: Command, found: &mut Vec<String>) {
    let text = command.render_long_help().to_string();
    let lines = text.lines().filter(|line| !line.trim_start().starts_with("Usage:"));
    found.push(lines.collect::<Vec<_>>().join("\n"));
    let below = command.get_subcommands().filter(|below| below.get_name() != "help");
    below.for_each(|below| helps(below.clone(), found));
}

/// Finds the commands in a text: what follows `kat-agent`.
fn commands(text: &str) -> Vec<String> {
    let text = text.split("\\\n").map(str::trim).collect::<Vec<_>>().join(" ");
    let mut found = Vec::new();
    for (at, name) in text.match_indices("kat-agent") {
        let rest = &text[at + name.len()..];
        let rest = rest.strip_prefix(['\'', '"']).unwrap_or(rest);
        let Some(rest) = rest.strip_prefix(' ') else { continue };
        if !rest.starts_with(|first: char| first.is_ascii_lowercase() || first == '-') {
            continue;
        }
        let rest = rest.lines().next().unwrap_or_default();
        let end = ENDS.iter().filter_map(|end| rest.find(end)).min().unwrap_or(rest.len());
        found.push(rest[..end].trim_end().to_owned());
    }
    found
}

/// Returns why a command cannot be parsed, if so.
fn refused(command: &str) -> Option<String> {
    // The tests that use `paste_forget` run this advice with its real records.
    let command = command.replace("forget {record}", "forget repairs");
    let Some(words) = shlex::split(&command) else { return Some("an open quote".to_owned()) };
    if words.first().is_some_and(|word| word == "etcd") {
        // A unit has further flags in a variable.
        let flags: Vec<_> =
            words.into_iter().skip(1).filter(|word| !word.starts_with('$')).collect();
        return Flags::parse(&flags).err().map(|why| why.to_string());
    }
    let typed = CommandLine::try_parse_from([vec!["kat-agent".to_owned()], words].concat());
    let why = typed.err()?;
    let is_help = [ErrorKind::DisplayHelp, ErrorKind::DisplayVersion].contains(&why.kind());
    (!is_help).then(|| why.to_string().lines().next().unwrap_or_default().to_owned())
}
