//! Verifies the SHA-256 at the end of a snapshot file.

use std::io::{Read, Seek, SeekFrom};

use super::import::bad_snapshot_error;
use super::sha256::Sha256;
use crate::engine::bolt::malformed_error;
use crate::store::outcome::StoreDamage;

/// The size of an etcd database file is a multiple of this many bytes. A snapshot file has an
/// appended hash if its size leaves a remainder of 32 bytes.
const DATABASE_ALIGNMENT_BYTES: u64 = 512;
/// The length of a SHA-256.
const SHA256_BYTES: u64 = 32;

/// Verifies a snapshot against the SHA-256 that `etcdctl snapshot save` appends to the file.
/// Returns false if the file has no hash, as in a copy of a member's database.
///
/// # Errors
/// Fails if the file cannot be read, or does not match its hash.
pub fn verify_snapshot(mut file: impl Read + Seek) -> Result<bool, StoreDamage> {
    let mut hashes = || {
        let bytes = file.seek(SeekFrom::End(0))?;
        if bytes % DATABASE_ALIGNMENT_BYTES != SHA256_BYTES {
            return Ok(None);
        }
        file.seek(SeekFrom::Start(0))?;
        let mut content = (&mut file).take(bytes - SHA256_BYTES);
        let mut hash = Sha256::default();
        let mut piece = vec![0; 64 << 10];
        loop {
            match content.read(&mut piece)? {
                0 => break,
                length => hash.update(&piece[..length]),
            }
        }
        let mut expected = Vec::new();
        file.read_to_end(&mut expected)?;
        Ok(Some((hash.finish().to_vec(), expected)))
    };
    match hashes().map_err(bad_snapshot_error)? {
        None => Ok(false),
        Some((hash, expected)) if hash == expected => Ok(true),
        Some(_) => Err(bad_snapshot_error(malformed_error("its content does not match its hash"))),
    }
}
