//! Repairs a damaged member without an operator.
//!
//! ```text
//!   a scrub or a transfer ─ report ─ its turn ─┐
//!   a read crashes ────────────────────────────┴─ damage.json ─ restart ─┐
//!   a start finds damage ────────────────────────────────────────────────┴─ repair ─ open
//! ```
//!
//! A repair runs during startup, while the member is closed: it neither serves nor votes. So a kill
//! or a power cut needs no separate code path: the next start resumes the repair.
//!
//! A member whose read meets damage stops serving at once. A member that finds damage in a scrub, a
//! backup or a transfer keeps voting until its turn, because its exit could cost the quorum. If
//! that repair fails and the store still opens, the member serves again, and retries in an hour.
//!
//! A member whose disk has no space for a snapshot beside its stale store goes through the same
//! steps: only a closed member can delete its store to make space for the new one.
//!
//! A repair of the store keeps the member's id, term and vote. The log keeps all entries if it has
//! the last entry of the new store; otherwise it begins after the store, as after a snapshot.
//!
//! - `procedure.rs`: all steps of a repair, in their order. Begin here.
//! - `leaving.rs`, `sources.rs`, `claim.rs`: waiting to close, for a store, and for a new id.
//! - `running.rs`: the tasks of a running member.
//! - `called.rs`: stops a member that has begun a new cluster beside its old one.
//! - `repairer.rs`: the setting, the record, and the limit of two repairs in a day.
//! - `files.rs`: the contents of the side files.

mod called;
mod claim;
mod files;
mod leaving;
mod procedure;
mod repairer;
mod running;
mod setup;
mod sources;

pub use claim::{LostMember, claim};
pub use files::{Damage, KnownPeers, RepairRecord};
pub use leaving::WITNESS_QUERY;
pub use procedure::{due, on_crash, on_outdated, open};
pub use repairer::{OpenFailure, PanicReaction, REPAIRS_MAX, RepairError, Repairer, Waiter};
pub use running::{attach, run};
pub use setup::{Repair, Setup};
