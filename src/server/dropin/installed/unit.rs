//! Reads the command line and the environment of a systemd unit.
//!
//! `systemctl show` merges the unit's files and resolves specifiers such as `%H`. systemd reads
//! environment files and substitutes variables only at a start, so this file does both, after
//! systemd.exec(5) and systemd.service(5).

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::iter::Peekable;
use std::path::PathBuf;
use std::process::Command;
use std::str::Chars;

use super::launch::{Launch, etcd_arguments};
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};

const PROPERTIES: &str = "--property=ExecStart,Environment,EnvironmentFiles,UnsetEnvironment,User,\
                          WorkingDirectory,RootDirectory,BindPaths,NeedDaemonReload";

/// Reads a unit; `None` if systemd does not know it, or is absent.
pub(super) fn read_unit(unit: &str) -> Result<Option<Launch>, String> {
    let shown = Command::new("systemctl").args(["show", PROPERTIES, "--", unit]).output();
    let Ok(shown) = shown else { return Ok(None) };
    let shown = String::from_utf8_lossy(&shown.stdout);

    let property = |name: &str| shown.lines().find_map(|line| line.strip_prefix(name));
    let Some(start) = property("ExecStart={ path=") else { return Ok(None) };
    if property("NeedDaemonReload=") == Some("yes") {
        return Err("the unit has changed: run systemctl daemon-reload".to_owned());
    }
    if property("RootDirectory=").is_some_and(|root| !root.is_empty()) {
        return Err("RootDirectory changes its paths".to_owned());
    }

    let mut environment = BTreeMap::new();
    for word in split_words(property("Environment=").unwrap_or_default()) {
        environment.extend(word.split_once('=').map(|(name, value)| (name.into(), value.into())));
    }
    for file in shown.lines().filter_map(|line| line.strip_prefix("EnvironmentFiles=")) {
        let Some((path, is_optional)) = file.rsplit_once(" (ignore_errors=") else { continue };
        // A pattern is not expanded here, so it must fail instead of passing for a missing file.
        let may_be_missing = is_optional == "yes)" && !path.contains(['*', '?', '[']);
        // systemd accepts any bytes in a comment, and takes a byte order mark for part of a name.
        match small_file::read(path, CONFIG_BYTES_MAX) {
            Ok(bytes) => {
                environment.extend(parse_environment_file(&String::from_utf8_lossy(&bytes)));
            }
            Err(why) if may_be_missing && why.kind() == ErrorKind::NotFound => {}
            Err(why) => return Err(format!("{path}: {why}")),
        }
    }

    // An entry unsets a variable by its name, or only if it has the given value.
    for unset in split_words(property("UnsetEnvironment=").unwrap_or_default()) {
        environment
            .retain(|name: &String, value| unset != *name && unset != format!("{name}={value}"));
    }

    // The property reads `{ path=PROGRAM ; argv[]=WORDS ; ... }`.
    let (program, rest) = start.split_once(" ; argv[]=").ok_or("it has no command")?;
    let command = rest.split(" ; ").next().unwrap_or(rest);
    let mut command = substitute_variables(command, &environment);
    let mut program = program.to_owned();
    if let [shell, flag, script @ ..] = &command[..]
        && shell.ends_with("sh")
        && flag == "-c"
    {
        command = parse_shell_command(&script.join(" "), &mut environment)?;
        program = command.first().cloned().unwrap_or_default();
    }

    let working_dir = property("WorkingDirectory=").unwrap_or_default();
    Ok(Some(Launch {
        source: Some(unit.to_owned()),
        arguments: etcd_arguments(&command)?,
        environment,
        working_dir: ["/", working_dir.trim_start_matches('!')].iter().collect(),
        bind_paths: parse_bind_paths(property("BindPaths=").unwrap_or_default()),
        user: property("User=").filter(|user| !user.is_empty()).map(str::to_owned),
        is_stock: !is_kat(&program),
        stop_command: format!("systemctl stop {unit}"),
        start_command: format!("systemctl enable --now --no-block {unit}"),
        ..Launch::default()
    }))
}

/// Parses words like `SOURCE:DESTINATION:OPTION`, and returns the source of each destination.
fn parse_bind_paths(text: &str) -> BTreeMap<PathBuf, PathBuf> {
    let mut sources = BTreeMap::new();
    for word in split_words(text) {
        let mut parts = word.trim_start_matches('-').split(':').map(PathBuf::from);
        let source = parts.next().unwrap_or_default();
        // systemd skips an optional mount whose source is missing.
        if !word.starts_with('-') || source.exists() {
            sources.extend(parts.next().map(|destination| (destination, source)));
        }
    }
    sources
}

/// Returns the words of the simple command after `sh -c`, as in Red Hat's unit. Its assignments go
/// into `environment`.
fn parse_shell_command(
    script: &str,
    environment: &mut BTreeMap<String, String>,
) -> Result<Vec<String>, String> {
    let mut command = Vec::new();
    for word in split_words(script) {
        // Go's variable is often computed, and names no setting.
        if word.starts_with("GOMAXPROCS=") || word == "exec" {
            continue;
        }

        if word.contains(['$', '`', ';', '&', '|', '<', '>']) {
            return Err("a shell computes its command".to_owned());
        }

        match word.split_once('=') {
            Some((name, value)) if command.is_empty() => {
                environment.insert(name.to_owned(), value.to_owned());
            }
            _ => command.push(word),
        }
    }
    Ok(command)
}

/// Returns whether a program is `kat-agent`, a link to it, or a copy of this very program.
fn is_kat(program: &str) -> bool {
    let size = |path| fs::metadata(path).map(|found| found.len()).ok();
    fs::canonicalize(program).is_ok_and(|path| path.ends_with("kat-agent"))
        || size(program) == size("/proc/self/exe")
}

/// Splits a command into words. `$NAME` gives any number of words, and `${NAME}` a part of one.
fn substitute_variables(command: &str, environment: &BTreeMap<String, String>) -> Vec<String> {
    let value = |name: &str| environment.get(name).map_or("", String::as_str);
    let mut words = Vec::new();
    for mut rest in command.split(' ') {
        if let Some(name) = rest.strip_prefix('$').filter(|name| !name.starts_with('{')) {
            words.extend(split_words(value(name)));
            continue;
        }

        let mut word = String::new();
        while let Some((before, reference)) = rest.split_once("${")
            && let Some((name, after)) = reference.split_once('}')
        {
            word.extend([before, value(name)]);
            rest = after;
        }
        words.push(word + rest);
    }
    words
}

fn split_words(text: &str) -> Vec<String> {
    let mut rest = text.chars().peekable();
    let mut words = Vec::new();
    while rest.peek().is_some() {
        let mut word = String::new();
        while let Some(c) = rest.next().filter(|c| !c.is_ascii_whitespace()) {
            match c {
                '"' | '\'' => word += &read_until(&mut rest, c),
                '\\' => word.extend(rest.next()),
                _ => word.push(c),
            }
        }
        words.push(word);
    }

    words.retain(|word| !word.is_empty());
    words
}

/// Parses the `NAME=value` lines of a file that `EnvironmentFile` names.
fn parse_environment_file(text: &str) -> BTreeMap<String, String> {
    let mut rest = text.chars().peekable();
    let mut variables = BTreeMap::new();
    let mut name = String::new();
    while let Some(c) = rest.next() {
        if c == '\n' {
            name.clear();
        // In a comment line, `=` starts no value, and the line end discards the text.
        } else if c != '=' || name.trim_start().starts_with(['#', ';']) {
            name.push(c);
        } else {
            // Quotes count only at the start of a value.
            let mut value = String::new();
            while let Some(c) = rest.next_if(|c| " \t\"'".contains(*c)) {
                if !c.is_whitespace() {
                    value += &read_until(&mut rest, c);
                }
            }

            value += read_until(&mut rest, '\n').trim_ascii_end();
            variables.insert(name.trim().to_owned(), value);
            name.clear();
        }
    }
    variables
}

/// Reads up to a closing quote or the end of a line, and resolves backslashes as a shell does.
fn read_until(rest: &mut Peekable<Chars<'_>>, end: char) -> String {
    let is_escapable = |c: &char| end == '\n' || (end == '"' && "\"\\`$\n".contains(*c));
    let mut text = String::new();
    while let Some(c) = rest.next().filter(|c| *c != end) {
        let escaped = if c == '\\' { rest.next_if(is_escapable) } else { None };
        if escaped != Some('\n') {
            text.push(escaped.unwrap_or(c));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_gets_the_variables_of_an_environment_file() {
        let file = "# NAME=\"it's\nNAME=old\n NAME = it's \r\nDIR='/a b'\nLIST=a,\\\nb\n\
                    ARGS=\"--one \\\n --two=\\\"x y\\\"\n--three\"";
        let command = "etcd ${NAME} --dir=${DIR}/${LIST} $ARGS $UNSET";
        let words = substitute_variables(command, &parse_environment_file(file));
        assert_eq!(words, ["etcd", "it's", "--dir=/a b/a,b", "--one", "--two=x y", "--three"]);
    }
}
