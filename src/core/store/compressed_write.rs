//! Compresses the large values of a put or a txn for the raft log, and restores them.
//!
//! ```text
//!   API thread of the proposer          applier of each member
//!   value ──▶ LZ4 block ──▶ log, peers ──┬─▶ decompress ──▶ row cache, watchers, CRC
//!                                        └─▶ add the key and the revisions ──▶ stored row
//! ```
//!
//! A value is therefore compressed once, on an API thread; those multiply with the cores. A value
//! that shrinks by less than an eighth stays in its put, and is stored uncompressed. So is a value
//! that was on its way into the log when the cluster moved to storage format 5.
//!
//! - The applier decompresses each value at once, instead of only for a reader. That costs much
//!   less than compressing, and in Kubernetes every member has watchers for the value anyway. Txns,
//!   the row cache and the watchers thus see only whole values.
//! - The request limit, quotas, admission and batches count the uncompressed size. The queues
//!   before the applier, and the retention of the log, count the compressed size. The applier's
//!   backlog and its flushes count at least a quarter of the uncompressed size.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::rows::codec::{LENGTH_PREFIX_BYTES, compress, decompress_into};
use super::rows::stored::{SPLIT_ROW_BYTES_MIN, ValueCompression};
use super::schema::COMPRESSED_LOG_FORMAT;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{PutRequest, TxnRequest};
use kat_proto::kat::log::CompressedWrite;
use kat_proto::kat::log::command::Request;
use kat_proto::kat::log::compressed_write::Write;

/// The LZ4 blocks of one command's decompressed values, which the store reuses for their rows.
///
/// A value is identified by its address. The map holds the value, so that address is not reused.
#[derive(Default)]
pub(super) struct ValueBlocks {
    by_address: BTreeMap<usize, (Bytes, Bytes)>,
    /// The memory of the values, which the next command reuses.
    buffer: BytesMut,
}

impl ValueBlocks {
    /// Decompresses `packed`, the field `values` of a `CompressedWrite`, into the puts of
    /// `request`, and forgets the blocks of the previous command. Returns `None` if a value is
    /// malformed or saves nothing, or if there is not one for each put.
    pub(super) fn restore(&mut self, request: &mut Request, packed: Vec<Bytes>) -> Option<()> {
        self.by_address.clear();
        if packed.is_empty() {
            return Some(());
        }

        let values = put_values(request);
        if values.len() != packed.len() {
            return None;
        }

        for (value, packed) in values.into_iter().zip(packed) {
            // A value that was not compressed is still in its put.
            if packed.is_empty() {
                continue;
            }

            // `decompress_into` also accepts uncompressed bytes, which are no block.
            let whole = decompress_into(packed.clone(), &mut self.buffer)?;
            if whole.len() <= packed.len() {
                return None;
            }
            *value = whole;

            // The put finds the block by its value's address, and need not compress the value
            // again.
            let block = packed.slice(LENGTH_PREFIX_BYTES..);
            self.by_address.insert(value.as_ptr().addr(), (value.clone(), block));
        }
        Some(())
    }

    /// Returns the outcome of the proposer's attempt to compress the value that `put` writes.
    pub(super) fn compression_of(
        &self,
        put: &PutRequest,
        storage_format: u32,
    ) -> ValueCompression<'_> {
        if put.ignore_value || put.value.len() < SPLIT_ROW_BYTES_MIN {
            return ValueCompression::Untried;
        }

        match self.by_address.get(&put.value.as_ptr().addr()) {
            Some((known, block)) if known.len() == put.value.len() => {
                ValueCompression::Block(block)
            }
            _ if COMPRESSED_LOG_FORMAT <= storage_format => ValueCompression::Useless,
            _ => ValueCompression::Untried,
        }
    }
}

/// Moves a put or a txn out of `request`, with its large values compressed. Returns `None`, and
/// changes nothing, if the request has no value that is large and compresses well.
pub(super) fn take_compressed(request: &mut Option<Request>) -> Option<CompressedWrite> {
    // Each put gets an element, which is empty if the value stays in the put.
    let compress_value = |value: &mut Bytes| {
        if SPLIT_ROW_BYTES_MIN <= value.len()
            && let Some(packed) = compress(value)
        {
            *value = Bytes::new();
            return packed;
        }
        Bytes::new()
    };
    let values = Vec::from_iter(put_values(request.as_mut()?).into_iter().map(compress_value));
    if values.iter().all(Bytes::is_empty) {
        return None;
    }

    let write = match request.take()? {
        Request::Put(put) => Write::Put(put),
        Request::Txn(txn) => Write::Txn(txn),
        _ => unreachable!("only puts and txns have values"),
    };
    Some(CompressedWrite { write: Some(write), values })
}

/// Returns the values of all puts of a request, in the order that `CompressedWrite` defines.
fn put_values(request: &mut Request) -> Vec<&mut Bytes> {
    let mut values = Vec::new();
    match request {
        Request::Put(put) => values.push(&mut put.value),
        Request::Txn(txn) => collect_put_values(txn, &mut values),
        _ => {}
    }
    values
}

fn collect_put_values<'a>(txn: &'a mut TxnRequest, values: &mut Vec<&'a mut Bytes>) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestPut(put)) => values.push(&mut put.value),
            // The nesting of txns is bounded.
            Some(Op::RequestTxn(nested)) => collect_put_values(nested, values),
            _ => {}
        }
    }
}
