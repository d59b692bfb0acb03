//! [`TlsFile`]: a certificate, key or revocation list file, with its flag for error messages.

use std::path::Path;
use std::{fmt, io};

use super::options::BadTls;
use kat_proto::small_file;

/// The size limit of a PEM file. A system's bundle of CAs has less than 1 MiB.
const PEM_BYTES_MAX: u64 = 4 << 20;

/// The path of a TLS file, and the command-line flag that named it, for error messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct TlsFile<'a> {
    /// The flag that named the file; empty if unknown.
    pub(super) flag: &'a str,
    pub(super) path: &'a Path,
}

impl<'a> TlsFile<'a> {
    /// Creates a `TlsFile` whose flag is unknown.
    pub(super) fn from_path(path: &'a Path) -> TlsFile<'a> {
        TlsFile { flag: "", path }
    }

    /// Reads a PEM file.
    pub(super) fn read(self) -> Result<Vec<u8>, BadTls> {
        self.read_up_to(PEM_BYTES_MAX)
    }

    /// Reads the file, and fails if it exceeds `bytes_max`. Common I/O errors get etcd's wording.
    pub(super) fn read_up_to(self, bytes_max: u64) -> Result<Vec<u8>, BadTls> {
        small_file::read(self.path, bytes_max).map_err(|why| {
            let text = match why.kind() {
                io::ErrorKind::NotFound => "no such file or directory",
                io::ErrorKind::PermissionDenied => "permission denied",
                io::ErrorKind::IsADirectory => "is a directory",
                _ => return BadTls(format!("{self}: {why}")),
            };
            BadTls(format!("open {}: {text}", self.path.display()))
        })
    }

    /// Creates an error message from etcd's wording (`summary`), the file's flag and path, and a
    /// description of what the file holds (`content`).
    pub(super) fn content_error(self, summary: &str, content: &str) -> BadTls {
        BadTls(format!("{summary}: {self} {content}"))
    }
}

impl fmt::Display for TlsFile<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.flag {
            "" => write!(f, "{}", self.path.display()),
            flag => write!(f, "{flag} {}", self.path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_endless_file_is_named() {
        let why = TlsFile::from_path(Path::new("nowhere/cert.pem")).read().unwrap_err();
        assert_eq!(why.0, "open nowhere/cert.pem: no such file or directory");
        let why = TlsFile { flag: "--cert", path: Path::new("/dev/zero") }.read().unwrap_err();
        assert!(why.0.starts_with("--cert /dev/zero: the file is larger than"), "{why}");
    }

    #[test]
    fn a_directory_is_refused_with_the_words_of_go() {
        assert_eq!(
            TlsFile::from_path(Path::new(".")).read().unwrap_err().0,
            "open .: is a directory"
        );
    }
}
