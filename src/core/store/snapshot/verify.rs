//! Verifies the SHA-256 at the end of a snapshot file.

use std::io::{self, Read, Seek, SeekFrom};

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
    let bytes = file.seek(SeekFrom::End(0)).map_err(bad_snapshot_error)?;
    if bytes % DATABASE_ALIGNMENT_BYTES != SHA256_BYTES {
        return Ok(false);
    }

    let hash = hash_start_of_file(&mut file, bytes - SHA256_BYTES).map_err(bad_snapshot_error)?;
    let mut expected = Vec::new();
    file.read_to_end(&mut expected).map_err(bad_snapshot_error)?;
    if expected != hash {
        return Err(bad_snapshot_error(malformed_error("its content does not match its hash")));
    }
    Ok(true)
}

/// Returns the SHA-256 of a file's first `bytes` bytes, and leaves the file's position after them.
fn hash_start_of_file(file: &mut (impl Read + Seek), bytes: u64) -> io::Result<[u8; 32]> {
    file.seek(SeekFrom::Start(0))?;
    let mut content = file.take(bytes);
    let mut hash = Sha256::default();
    let mut chunk = vec![0; 64 << 10];
    loop {
        match content.read(&mut chunk)? {
            0 => return Ok(hash.finish()),
            length => hash.update(&chunk[..length]),
        }
    }
}
