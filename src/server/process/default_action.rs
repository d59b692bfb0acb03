//! Lets SIGTERM and SIGINT end a command that is the first process of a container.
//!
//! The kernel gives process 1 only the signals that it handles. A command without a handler, or
//! one that still waits for its input, would run on until the container is killed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGINT, SIGTERM};

/// Whether the command has no SIGTERM and SIGINT handlers of its own.
static HAS_NO_SIGNAL_HANDLERS: LazyLock<Arc<AtomicBool>> =
    LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// If this is process 1, makes SIGTERM and SIGINT exit with 128 plus the signal's number, until
/// [`take_over_signals`] is called.
pub fn exit_on_signals() {
    if std::process::id() != 1 {
        return;
    }
    for signal in [SIGTERM, SIGINT] {
        let condition = Arc::clone(&HAS_NO_SIGNAL_HANDLERS);
        // Without the handler the command works all the same.
        signal_hook::flag::register_conditional_shutdown(signal, 128 + signal, condition).ok();
    }
}

/// Turns off the immediate exit that `exit_on_signals` has set up for SIGTERM and SIGINT. A command
/// calls this after it has installed its own handlers.
pub fn take_over_signals() {
    HAS_NO_SIGNAL_HANDLERS.store(false, Ordering::SeqCst);
}
