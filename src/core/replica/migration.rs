//! [`EtcdMigrationState`]: the request ids of entries in etcd's format, and a handle of the log.

use std::sync::{Arc, Weak};

use sha2::{Digest as _, Sha256};

use crate::engine::Engine;
use kat_proto::ids::MemberId;

/// The low 48 bits of an etcd request id, which hold a counter.
const REQUEST_ID_COUNTER_MASK: u64 = (1 << 48) - 1;

/// The state that a member needs only during a migration from etcd.
pub(super) struct EtcdMigrationState {
    /// The etcd request id that corresponds to local proposal id 0. etcd gives a result to any
    /// caller that waits under the same id, so ids begin with the low 16 bits of the member id, and
    /// their counter starts at a different offset after each restart.
    first_id: u64,
    /// The raft log's engine. Weak, so that a stopped member's handle does not keep it locked.
    pub(super) log: Weak<dyn Engine>,
}

impl EtcdMigrationState {
    pub(super) fn new(member: MemberId, boot: u64, log: &Arc<dyn Engine>) -> EtcdMigrationState {
        let hash = Sha256::digest([member.0, boot].map(u64::to_be_bytes).concat());
        let offset = hash.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
        EtcdMigrationState {
            first_id: member.0 << 48 | offset & REQUEST_ID_COUNTER_MASK,
            log: Arc::downgrade(log),
        }
    }

    pub(super) fn etcd_request_id(&self, count: u64) -> u64 {
        self.first_id & !REQUEST_ID_COUNTER_MASK
            | self.first_id.wrapping_add(count) & REQUEST_ID_COUNTER_MASK
    }

    pub(super) fn proposal_number_of(&self, request_id: u64) -> Option<u64> {
        let is_own = (request_id ^ self.first_id) & !REQUEST_ID_COUNTER_MASK == 0;
        is_own.then(|| request_id.wrapping_sub(self.first_id) & REQUEST_ID_COUNTER_MASK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::FAMILIES;
    use crate::engine::{self, Memory};

    #[test]
    fn a_request_id_names_its_member_and_its_boot() {
        let log: Arc<dyn Engine> =
            Arc::new(Memory::new(engine::Options { families: FAMILIES, wal: true }));
        let of = |member, boot| EtcdMigrationState::new(MemberId(member), boot, &log);
        let mut own = of(0xab_1234, 1);
        assert_eq!(own.etcd_request_id(7) >> 48, 0x1234);
        assert_eq!(own.proposal_number_of(own.etcd_request_id(7)), Some(7));
        assert_eq!(own.proposal_number_of(of(0xab_1235, 1).etcd_request_id(7)), None);
        for other in [of(0xab_1234, 2), of(0xcd_1234, 1)] {
            assert!(
                own.proposal_number_of(other.etcd_request_id(7))
                    .is_some_and(|count| count > 1 << 32)
            );
        }
        own.first_id |= REQUEST_ID_COUNTER_MASK;
        assert_eq!(
            (own.etcd_request_id(7) >> 48, own.proposal_number_of(own.etcd_request_id(7))),
            (0x1234, Some(7))
        );
    }
}
