//! The limit of the rows in `reads.rs`: the CPU time that this machine needs for only the work that
//! no server with kat's storage format can avoid.
//!
//! One thread reads each value from a file in the page cache, and decompresses it. It then hashes
//! and encrypts batches of values, and sends them to a thread that discards them.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context, Result};
use bytes::Bytes;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{self, SHA256};

use crate::cores;

/// The bytes that one system call sends, at least.
const BATCH_BYTES: usize = 64 << 10;

/// The steps of a read, besides reading and sending.
#[derive(Clone, Copy)]
pub(crate) struct Work {
    decompresses: bool,
    hashes: bool,
    encrypts: bool,
}

impl Work {
    /// A list of values that do not compress, without TLS.
    pub(crate) const PLAIN_LIST: Work =
        Work { decompresses: false, hashes: false, encrypts: false };
    /// A list of pods, with TLS.
    pub(crate) const LIST: Work = Work { decompresses: true, encrypts: true, ..Work::PLAIN_LIST };
    /// A snapshot of pods, with TLS.
    pub(crate) const SNAPSHOT: Work = Work { hashes: true, ..Work::LIST };
}

/// A value in the file.
struct StoredValue {
    offset: u64,
    stored_bytes: usize,
    whole_bytes: usize,
}

/// Stores `count` of the `values` in `folder`, and returns the CPU time to send one, in µs.
pub(crate) fn cpu_micros_each(
    folder: &Path,
    values: &[Bytes],
    count: usize,
    work: Work,
) -> Result<f64> {
    let file = tempfile::tempfile_in(folder)?;
    let stored = store(&file, values, count, work)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let socket = TcpStream::connect(listener.local_addr()?)?;
    let (mut receiver, _) = listener.accept()?;

    std::thread::scope(|scope| {
        scope.spawn(move || {
            cores::pin_client_thread().ok();
            let mut buffered = io::BufReader::with_capacity(4 * BATCH_BYTES, &mut receiver);
            io::copy(&mut buffered, &mut io::sink())
        });
        let before = thread_cpu_nanos()?;
        send(&file, &stored, socket, work)?;
        Ok((thread_cpu_nanos()? - before) / 1e3 / count as f64)
    })
}

fn store(mut file: &File, values: &[Bytes], count: usize, work: Work) -> Result<Vec<StoredValue>> {
    let pack = |value: &Bytes| match work.decompresses {
        true => lz4::block::compress(value, None, false),
        false => Ok(value.to_vec()),
    };
    let packed = values.iter().map(pack).collect::<io::Result<Vec<_>>>()?;

    let mut stored = Vec::new();
    let mut offset = 0;
    for (value, packed) in values.iter().zip(&packed).cycle().take(count) {
        file.write_all(packed)?;
        stored.push(StoredValue { offset, stored_bytes: packed.len(), whole_bytes: value.len() });
        offset += packed.len() as u64;
    }
    Ok(stored)
}

fn send(file: &File, stored: &[StoredValue], mut socket: TcpStream, work: Work) -> Result<()> {
    let key = UnboundKey::new(&AES_128_GCM, &[0; 16]).ok().context("the key is refused")?;
    let key = LessSafeKey::new(key);
    let mut hash = digest::Context::new(&SHA256);
    let mut packed = vec![0; BATCH_BYTES];
    let mut batch = vec![0; 2 * BATCH_BYTES];
    let mut filled = 0;

    for value in stored {
        let whole = &mut batch[filled..filled + value.whole_bytes];
        if work.decompresses {
            let packed = &mut packed[..value.stored_bytes];
            file.read_exact_at(packed, value.offset)?;
            lz4::block::decompress_to_buffer(packed, Some(whole.len().try_into()?), whole)?;
        } else {
            file.read_exact_at(whole, value.offset)?;
        }
        filled += value.whole_bytes;
        if filled < BATCH_BYTES {
            continue;
        }

        let full = &mut batch[..std::mem::take(&mut filled)];
        if work.hashes {
            hash.update(full);
        }
        if work.encrypts {
            // The receiver discards the bytes, so the nonce may repeat.
            let nonce = Nonce::assume_unique_for_key([0; 12]);
            let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), full);
            tag.map(drop).ok().context("the encryption has failed")?;
        }
        socket.write_all(full)?;
    }
    Ok(socket.write_all(&batch[..filled])?)
}

/// Returns the CPU time that this thread has used.
pub(crate) fn thread_cpu_nanos() -> Result<f64> {
    let figures = fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(figures.split(' ').next().context("the kernel reports no CPU time")?.parse()?)
}
