//! Packs the proposals of one turn into log entries.

use crate::replica::inbox::Proposal;
use crate::store;

/// The maximum bytes of commands in one batch. A larger command gets a batch of its own.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Log entries that raft accepts or drops together.
#[derive(Default)]
pub(in crate::replica) struct ProposalBatch {
    /// One entry in kat's format, or one entry in etcd's format for each command.
    pub(in crate::replica) entries: Vec<Vec<u8>>,
    /// The local proposal ids of the commands, which identify their waiting callers.
    pub(in crate::replica) counts: Vec<u64>,
    bytes: usize,
    is_etcd: bool,
}

/// Packs proposals into batches in their order, and passes each batch to `take`.
pub(in crate::replica) fn pack_into_batches(
    proposals: Vec<Proposal>,
    mut take: impl FnMut(ProposalBatch),
) {
    let mut left: usize = proposals.iter().map(|proposal| proposal.command.len()).sum();
    let mut batch =
        ProposalBatch { counts: Vec::with_capacity(proposals.len()), ..ProposalBatch::default() };
    for Proposal { count, command, is_etcd, .. } in proposals {
        let bytes = command.len();
        let fits = batch.bytes + bytes <= BATCH_BYTES_MAX && batch.is_etcd == is_etcd;
        if !fits && !batch.counts.is_empty() {
            take(std::mem::take(&mut batch));
        }
        match batch.entries.last_mut() {
            _ if is_etcd => batch.entries.push(command),
            Some(entry) => entry.extend_from_slice(&command),
            None => {
                let mut entry = store::begin_entry();
                entry.reserve_exact(left.min(BATCH_BYTES_MAX).max(bytes));
                entry.extend_from_slice(&command);
                batch.entries.push(entry);
            }
        }
        batch.counts.push(count);
        (batch.bytes, batch.is_etcd, left) = (batch.bytes + bytes, is_etcd, left - bytes);
    }
    if !batch.counts.is_empty() {
        take(batch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_kat_share_an_entry_and_those_of_etcd_do_not() {
        let proposals = [(true, 9), (true, 9), (false, 9), (false, 9), (false, BATCH_BYTES_MAX)];
        let proposal = |(count, (is_etcd, bytes))| Proposal {
            count,
            command: vec![0; bytes],
            is_etcd,
            check: None,
        };
        let mut packed = Vec::new();
        pack_into_batches((1..).zip(proposals).map(proposal).collect(), |batch| {
            packed.push((batch.entries.len(), batch.counts));
        });
        assert_eq!(packed, [(2, vec![1, 2]), (1, vec![3, 4]), (1, vec![5])]);
    }
}
