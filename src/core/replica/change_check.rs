//! [`MembershipPrecondition`]: the precondition that a membership change carries to `changes.rs`.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};

use kat_proto::etcdserverpb::Member;

/// The precondition of a membership change: a predicate on the member list. The driver runs the
/// predicate, so it must not block.
pub(super) struct MembershipPrecondition(pub(super) Box<MemberListPredicate>);

type MemberListPredicate = dyn Fn(&[Member]) -> bool + Send + Sync;

// The public `Proposal` must keep both auto traits, and a check mutates nothing.
impl UnwindSafe for MembershipPrecondition {}
impl RefUnwindSafe for MembershipPrecondition {}

impl fmt::Debug for MembershipPrecondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChangeCheck")
    }
}
