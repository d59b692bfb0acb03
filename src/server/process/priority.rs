//! The priority of threads whose work can wait.

use rustix::process::nice;

/// The increase of a background thread's nice value. Linux gives such a thread a tenth of a
/// processor that request threads also want, and all of an idle processor.
const BACKGROUND_NICE_INCREMENT: i32 = 10;

/// Lowers the calling thread's scheduling priority. Threads that it starts inherit the priority.
///
/// Linux weighs threads by priority only within one control group, such as a container, and within
/// one session; each of two groups gets its share whatever their threads do.
pub fn yield_to_others() {
    // On Linux this is the priority of the calling thread alone.
    if let Err(why) = nice(BACKGROUND_NICE_INCREMENT) {
        tracing::debug!(%why, "cannot lower a thread's priority");
    }
}
