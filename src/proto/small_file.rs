//! Reads small files that an operator names: configuration, certificates, tokens, passwords.
//!
//! Every read has a size limit, so a wrong path (a disk image, `/dev/zero`) gives an error and
//! does not fill the memory. The limit counts the bytes that are read, not the size in the
//! metadata, so pipes and files of `/proc` work too. Errors do not name the path: the caller
//! knows which flag it came from.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::units::size;

/// The size limit of a file with one secret: a token or a password.
pub const SECRET_BYTES_MAX: u64 = 64 << 10;

/// The size limit of a configuration file, a key file, or a state file in the data directory.
pub const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// Reads the bytes of a file. A file over the limit is an error of the kind `FileTooLarge`.
pub fn read(path: impl AsRef<Path>, bytes_max: u64) -> io::Result<Vec<u8>> {
    read_from(File::open(path)?, bytes_max)
}

/// Reads a stream, such as standard input, to its end. Like [`read`], fails with `FileTooLarge`
/// after more than `bytes_max` bytes.
pub fn read_from(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let text = format!("the file is larger than the limit of {}", size(bytes_max));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Reads a file of at most `bytes_max` bytes ([`read`]), and decodes it as UTF-8 or UTF-16 text
/// ([`decode`]).
#[cfg(feature = "text")]
pub fn read_text(path: impl AsRef<Path>, bytes_max: u64) -> io::Result<String> {
    decode(&read(path, bytes_max)?)
}

/// Decodes text as editors and shells save it: UTF-8, or UTF-16 with a byte order mark, with LF,
/// CRLF or CR line ends. The result has LF line ends and no byte order mark. Anything else fails
/// with `InvalidData`.
#[cfg(feature = "text")]
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");

    // A NUL would become a part of a password or a name.
    let (wrong, what) = if is_malformed {
        (char::REPLACEMENT_CHARACTER, format!("is not {} text", encoding.name()))
    } else {
        ('\0', "has a NUL character".to_owned())
    };
    let Some(at) = text.lines().position(|line| line.contains(wrong)) else { return Ok(text) };
    let why = format!("line {} {what}: save the file as UTF-8", at + 1);
    Err(io::Error::new(io::ErrorKind::InvalidData, why))
}

#[cfg(all(test, feature = "text"))]
mod tests {
    use super::*;

    #[test]
    fn a_file_over_the_limit_is_refused_even_if_it_never_ends() {
        assert_eq!(read_from(&b"abc"[..], 3).unwrap(), b"abc");
        let refused = read_from(&b"abcd"[..], 3).unwrap_err();
        assert_eq!(refused.to_string(), "the file is larger than the limit of 3B");
        for (limit, name) in [(SECRET_BYTES_MAX, "64KiB"), (CONFIG_BYTES_MAX, "1MiB")] {
            let refused = read_text("/dev/zero", limit).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::FileTooLarge);
            assert!(refused.to_string().ends_with(name), "{refused}");
        }
    }

    #[test]
    fn every_encoding_and_line_end_gives_the_same_text() {
        let clean = "a: é\nb: 𝄞\n";
        for end in ["\n", "\r\n", "\r"] {
            let plain = clean.replace('\n', end);
            let marked = format!("\u{feff}{plain}");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [plain.into_bytes(), marked.into_bytes(), little, big] {
                assert_eq!(decode(&bytes).unwrap(), clean, "{bytes:?}");
            }
        }
    }

    #[test]
    fn other_encodings_are_refused_with_the_cause() {
        for (bytes, cause) in [
            (&b"a\nb\xe9\n"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0b", "line 1 is not UTF-16LE"),
            (b"\xff\xfe\0\xd8", "line 1 is not UTF-16LE"),
            (b"\xff\xfe\0\0a\0\0\0", "save the file as UTF-8"),
            (b"a\0b\0", "line 1 has a NUL"),
        ] {
            let refused = decode(bytes).unwrap_err();
            assert!(refused.to_string().contains(cause), "{refused}");
        }
    }

    #[test]
    fn short_byte_strings_decode_without_a_carriage_return_or_fail() {
        let alphabet = [0, b'a', b'\r', b'\n', 0xff, 0xfe, 0xd8, 0xef];
        for length in 0..=5 {
            for number in 0..8_usize.pow(length) {
                let bytes: Vec<u8> =
                    (0..length).map(|at| alphabet[(number >> (3 * at)) & 7]).collect();
                assert!(!decode(&bytes).is_ok_and(|text| text.contains('\r')), "{bytes:?}");
            }
        }
    }
}
