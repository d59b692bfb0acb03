//! [`Sha256`]: the hash of a whole snapshot file.
//!
//! It uses `ring`, which is about twice as fast as `sha2` on a CPU without SHA instructions.

use ring::digest::{Context, SHA256};

/// A SHA-256 hash that is being computed.
#[derive(Clone)]
pub struct Sha256(Context);

impl Default for Sha256 {
    fn default() -> Sha256 {
        Sha256(Context::new(&SHA256))
    }
}

impl Sha256 {
    /// Adds `bytes` to the hashed data.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the hash of all data.
    pub fn finish(self) -> [u8; 32] {
        self.0.finish().as_ref().try_into().expect("a SHA-256 hash has 32 bytes")
    }
}
