//! [`ByteCounter`]: counts the bytes of the gRPC messages in a body.
//!
//! As in etcd, the prefixes of messages and the frames of HTTP/2 do not count. A compressed
//! message counts with its compressed size.

use prometheus::IntCounter;

use crate::api::memory::chunks::GRPC_PREFIX_BYTES;

/// Counts the message bytes of one gRPC body, whose chunks may end anywhere in a message.
pub(crate) struct ByteCounter {
    counter: IntCounter,
    /// The number of bytes of the current message's prefix that have been seen.
    prefix_len: usize,
    /// The bytes left of the current message, or its partial length while its prefix is being read.
    left: u32,
    /// The length of the longest message so far, in bytes, and whether any message was compressed.
    pub(crate) longest: u32,
    pub(crate) has_compressed: bool,
}

impl ByteCounter {
    /// Creates a counter for a new body, which adds its message bytes to the metric `counter`.
    pub(crate) fn new(counter: &IntCounter) -> ByteCounter {
        ByteCounter {
            counter: counter.clone(),
            prefix_len: 0,
            left: 0,
            longest: 0,
            has_compressed: false,
        }
    }

    /// Counts the next chunk.
    pub(crate) fn count(&mut self, mut chunk: &[u8]) {
        let mut bytes = 0;
        while let Some((first, rest)) = chunk.split_first() {
            if self.prefix_len < GRPC_PREFIX_BYTES {
                // The first byte of a prefix is 1 if the message is compressed.
                self.has_compressed |= self.prefix_len == 0 && *first == 1;
                // The four bytes of the length shift out the flag for compression.
                self.left = self.left << 8 | u32::from(*first);
                self.prefix_len += 1;
                chunk = rest;
            } else {
                self.longest = self.longest.max(self.left);
                let taken = u32::try_from(chunk.len()).unwrap_or(u32::MAX).min(self.left);
                self.left -= taken;
                bytes += u64::from(taken);
                chunk = &chunk[taken as usize..];
            }

            // The message is complete, so the next byte begins a prefix.
            if self.prefix_len == GRPC_PREFIX_BYTES && self.left == 0 {
                self.prefix_len = 0;
            }
        }

        self.counter.inc_by(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_count_without_their_prefixes_in_chunks_of_any_size() {
        let body = [&b"\0\0\0\0\x02ab\0\0\0\0\0\x01\0\0\x01\x01"[..], &[0; 257]].concat();
        for size in 1..=body.len() {
            let counter = IntCounter::new("bytes", "Bytes.").unwrap();
            let mut bytes = ByteCounter::new(&counter);
            body.chunks(size).for_each(|chunk| bytes.count(chunk));
            assert_eq!(counter.get(), 259, "{size}");
        }
    }
}
