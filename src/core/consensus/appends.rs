//! [`merge_appends`]: merges consecutive append messages to the same member into one message.
//!
//! raft sends an append to every member after each proposal, and after each acknowledgement that
//! advances the commit index. Every append costs the follower a write and an acknowledgement. One
//! append per member and batch of output is enough, because an acknowledgement also covers all
//! earlier entries. raft can merge appends itself, but 0.7 does not check that an append begins
//! where the previous one ended.

use kat_proto::kat::peer::{Message, MessageType};

/// Merges consecutive appends to the same member, up to `bytes_max` bytes of entries per message.
/// All other messages keep their order.
pub(super) fn merge_appends(messages: Vec<Message>, bytes_max: u64) -> Vec<Message> {
    let mut joined: Vec<Message> = Vec::with_capacity(messages.len());
    for message in messages {
        let last = joined.iter_mut().rfind(|last| last.to == message.to && is_append(last));
        match last.filter(|last| continues_append(last, &message)) {
            Some(last) if entry_data_bytes(last) + entry_data_bytes(&message) <= bytes_max => {
                last.entries.extend(message.entries);
                last.commit = message.commit;
            }
            _ => joined.push(message),
        }
    }
    joined
}

fn is_append(message: &Message) -> bool {
    message.r#type() == MessageType::MsgAppend
}

/// Whether `message` is an append that begins where the append `last` ends.
fn continues_append(last: &Message, message: &Message) -> bool {
    let end = last.entries.last().map_or((last.log_term, last.index), |end| (end.term, end.index));
    is_append(message)
        && message.term == last.term
        && (message.log_term, message.index) == end
        && message.commit >= last.commit
}

fn entry_data_bytes(message: &Message) -> u64 {
    message.entries.iter().map(|entry| entry.data.len() as u64).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_proto::kat::peer::Entry;

    /// Returns an append of one-byte entries after `index`, all of term 2.
    fn append(to: u64, index: u64, entries: u64, commit: u64) -> Message {
        let entry = |index| Entry { term: 2, index, data: vec![0].into(), ..Entry::default() };
        Message {
            r#type: MessageType::MsgAppend.into(),
            to,
            term: 2,
            log_term: 2,
            index,
            entries: (index + 1..=index + entries).map(entry).collect(),
            commit,
            ..Message::default()
        }
    }

    #[test]
    fn appends_that_follow_one_another_are_joined() {
        let other = Message { to: 7, ..Message::default() };
        let messages = vec![
            append(7, 10, 2, 9),
            append(8, 10, 2, 9),
            other.clone(),
            append(7, 12, 0, 10),
            append(7, 12, 1, 10),
            append(8, 12, 1, 11),
        ];
        let joined = vec![append(7, 10, 3, 10), append(8, 10, 3, 11), other];
        assert_eq!(merge_appends(messages, 3), joined);
    }

    #[test]
    fn others_stay_apart() {
        let later_term = Message { term: 3, ..append(7, 12, 1, 9) };
        for second in [append(7, 11, 1, 9), append(7, 13, 1, 9), append(7, 12, 2, 9), later_term] {
            let messages = vec![append(7, 10, 2, 9), second];
            assert_eq!(merge_appends(messages.clone(), 3), messages);
        }
    }
}
