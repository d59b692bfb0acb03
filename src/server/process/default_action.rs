//! Lets SIGTERM and SIGINT end a command that is the first process of a container.
//!
//! The kernel gives process 1 only the signals that it handles. A command without a handler, or
//! one that still waits for its input, would run on until the container is killed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGINT, SIGTERM};

/// Whether the command has no handler of its own.
static IS_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes process 1 exit with 128 and the number of the signal, until [`take_over_signals`].
pub fn exit_on_signals() {
    if std::process::id() != 1 {
        return;
    }
    for signal in [SIGTERM, SIGINT] {
        let condition = Arc::clone(&IS_UNHANDLED);
        // Without the handler the command works all the same.
        signal_hook::flag::register_conditional_shutdown(signal, 128 + signal, condition).ok();
    }
}

/// Leaves both signals to the handlers that the command has just installed.
pub fn take_over_signals() {
    IS_UNHANDLED.store(false, Ordering::SeqCst);
}
