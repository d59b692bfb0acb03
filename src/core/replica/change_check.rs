//! [`ChangeCheck`]: the precondition that a membership change carries to `changes.rs`.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};

use kat_proto::etcdserverpb::Member;

/// The precondition of a membership change: a predicate on the member list. The driver runs the
/// predicate, so it must not block.
pub(super) struct ChangeCheck(pub(super) Box<Predicate>);

type Predicate = dyn Fn(&[Member]) -> bool + Send + Sync;

// The public `Proposal` must keep both auto traits, and a check mutates nothing.
impl UnwindSafe for ChangeCheck {}
impl RefUnwindSafe for ChangeCheck {}

impl fmt::Debug for ChangeCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChangeCheck")
    }
}
