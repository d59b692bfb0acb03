//! [`PasswordCache`]: caches verified passwords, so that a repeated login needs no slow bcrypt
//! comparison.
//!
//! Clients log in with the same password repeatedly: all at once after a restart, after each change
//! of users or roles, and whenever a token expires. Only the first login needs the slow comparison,
//! which clients with wrong passwords may keep busy. The cache keeps a keyed hash of the password,
//! whose key is random and stays in this process. That hash covers the stored hash too, so a cached
//! password is invalid as soon as the password is changed.

use std::collections::BTreeMap;

use hmac::{Hmac, KeyInit as _, Mac as _};
use parking_lot::Mutex;
use sha2::Sha256;

/// The maximum number of users in the password cache. At this number the cache is cleared.
const CACHED_USERS_MAX: usize = 10_000;

/// The keyed hash of a password and its stored hash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint([u8; 32]);

/// A cache of verified passwords, as one keyed hash per user.
pub(crate) struct PasswordCache {
    key: [u8; 32],
    users: Mutex<BTreeMap<String, Fingerprint>>,
}

impl PasswordCache {
    /// Creates an empty cache with a random HMAC key.
    pub(crate) fn new() -> PasswordCache {
        let mut key = [0; 32];
        getrandom::fill(&mut key).expect("the system has random numbers");
        PasswordCache { key, users: Mutex::default() }
    }

    /// Returns the HMAC of a password together with the user's stored bcrypt hash.
    pub(crate) fn fingerprint(&self, password: &[u8], stored_hash: &[u8]) -> Fingerprint {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.key).expect("any length will do");
        mac.update(&(stored_hash.len() as u64).to_be_bytes());
        mac.update(stored_hash);
        mac.update(password);
        Fingerprint(mac.finalize().into_bytes().into())
    }

    /// Whether this password fingerprint has already been verified for the user.
    pub(crate) fn is_verified(&self, user: &str, fingerprint: Fingerprint) -> bool {
        self.users.lock().get(user) == Some(&fingerprint)
    }

    /// Caches the fingerprint of a verified password.
    pub(crate) fn insert_verified(&self, user: String, fingerprint: Fingerprint) {
        let mut users = self.users.lock();
        if users.len() >= CACHED_USERS_MAX {
            users.clear();
        }
        users.insert(user, fingerprint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_known_until_its_stored_hash_changes() {
        let known = PasswordCache::new();
        let right = known.fingerprint(b"secret", b"hash");
        assert!(!known.is_verified("alice", right));
        known.insert_verified("alice".into(), right);
        assert!(known.is_verified("alice", known.fingerprint(b"secret", b"hash")));
        assert!(!known.is_verified("bob", right));
        for (password, hash) in [("secre", "hash"), ("secret", "hasi"), ("ecret", "hashs")] {
            assert!(
                !known
                    .is_verified("alice", known.fingerprint(password.as_bytes(), hash.as_bytes()))
            );
        }
        let other = PasswordCache::new();
        assert!(other.fingerprint(b"secret", b"hash") != right);
    }
}
