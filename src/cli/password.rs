//! Reads a password from a file, from standard input, or at a prompt.

use std::fs::File;
use std::io::{self, BufRead as _, IsTerminal as _, Read as _};
use std::path::Path;

use crate::global::print_error;
use kat_node::read_secret;
use kat_proto::small_file::SECRET_BYTES_MAX;
use kat_server::errors::Report;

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

/// Reads a password at a prompt without echo, or as a line of standard input if that is a pipe.
pub(crate) fn prompt_for_password() -> Result<String, Report> {
    let read = if io::stdin().is_terminal() {
        prompt_on_terminal()
    } else {
        io::stdin().lock().take(SECRET_BYTES_MAX).lines().next().unwrap_or(Ok(String::new()))
    };

    let fix = "add --password-file, set ETCDCTL_PASSWORD, or write the password to standard input";
    let missing = Report::usage("--user has no password", fix);
    match read {
        Ok(password) if !password.is_empty() => Ok(password),
        Ok(_) => Err(missing),
        Err(why) => Err(missing.because(why)),
    }
}

fn prompt_on_terminal() -> io::Result<String> {
    // The crate opens a terminal by its path. After `su`, only `/dev/tty` may be opened; after
    // `setsid`, only standard input.
    let path = if File::open("/dev/stdin").is_ok() { "/dev/stdin" } else { "/dev/tty" };
    let mut stderr = io::stderr();
    let config = rpassword::ConfigBuilder::new().input_file_path(path).output_writer(&mut stderr);
    rpassword::prompt_password_with_config("Password: ", config.build())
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
