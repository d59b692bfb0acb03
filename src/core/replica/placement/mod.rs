//! Which voter leads: a leader hands over if another voter would commit clearly sooner.
//!
//! ```text
//!   probes ──▶ round_trips.rs ──▶ distances.rs ──▶ nearer.rs ─────┐
//!              own samples, and   commit time of                  ├──▶ transfers.rs
//!              the peers' reports each voter       slow_disk.rs ──┘
//! ```
//!
//! - A gain must be large, and must last. The leader is judged by its shortest round trips and a
//!   candidate by its latest ones, so noise never favours the candidate.
//! - A leader's own traffic does not make it look distant. The next leader would have that too.
//! - A leader that has given up leadership by itself declines it for an hour. So a transfer for
//!   distance never undoes an earlier one, whatever the reason for that was.
//! - A leader that the operator has chosen is not moved for distance within an hour.
//! - A distant voter campaigns late, and is the last choice as a successor.

pub(super) mod distances;
mod nearer;
mod requests;
pub(super) mod round_trips;
mod slow_disk;
pub(super) mod transfers;
