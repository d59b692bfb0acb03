//! [`Codec`]: compresses with zstd and encrypts with age, so that the standard tools open a base.

use std::io::{self, BufReader, Read, Write};
use std::iter;
use std::path::Path;

use age::secrecy::ExposeSecret as _;
use age::{DecryptError, Decryptor, Encryptor, Identity, Recipient, pq, x25519};
use sha2::{Digest as _, Sha256};

use crate::error::{Error, Fault, Result};
use crate::names::Name;
use crate::settings::Key;
use kat_proto::small_file::{SECRET_BYTES_MAX, read_text};

/// The zstd level: the fastest regular one, because the archive shares the CPUs with the store.
const ZSTD_LEVEL: i32 = 1;
/// The size limit of the header of an age-encrypted file. A header has about 2 KB for a
/// post-quantum key.
const AGE_HEADER_BYTES_MAX: u64 = 16 << 10;

/// The age keys from the archive's key file. The first key encrypts, and all keys decrypt.
pub(crate) struct Codec(Vec<KeyPair>);

/// An age secret key, its public key, and the public key as text.
struct KeyPair {
    secret: Box<dyn Identity>,
    public: Box<dyn Recipient>,
    public_text: String,
}

/// Returns the text of a new key file, as `age-keygen` writes it.
#[expect(deprecated, reason = "age opens post-quantum keys only from 1.3 on, and Debian has 1.1")]
pub fn new_key() -> Option<String> {
    let key = x25519::Identity::generate();
    Some(format!("# public key: {}\n{}\n", key.to_public(), key.to_string().expose_secret()))
}

/// Returns a short hash of each key in the key file; none if the file is unusable. The public keys
/// themselves are not shown, because they suffice to forge objects.
pub fn key_fingerprints(key: &Key) -> Vec<String> {
    let Ok(Codec(pairs)) = Codec::of(key) else { return Vec::new() };
    let fingerprint = |pair: &KeyPair| {
        let hash = Sha256::digest(&pair.public_text);
        format!("{:08x}", u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
    };
    pairs.iter().map(fingerprint).collect()
}

impl Codec {
    /// Reads the key file again, since it may have changed. Without a key file, nothing is
    /// encrypted.
    pub(crate) fn of(key: &Key) -> Result<Codec> {
        let Key::File(path) = key else { return Ok(Codec(Vec::new())) };
        let text = read_text(path, SECRET_BYTES_MAX).map_err(|why| key_file_error(path, why))?;
        Codec::parse(&text).map_err(|why| key_file_error(path, why))
    }

    /// Returns a fingerprint of the keys: all public keys, concatenated.
    pub(crate) fn id(&self) -> String {
        self.0.iter().map(|pair| &*pair.public_text).collect()
    }

    /// Parses the text of a key file. The error never quotes the text, which is secret.
    pub(crate) fn parse(text: &str) -> std::result::Result<Codec, String> {
        let lines = (1..).zip(text.lines().map(kat_core::store::unquoted));
        let keys = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let keys = keys.map(|(number, line)| {
            match (line.parse::<x25519::Identity>(), line.parse::<pq::Identity>()) {
                (Ok(key), _) => Ok(key_pair(key.to_public(), key)),
                (_, Ok(key)) => Ok(key_pair(key.to_public(), key)),
                _ if line.starts_with("age1") => Err(format!("line {number} is a public key")),
                _ => Err(format!("line {number} is no key that begins with AGE-SECRET-KEY-")),
            }
        });
        let keys = keys.collect::<std::result::Result<Vec<_>, _>>()?;
        if keys.is_empty() { Err("it has no key".to_owned()) } else { Ok(Codec(keys)) }
    }

    /// Compresses all that `fill` writes, encrypts it if there is a key, and writes it to `sink`.
    pub(crate) fn encode(
        &self,
        sink: &mut dyn Write,
        fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut compress = |sink: &mut dyn Write| {
            let mut encoder = zstd::Encoder::new(sink, ZSTD_LEVEL)?;
            encoder.include_checksum(true)?;
            fill(&mut encoder)?;
            encoder.finish().map(drop)
        };

        // Only the first key encrypts. The other keys serve to decrypt.
        let Some(pair) = self.0.first() else { return compress(sink) };
        let encryptor = Encryptor::with_recipients(iter::once(&*pair.public));
        // `age` turns a failure to write its header into text, which would hide a full disk.
        let sink = io::BufWriter::new(sink);
        let mut encrypted = encryptor.map_err(io::Error::other)?.wrap_output(sink)?;
        compress(&mut encrypted)?;
        encrypted.finish()?.flush()
    }

    /// Returns a reader of an object's plain content, which is authentic only once read to its end.
    pub(crate) fn decode<'a>(
        &self,
        name: &Name,
        source: Box<dyn Read + 'a>,
    ) -> Result<Box<dyn Read + 'a>> {
        // A client of the bucket that lacks the key must not be able to add data.
        if !name.is_encrypted && !self.0.is_empty() {
            let what = format!("a key is set, but the object {name} is not encrypted");
            return Err(Fault::Key
                .error(what, "if this timeline was written without a key: --key-file none"));
        }
        let source = if name.is_encrypted { self.decrypt(name, source)? } else { source };
        let decoder = zstd::Decoder::new(source).map_err(|why| Error::damaged_object(name, why))?;
        Ok(Box::new(decoder))
    }

    /// Returns a reader of the plaintext of the object `name`, with any key that fits its header.
    fn decrypt<'a>(
        &self,
        name: &Name,
        mut source: Box<dyn Read + 'a>,
    ) -> Result<Box<dyn Read + 'a>> {
        let fix =
            "name the key of this archive in KAT_ARCHIVE_KEY_FILE, archive.keyFile or --key-file";
        if self.0.is_empty() {
            return Err(Fault::Key.error("the archive is encrypted, and no key file is set", fix));
        }

        // The `age` crate would read a header of any length.
        let mut head = Vec::new();
        let read = source.by_ref().take(AGE_HEADER_BYTES_MAX).read_to_end(&mut head);
        read.map_err(|why| Error::io(format_args!("read {name}"), &why))?;
        // The last line of an `age` header begins with `---`.
        if !head.windows(5).any(|bytes| bytes == b"\n--- ") {
            return Err(Error::damaged_object(name, "its header is invalid"));
        }

        let source = io::Cursor::new(head).chain(source);
        let decryptor = Decryptor::new_buffered(BufReader::with_capacity(128 << 10, source));
        let secrets = self.0.iter().map(|pair| &*pair.secret);
        match decryptor.and_then(|decryptor| decryptor.decrypt(secrets)) {
            Ok(reader) => Ok(Box::new(reader)),
            Err(DecryptError::NoMatchingKeys) => {
                let what = format!("the key is wrong for {name}, or its header is damaged");
                Err(Fault::Key.error(what, fix))
            }
            Err(DecryptError::Io(why)) => {
                Err(Error::downcast_from_io(&why)
                    .unwrap_or_else(|| Error::damaged_object(name, why)))
            }
            Err(_) => Err(Error::damaged_object(name, "its header is invalid")),
        }
    }
}

fn key_pair(
    public: impl Recipient + ToString + 'static,
    secret: impl Identity + 'static,
) -> KeyPair {
    KeyPair { public_text: public.to_string(), secret: Box::new(secret), public: Box::new(public) }
}

fn key_file_error(path: &Path, why: impl std::fmt::Display) -> Error {
    let fix = "copy the cluster's key file there, from another member or from your safe copy; \
               only the first member of a new archive needs a new key (kat-agent archive --help)";
    Fault::Key.error(format!("cannot use the key file {}: {why}", path.display()), fix)
}
