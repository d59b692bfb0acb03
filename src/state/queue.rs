//! [`CandidateQueue`]: the candidates of an election or a lock, with the keys of Go's `concurrency`
//! package.
//!
//! A candidate writes `NAME/LEASE` with its lease, and the oldest key wins. Keys without a lease,
//! and keys of a nested name such as `NAME/a`, are not candidates. Go's package would wait for
//! those keys too, possibly for ever.

use std::collections::BTreeMap;

use etcd_client::{Compare as Check, CompareOp, GetOptions, KeyValue, Txn, TxnOp};

use crate::connection::Connection;
use crate::error::Result;
use crate::keys::header_revision;
use crate::route::EndpointClients;
use kat_proto::ids::{LeaseId, Revision};

/// An election's leader, as read from its election key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The leader's name.
    pub id: String,
    /// The election key.
    pub key: String,
    /// The revision that created the election key. It distinguishes two terms of the same leader.
    pub create_revision: Revision,
}

/// The candidates of an election or a lock, at one revision.
#[derive(Default)]
pub(crate) struct CandidateQueue {
    pub(crate) prefix: String,
    pub(crate) revision: Revision,
    candidates: BTreeMap<String, Leader>,
    /// The keys that had no lease or were not UTF-8 when the queue was read.
    strays: Vec<KeyValue>,
}

impl CandidateQueue {
    /// Reads the candidates under `prefix` from the store, at revision `at`; 0 means the current
    /// revision.
    pub(crate) async fn fetch_at_revision(
        connection: &Connection,
        prefix: &str,
        at: Revision,
    ) -> Result<CandidateQueue> {
        let call = |mut clients: EndpointClients| async move {
            clients.kv.get(prefix, Some(GetOptions::new().with_prefix().with_revision(at.0))).await
        };
        let mut response =
            connection.send_read(&format!("read the queue {prefix:?}"), call).await?;

        let revision = if at.0 == 0 { header_revision(response.header()) } else { at };
        let mut queue =
            CandidateQueue { prefix: prefix.to_owned(), revision, ..CandidateQueue::default() };
        for kv in response.take_kvs() {
            // A key without a lease or a UTF-8 name is no candidate, and is kept apart as a stray.
            if kv.lease() == 0 || kv.key_str().is_err() {
                queue.strays.push(kv);
            } else {
                queue.apply_key_change(
                    kv.key(),
                    kv.value(),
                    LeaseId(kv.lease()),
                    Revision(kv.create_revision()),
                );
            }
        }
        Ok(queue)
    }

    /// Updates the queue with the new state of a key. A deleted key has lease 0.
    pub(crate) fn apply_key_change(
        &mut self,
        key: &[u8],
        value: &[u8],
        lease: LeaseId,
        create_revision: Revision,
    ) {
        let Ok(key) = str::from_utf8(key).map(str::to_owned) else { return };
        if lease.0 == 0 || key.strip_prefix(&self.prefix).is_none_or(|it| it.contains('/')) {
            self.candidates.remove(&key);
        } else {
            let id = String::from_utf8_lossy(value).into_owned();
            self.candidates.insert(key.clone(), Leader { id, key, create_revision });
        }
    }

    pub(crate) fn leader(&self) -> Option<Leader> {
        self.candidates.values().min_by_key(|it| it.create_revision).cloned()
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Leader> {
        self.candidates.get(key)
    }

    /// Returns the candidate directly before `own` in the queue.
    pub(crate) fn predecessor_of(&self, own: &Leader) -> Option<&Leader> {
        let earlier =
            self.candidates.values().filter(|it| it.create_revision < own.create_revision);
        earlier.max_by_key(|it| it.create_revision)
    }

    /// Deletes the keys under the election's prefix that have no lease or are not UTF-8, unless
    /// they have changed since the queue was read.
    pub(crate) async fn delete_non_candidate_keys(&self, connection: &Connection) -> Result<()> {
        for kv in &self.strays {
            let call = |mut clients: EndpointClients| async move {
                let txn = Txn::new()
                    .when([Check::mod_revision(kv.key(), CompareOp::Equal, kv.mod_revision())])
                    .and_then([TxnOp::delete(kv.key(), None)]);
                clients.kv.txn(txn).await
            };
            if connection.send_read("remove a stray election key", call).await?.succeeded() {
                let key = String::from_utf8_lossy(kv.key());
                let event = "stray_election_key";
                tracing::warn!(event, %key, "removed an election key that no agent wrote");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_candidate_leads_whatever_its_key() {
        let [first, second, third] = [("b", 4), ("c", 5), ("a", 6)].map(|(key, created)| Leader {
            id: String::new(),
            key: key.into(),
            create_revision: Revision(created),
        });
        let candidates = [&first, &second, &third].map(|it| (it.key.clone(), it.clone())).into();
        let queue = CandidateQueue { candidates, ..CandidateQueue::default() };
        assert_eq!(
            (queue.predecessor_of(&first), queue.predecessor_of(&third)),
            (None, Some(&second))
        );
        assert_eq!(queue.leader(), Some(first));
    }
}
