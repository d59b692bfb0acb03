//! Watchers: delivers the events of keys to the clients that watch them.
//!
//! The hub ([`Watchers`]) gets every revision from the applier, and knows the watchers of each key
//! and range. It keeps the changes that any watcher wants in one ring buffer, and posts a note, the
//! notification (watcher, revision), to the mailbox of each affected stream. A [`WatchStream`]
//! takes its notifications on its own task, and builds responses from them.
//!
//! ```text
//!  applier ── publish ──▶ index: who wants this key? ── note ──▶ mailbox ─┐
//!                │                                                        ▼
//!                └─ changes ──▶ ring (bounded in bytes) ◀── looks up ─ WatchStream ──▶ client
//!                                                                         │
//!                               Reader::history ◀── what is not there ────┘
//! ```
//!
//! - If a note's changes were evicted from the ring buffer, or its mailbox was full, that one
//!   watcher reads the store's history; no other watcher is affected.
//! - A watcher is *synced* when it is in the index and all earlier events were delivered, and
//!   *behind* when it reads history. It enters the index first and then closes the gap, so no event
//!   is missed. It skips the revisions that it already has, so no event is sent twice.
//! - One task sends all responses of a stream, in order: a progress response comes after all events
//!   up to its revision.
//! - When permissions are reduced, the affected streams check all their watchers before they send
//!   any later event, and cancel the watchers that have lost access.
//! - The hub's lock is never held during a read of history or a wait.
//! - History is read on other threads than those of the connections (`reading.rs`), a few slices at
//!   a time.
//! - Watchers of one event share its bytes. Events that get no memory (`batch.rs`) stay in the
//!   store until they are sent (`outgoing.rs`).

mod batch;
mod delivery;
mod fragments;
mod holder;
mod hub;
mod index;
mod leaving;
mod mailbox;
mod outgoing;
mod prefetch;
mod progress;
mod published;
mod ranges;
mod reading;
mod stream;
#[cfg(test)]
mod tests;
mod watcher;

pub use self::holder::WatchOwner;
pub use self::hub::Watchers;
pub use self::outgoing::OutgoingResponse;
pub use self::stream::{WatchOptions, WatchStream};
