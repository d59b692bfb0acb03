//! [`KnownPasswords`]: remembers right passwords, so that a repeated login needs no slow
//! comparison.
//!
//! Clients log in with the same password again and again: after a restart all at once,
//! after each change of the accounts, and whenever a token expires. Only the first login
//! needs the slow comparison, which clients with wrong passwords may keep busy. A keyed
//! hash of the password is kept; its key is random and stays in this process. It covers the
//! stored hash too, so a password is forgotten as soon as it is changed.

use std::collections::BTreeMap;

use hmac::{Hmac, KeyInit as _, Mac as _};
use parking_lot::Mutex;
use sha2::Sha256;

/// Users whose passwords are remembered; beyond that, all are forgotten.
const USERS_MAX: usize = 10_000;

/// The keyed hash of a password and its stored hash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint([u8; 32]);

/// The remembered passwords, by user.
pub(crate) struct KnownPasswords {
    key: [u8; 32],
    users: Mutex<BTreeMap<String, Fingerprint>>,
}

impl KnownPasswords {
    /// No passwords yet.
    pub(crate) fn new() -> KnownPasswords {
        let mut key = [0; 32];
        getrandom::fill(&mut key).expect("the system has random numbers");
        KnownPasswords { key, users: Mutex::default() }
    }

    /// The keyed hash of a password.
    pub(crate) fn fingerprint(&self, password: &[u8], stored_hash: &[u8]) -> Fingerprint {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.key).expect("any length will do");
        mac.update(&(stored_hash.len() as u64).to_be_bytes());
        mac.update(stored_hash);
        mac.update(password);
        Fingerprint(mac.finalize().into_bytes().into())
    }

    /// Whether a user's password was right before.
    pub(crate) fn holds(&self, user: &str, fingerprint: Fingerprint) -> bool {
        self.users.lock().get(user) == Some(&fingerprint)
    }

    /// Remembers a password that was right.
    pub(crate) fn remember(&self, user: String, fingerprint: Fingerprint) {
        let mut users = self.users.lock();
        if users.len() >= USERS_MAX {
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
        let known = KnownPasswords::new();
        let right = known.fingerprint(b"secret", b"hash");
        assert!(!known.holds("alice", right));
        known.remember("alice".into(), right);
        assert!(known.holds("alice", known.fingerprint(b"secret", b"hash")));
        assert!(!known.holds("bob", right));
        for (password, hash) in [("secre", "hash"), ("secret", "hasi"), ("ecret", "hashs")] {
            assert!(!known.holds("alice", known.fingerprint(password.as_bytes(), hash.as_bytes())));
        }
        let other = KnownPasswords::new();
        assert!(other.fingerprint(b"secret", b"hash") != right);
    }
}
