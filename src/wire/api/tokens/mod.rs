//! Signed tokens: JSON web tokens that every member can verify by itself.
//!
//! `jwt.rs` makes and verifies them, `keys.rs` reads keys and makes signatures.

pub(super) mod jwt;
pub(super) mod keys;
