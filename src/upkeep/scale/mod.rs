//! Makes the members follow the size of their StatefulSet, without an operator.
//!
//! ```text
//!   empty ─┬─ pod 0, and no pod or claim has data ─ bootstraps ─┬─ voter ─ above the size ─┐
//!     ▲    └─ claims at the leader ─ learner ─ caught up ───────┘                          │
//!     └──────────── its pod returns: the files are set aside ◀─ removed by the leader ◀────┘
//! ```
//!
//! Only pod 0 bootstraps, and alone, so no race can make two clusters. `sizing.rs` has the leader's
//! decisions, and `replacement.rs` takes the claims.
//!
//! - `start.rs`: a pod without a member, or with a removed one.
//! - `running.rs`: the leader's steps, and the end of a removed or outdated member.
//! - `stop.rs`: the wait of a pod that is asked to stop.
//! - `removal.rs`: the evidence and the record of a removal.

mod removal;
mod running;
mod start;
mod stop;

pub use removal::{await_removal, is_removed, on_refused, on_removed};
pub use running::{check_start, run};
pub use start::{Beginning, await_return, begin, check_takeover, pause};
pub use stop::await_stop;
