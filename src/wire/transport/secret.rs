//! [`Proof`]: the state with which `proof.rs` verifies members.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use kat_proto::ids::MemberId;

/// The secret of this process, and the confirmed hash of each other member.
pub(super) struct Proof {
    pub(super) secret: String,
    pub(super) confirmed: Mutex<BTreeMap<MemberId, String>>,
}

impl Proof {
    pub(super) fn new() -> Proof {
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).expect("the system has random numbers");
        Proof { secret: hex::encode(secret), confirmed: Mutex::default() }
    }
}
