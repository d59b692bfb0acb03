//! Recognises the format of a file by its first bytes. File names are not trusted: downloads and
//! pipes have no meaningful names.
//!
//! The table is ours because each row has its advice, and because the crate `infer` knows neither
//! bbolt nor encrypted files.

use super::tar_input::as_tar_header;

/// The number of bytes that [`FileFormat::detect`] needs: one tar header.
pub(super) const FORMAT_DETECTION_BYTES: usize = 512;

/// The magic number in the first page of a bbolt file, and the offsets of fields in that page.
const BOLT_MAGIC: [u8; 4] = 0xed0c_daed_u32.to_le_bytes();
const BOLT_MAGIC_OFFSET: usize = 16;
const BOLT_PAGE_SIZE_OFFSET: usize = 24;
const BOLT_PAGE_COUNT_OFFSET: usize = 56;
/// The offset of the magic string `ustar` in a tar header.
const TAR_MAGIC_OFFSET: usize = 257;

/// The format of a file that may hold a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileFormat {
    /// A bbolt database. The field is the size, in bytes, that its first page declares.
    Database(u64),
    Gzip,
    Tar,
    Zip,
    /// A recognised format that kat cannot unpack.
    Foreign(UnsupportedFormat),
    Unknown,
}

/// A format that the operator has to convert first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UnsupportedFormat {
    /// The format's description, which completes the sentence "FILE is …".
    pub(super) description: &'static str,
    /// A shell command that decodes such a file to standard output, if there is one.
    pub(super) decoder: Option<&'static str>,
}

const UTF_16_DESCRIPTION: &str = "UTF-16 text, as the > of Windows PowerShell writes it";

/// The magic bytes, the description and the decoder command of each format that kat cannot unpack.
const UNSUPPORTED_FORMATS: &[(&[u8], &str, Option<&str>)] = &[
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", Some("zstd -dc")),
    (b"\x50\x2a\x4d\x18", "compressed with zstd (pzstd)", Some("zstd -dc")),
    (b"\xfd7zXZ\0", "compressed with xz", Some("xz -dc")),
    (b"\x5d\0\0", "compressed with lzma", Some("xz -dc")),
    (b"BZh", "compressed with bzip2", Some("bzip2 -dc")),
    (b"\x04\x22\x4d\x18", "compressed with lz4", Some("lz4 -dc")),
    (b"LZIP", "compressed with lzip", Some("lzip -dc")),
    (b"\x89LZO", "compressed with lzop", Some("lzop -dc")),
    (b"\x1f\x9d", "compressed with compress", Some("gzip -dc")),
    (b"7z\xbc\xaf\x27\x1c", "a compressed 7z archive", Some("7z x -so")),
    (b"Rar!\x1a\x07", "a compressed RAR archive", Some("unrar p -inul")),
    (b"07070", "a cpio archive", Some("bsdtar -xOf")),
    (b"\xc7\x71", "a cpio archive", Some("bsdtar -xOf")),
    (b"\x71\xc7", "a cpio archive", Some("bsdtar -xOf")),
    (b"age-encryption.org/", "encrypted with age", Some("age -d -i KEY")),
    (b"-----BEGIN AGE ENCRYPTED", "encrypted with age", Some("age -d -i KEY")),
    (b"-----BEGIN PGP MESSAGE", "encrypted with OpenPGP", Some("gpg -d")),
    (b"\x8c\x0d\x04", "encrypted with OpenPGP", Some("gpg -d")),
    (b"\x85\x01\x0c\x03", "encrypted with OpenPGP", Some("gpg -d")),
    (b"\x85\x01\x8c\x03", "encrypted with OpenPGP", Some("gpg -d")),
    (b"\x85\x02\x0c\x03", "encrypted with OpenPGP", Some("gpg -d")),
    (b"\x84\x5e\x03", "encrypted with OpenPGP", Some("gpg -d")),
    (b"Salted__", "encrypted with openssl enc", Some("openssl enc -d -CIPHER -in")),
    (b"AAAAAAAAAAAEAAAAAAAAAO3aDO0", "encoded as base64", Some("base64 -d")),
    (b"H4sI", "encoded as base64", Some("base64 -d")),
    (b"\xff\xfe", UTF_16_DESCRIPTION, None),
    (b"\xfe\xff", UTF_16_DESCRIPTION, None),
    (b"<?xml", "an XML document, such as the error of a failed download", None),
    (b"<!DOCTYPE", "an HTML page, such as the error of a failed download", None),
    (b"<!doctype", "an HTML page, such as the error of a failed download", None),
    (b"<html", "an HTML page, such as the error of a failed download", None),
    (b"version https://git-lfs", "a pointer of Git LFS to the real file", None),
];

impl FileFormat {
    /// Recognises a format from up to [`FORMAT_DETECTION_BYTES`] bytes.
    pub(super) fn detect(head: &[u8]) -> FileFormat {
        if bytes_at(head, BOLT_MAGIC_OFFSET) == Some(BOLT_MAGIC) {
            let page_bytes = bytes_at(head, BOLT_PAGE_SIZE_OFFSET).map_or(0, u32::from_le_bytes);
            let pages = bytes_at(head, BOLT_PAGE_COUNT_OFFSET).map_or(0, u64::from_le_bytes);
            return FileFormat::Database(pages.saturating_mul(page_bytes.into()));
        }

        if head.starts_with(b"\x1f\x8b") {
            return FileFormat::Gzip;
        }
        if head.starts_with(b"PK\x03\x04") || head.starts_with(b"PK\x05\x06") {
            return FileFormat::Zip;
        }

        // Check this before `UNSUPPORTED_FORMATS`: a tar archive begins with a file name, which may
        // be any text.
        if bytes_at(head, TAR_MAGIC_OFFSET) == Some(*b"ustar") || as_tar_header(head).is_some() {
            return FileFormat::Tar;
        }

        match UNSUPPORTED_FORMATS.iter().find(|(magic, ..)| head.starts_with(magic)) {
            Some(&(_, description, decoder)) => {
                FileFormat::Foreign(UnsupportedFormat { description, decoder })
            }
            None => FileFormat::Unknown,
        }
    }
}

fn bytes_at<const N: usize>(head: &[u8], at: usize) -> Option<[u8; N]> {
    head.get(at..)?.first_chunk().copied()
}
