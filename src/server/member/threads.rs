//! [`MemberThreads`]: stops the threads of a member, also when its task is dropped with its
//! runtime.

use super::guard::FileGuard;
use kat_core::replica::RunningMember;
use kat_wire::api::Transport;

/// The threads of an open member. Dropping the value stops them, and blocks until the store is
/// flushed.
pub(super) struct MemberThreads(Option<Parts>);

struct Parts {
    running: RunningMember,
    guard: FileGuard,
    peers: Transport,
}

impl MemberThreads {
    pub(super) fn new(running: RunningMember, guard: FileGuard, peers: Transport) -> MemberThreads {
        MemberThreads(Some(Parts { running, guard, peers }))
    }

    pub(super) fn file_guard(&self) -> &FileGuard {
        &self.0.as_ref().expect("only the drop takes them").guard
    }
}

impl Drop for MemberThreads {
    fn drop(&mut self) {
        let Some(Parts { running, guard, peers }) = self.0.take() else { return };
        let replica = running.replica();
        peers.detach();
        running.stop();

        // The guard stops last, because it records where the log ends.
        guard.stop(replica.crash_reason().is_some());
    }
}
