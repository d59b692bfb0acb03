//! Checks that no acknowledged write is lost: each member has it at its revision until a
//! compaction.

use kat_core::store::{Reader, Rejection};
use kat_proto::etcdserverpb::RangeRequest;

use super::linear::Value;
use crate::requests::text;

/// The changes that were acknowledged.
#[derive(Default)]
pub struct Kept(Vec<Change>);

struct Change {
    key: Vec<u8>,
    revision: i64,
    value: Option<Value>,
}

impl Kept {
    /// A client was told that `key` holds `value` since `revision`.
    pub fn on_change(&mut self, key: &[u8], revision: i64, value: Option<Value>) {
        self.0.push(Change { key: key.to_vec(), revision, value });
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether a member has all of them.
    pub fn check(&self, reader: &Reader) -> Result<(), String> {
        for Change { key, revision, value } in &self.0 {
            let request = RangeRequest {
                key: key.clone().into(),
                revision: *revision,
                ..RangeRequest::default()
            };
            let found = match reader.range(&request) {
                Ok(response) => response.kvs.into_iter().next(),
                Err(Rejection::Compacted { .. }) => continue,
                Err(why) => return Err(format!("reading at revision {revision}: {why}")),
            };
            let expected = value.map(|value| (text(value), *revision));
            let found = found.map(|kv| (kv.value.to_vec(), kv.mod_revision));
            if found != expected {
                let key = String::from_utf8_lossy(key);
                return Err(format!("{key} was set to {expected:?}, now holds {found:?}"));
            }
        }
        Ok(())
    }
}
