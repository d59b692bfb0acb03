//! The priority of threads whose work can wait.

use rustix::process::nice;

/// By how much the nice value rises. Linux gives such a thread a tenth of a processor that threads
/// with requests want, too, and all of one that is idle.
const NICE: i32 = 10;

/// Leaves the processor to other threads where they want it. Threads that this one starts do the
/// same.
///
/// Linux weighs threads so within one control group, such as a container, and within one session;
/// each of two groups gets its share whatever their threads do.
pub fn yield_to_others() {
    // On Linux this is the priority of the calling thread alone.
    if let Err(why) = nice(NICE) {
        tracing::debug!(%why, "cannot lower a thread's priority");
    }
}
