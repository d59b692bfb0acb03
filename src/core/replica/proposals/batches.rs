//! Packs the proposals of one turn into log entries.

use crate::replica::inbox::Proposal;
use crate::store;

/// The maximum bytes of commands in one batch, without compression: the applier holds all their
/// values in memory. A larger command gets a batch of its own.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Log entries that raft accepts or drops together.
pub(in crate::replica) struct ProposalBatch {
    /// One entry in kat's format, or one entry in etcd's format for each command.
    pub(in crate::replica) entries: Vec<Vec<u8>>,
    /// The local proposal ids of the commands, which identify their waiting callers.
    pub(in crate::replica) counts: Vec<u64>,
}

/// Packs proposals into batches in their order, and passes each batch to `take`.
pub(in crate::replica) fn pack_into_batches(
    proposals: Vec<Proposal>,
    mut take: impl FnMut(ProposalBatch),
) {
    let mut rest = proposals.into_iter();
    while let Some(first) = rest.as_slice().first() {
        // A batch has one format, and at least one proposal, however large that is.
        let is_etcd = first.is_etcd;
        let mut bytes = 0;
        let fits = |proposal: &&Proposal| {
            bytes += proposal.uncompressed_len;
            proposal.is_etcd == is_etcd && bytes <= BATCH_BYTES_MAX
        };
        let count = rest.as_slice().iter().take_while(fits).count().max(1);
        let counts = rest.as_slice()[..count].iter().map(|proposal| proposal.count).collect();

        let entries = if is_etcd {
            rest.by_ref().take(count).map(|proposal| proposal.command).collect()
        } else {
            let mut entry = begin_entry(&rest.as_slice()[..count]);
            for proposal in rest.by_ref().take(count) {
                entry.extend_from_slice(&proposal.command);
            }
            vec![entry]
        };
        take(ProposalBatch { entries, counts });
    }
}

/// Returns the start of the entry for `proposals`, with room for their commands.
fn begin_entry(proposals: &[Proposal]) -> Vec<u8> {
    let bytes = proposals.iter().map(|it| it.command.len()).sum();
    let uncompressed: usize = proposals.iter().map(|it| it.uncompressed_len).sum();
    let mut entry = store::begin_compressed_entry(uncompressed.saturating_sub(bytes));
    entry.reserve_exact(bytes);
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_kat_share_an_entry_and_those_of_etcd_do_not() {
        let proposals = [(true, 9), (true, 9), (false, 9), (false, 9), (false, BATCH_BYTES_MAX)];
        let proposal = |(count, (is_etcd, uncompressed_len))| Proposal {
            count,
            command: vec![0; 9],
            uncompressed_len,
            is_etcd,
            check: None,
        };
        let mut packed = Vec::new();
        pack_into_batches((1..).zip(proposals).map(proposal).collect(), |batch| {
            packed.push((batch.entries.len(), batch.counts));
        });
        assert_eq!(packed, [(2, vec![1, 2]), (1, vec![3, 4]), (1, vec![5])]);
    }

    #[test]
    fn an_entry_tells_its_size_without_compression() {
        let entry = |uncompressed_len| {
            let proposal = || Proposal {
                uncompressed_len,
                is_etcd: false,
                ..Proposal::of_etcd_entry(1, vec![0x12; 9])
            };
            let mut entries = Vec::new();
            pack_into_batches(vec![proposal(), proposal()], |batch| entries = batch.entries);
            entries.remove(0)
        };
        assert_eq!(entry(9), [store::begin_entry(), vec![0x12; 18]].concat());
        let sizes = [9, 5000].map(|it| store::uncompressed_entry_len(&entry(it)));
        assert_eq!(sizes, [2 + 18, 2 + 5 + 10_000]);
    }
}
