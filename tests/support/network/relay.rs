//! [`Relay`]: delays the packets between hosts, limits their rate, and loses some of them.
//!
//! The relay is a TAP device on the bridge. A host sends a packet to a hardware address that no
//! interface has, so the bridge gives it to all its ports, and the relay sends it on to the real
//! address. `tc netem` would do the same, but many kernels of virtual machines lack it.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tappers::Tap;

use crate::support::rng::Rng;

/// The hardware addresses of hosts begin so, and end with the number of the host.
pub(super) const DIRECT: [u8; 5] = [2, 0, 0, 0, 1];
/// The same for packets that go through the relay.
pub(super) const RELAYED: [u8; 5] = [2, 0, 0, 0, 2];
/// The sender of relayed packets. The bridge would look for the real sender here from then on.
const OWN: [u8; 6] = [2, 0, 0, 0, 3, 0];

/// How often the relay takes and sends packets.
const STEP: Duration = Duration::from_millis(1);
/// The longest wait for a link with a limited rate. A router drops further packets.
const QUEUEING_MAX: Duration = Duration::from_millis(100);
/// More than a frame of Ethernet has.
const FRAME_BYTES_MAX: usize = 2048;

/// What happens to the packets.
#[derive(Clone, Copy)]
pub(crate) struct Link {
    /// How long each packet takes at least.
    pub(crate) delay: Duration,
    /// How much longer it may take, so that later ones overtake it.
    pub(crate) jitter: Duration,
    /// So many of a thousand are lost.
    pub(crate) loss_per_mille: u64,
    /// The rate at which each host receives, if it is limited.
    pub(crate) bytes_per_second: Option<u32>,
}

impl Link {
    /// A round trip of 100 ms, and 10 Mbit/s.
    pub(crate) const DISTANT: Link = Link {
        delay: Duration::from_millis(50),
        jitter: Duration::ZERO,
        loss_per_mille: 0,
        bytes_per_second: Some(1_250_000),
    };
}

/// The thread that relays packets. It ends with the value.
pub(crate) struct Relay {
    stop: Sender<()>,
    thread: JoinHandle<usize>,
}

impl Relay {
    /// Relays the packets of a device that does not block.
    pub(super) fn start(tap: Tap, link: Link, rng: Rng) -> Relay {
        let (stop, stopped) = channel();
        Relay { stop, thread: thread::spawn(move || relay(&tap, link, rng, &stopped)) }
    }

    /// Loses the packets that are on their way, and returns how many have arrived.
    pub(crate) fn end(self) -> usize {
        drop(self.stop);
        self.thread.join().unwrap()
    }
}

fn relay(tap: &Tap, link: Link, mut rng: Rng, stopped: &Receiver<()>) -> usize {
    let mut waiting = BTreeMap::new();
    // The time from which the link to each host is free.
    let mut free_at = BTreeMap::new();
    let mut frame = [0; FRAME_BYTES_MAX];
    let mut delivered = 0;
    while stopped.recv_timeout(STEP) == Err(RecvTimeoutError::Timeout) {
        while let Ok(length) = tap.recv(&mut frame) {
            if !frame.starts_with(&RELAYED) || rng.chance(link.loss_per_mille) {
                continue;
            }
            let mut sent = Instant::now();
            if let Some(rate) = link.bytes_per_second {
                let free = free_at.entry(frame[5]).or_insert(sent);
                if sent + QUEUEING_MAX < *free {
                    continue;
                }
                sent = sent.max(*free) + Duration::from_secs(length as u64) / rate;
                *free = sent;
            }
            frame[..5].copy_from_slice(&DIRECT);
            frame[6..12].copy_from_slice(&OWN);
            waiting.insert(sent + link.delay + rng.time(link.jitter), frame[..length].to_vec());
        }
        while let Some(first) = waiting.first_entry().filter(|it| *it.key() <= Instant::now()) {
            delivered += usize::from(tap.send(&first.remove()).is_ok());
        }
    }
    delivered
}
