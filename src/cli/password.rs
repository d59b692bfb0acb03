//! Reads a password from a file, from standard input, or at a prompt.
//!
//! The prompt uses the terminal on standard input, as etcdctl does. The crate `rpassword` opens a
//! terminal by its path, which fails under `su USER -c`; `console` leaves the echo off
//! after Ctrl-C.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::global::print_error;
use kat_node::read_secret;
use kat_server::errors::{Kind, Report};

/// The byte of Ctrl-C.
const CTRL_C_BYTE: u8 = 3;

/// Reads `--password-file`, and strips trailing line ends.
pub(crate) fn read_password_file(file: &Path) -> Result<String, Report> {
    if file == Path::new("-") && io::stdin().is_terminal() {
        return prompt_for_password();
    }

    let text = read_secret(file).map_err(|why| {
        let what = format!("cannot read the password from {}: {why}", file.display());
        Report::usage(what, "correct --password-file")
    })?;

    if text.contains('\u{a0}') {
        let file = file.display();
        print_error(format!(
            "warning: {file} has a no-break space (U+00A0), as part of a password"
        ));
    }
    Ok(text.trim_end_matches('\n').to_owned())
}

/// Returns the first line of `--password-file`. Spaces may be a part of the password.
pub(crate) fn read_first_line(file: &Path) -> Result<String, Report> {
    let text = read_password_file(file)?;
    match text.lines().next() {
        Some(line) if !line.is_empty() => Ok(line.to_owned()),
        _ => {
            let what = format!("the first line of {} has no password", file.display());
            Err(Report::usage(what, "correct --password-file"))
        }
    }
}

/// Reads a password from standard input, without echo on a terminal.
pub(crate) fn prompt_for_password() -> Result<String, Report> {
    let stdin = io::stdin();
    let before = if stdin.is_terminal() { tcgetattr(&stdin).ok() } else { None };
    if let Some(before) = &before {
        // Treat Ctrl-C as the end of the line: as a signal it would leave the echo turned off.
        let mut silent = before.clone();
        silent.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
        silent.special_codes[SpecialCodeIndex::VEOL] = CTRL_C_BYTE;
        tcsetattr(&stdin, OptionalActions::Flush, &silent).ok();
        eprint!("Password: ");
    }

    let line = read_line_until_interrupt(&stdin);
    if let Some(before) = &before {
        tcsetattr(&stdin, OptionalActions::Now, before).ok();
        eprintln!();
    }

    if line.last() == Some(&CTRL_C_BYTE) {
        return Err(Kind::INTERRUPTED.report("the login was interrupted", "run the command again"));
    }
    let password = String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n']).to_owned();
    let fix = "add --password-file, set ETCDCTL_PASSWORD, or write the password to standard input";
    if password.is_empty() {
        Err(Report::usage("--user has no password", fix))
    } else {
        Ok(password)
    }
}

fn read_line_until_interrupt(stdin: &io::Stdin) -> Vec<u8> {
    let mut line = Vec::new();
    for byte in stdin.lock().take(4096).bytes().map_while(Result::ok) {
        line.push(byte);
        if [b'\n', CTRL_C_BYTE].contains(&byte) {
            break;
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_is_the_first_line_of_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            read_first_line(file.path()).ok()
        };
        for text in ["a b ", "a b \n", "\u{feff}a b \r\n  \r\n"] {
            assert_eq!(read(text).as_deref(), Some("a b "), "{text:?}");
        }
        assert_eq!(read("\n"), None);
    }
}
