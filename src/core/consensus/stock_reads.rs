//! [`EtcdReadIndexPrefixer`]: makes the read requests of stock etcd unique on a leader.
//!
//! raft identifies a round of heartbeats by the context of its read request. etcd before 3.6.9
//! repeats a context when it retries, so a late heartbeat response could confirm newer reads.

use bytes::Bytes;

use kat_proto::kat::peer::{Message, MessageType};

/// The length in bytes of kat's own ReadIndex contexts, which are already unique.
const KAT_READ_CONTEXT_BYTES: usize = 24;
/// The length in bytes of the prefix for etcd's contexts: member id, boot number, a counter, and
/// one byte that makes the result longer than kat's own contexts.
const READ_CONTEXT_PREFIX_BYTES: usize = KAT_READ_CONTEXT_BYTES + 1;

/// Makes the ReadIndex contexts of stock etcd followers unique by prefixing them. The field counts
/// the requests that were prefixed since this member started.
#[derive(Default)]
pub(super) struct EtcdReadIndexPrefixer(u64);

impl EtcdReadIndexPrefixer {
    /// Prefixes the context of a read request that a leader has received from stock etcd.
    pub(super) fn add_context_prefix(&mut self, asker: (u64, u64), message: &mut Message) {
        let (member, boot) = asker;
        if let Some(context) = read_index_context_mut(message, MessageType::MsgReadIndex)
            && context.len() != KAT_READ_CONTEXT_BYTES
        {
            self.0 += 1;
            let prefix = [member, boot, self.0].map(u64::to_be_bytes).concat();
            *context = [&prefix[..], &[0], &context[..]].concat().into();
        }
    }
}

/// Removes the prefix from the context of a ReadIndex response. Other messages are unchanged.
pub(super) fn strip_context_prefix(mut message: Message) -> Message {
    if let Some(context) = read_index_context_mut(&mut message, MessageType::MsgReadIndexResp)
        && context.len() >= READ_CONTEXT_PREFIX_BYTES
    {
        *context = context.slice(READ_CONTEXT_PREFIX_BYTES..);
    }
    message
}

fn read_index_context_mut(message: &mut Message, kind: MessageType) -> Option<&mut Bytes> {
    if message.r#type() != kind {
        return None;
    }
    Some(&mut message.entries.first_mut()?.data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_proto::kat::peer::Entry;

    fn request(context: &'static [u8]) -> Message {
        let entries = vec![Entry { data: context.into(), ..Entry::default() }];
        Message { r#type: MessageType::MsgReadIndex.into(), entries, ..Message::default() }
    }

    #[test]
    fn a_repeated_context_becomes_unique_and_is_given_back() {
        let mut reads = EtcdReadIndexPrefixer::default();
        let [mut first, mut second, mut own] = [&[7; 8][..], &[7; 8], &[7; 24]].map(request);
        for message in [&mut first, &mut second, &mut own] {
            reads.add_context_prefix((1, 1), message);
        }
        assert_ne!(first, second);
        assert_eq!(own, request(&[7; 24]));
        for (mut response, length) in [(first, 8), (own, 24)] {
            response.set_type(MessageType::MsgReadIndexResp);
            assert_eq!(strip_context_prefix(response).entries[0].data, vec![7; length]);
        }
    }
}
