//! SIGHUP: a node reads its configuration again, and changes its log level.
//!
//! Other fields take effect at the next start. A closed terminal sends the same signal, so
//! the node continues to run even if the configuration is invalid.

use tokio::signal::unix::{SignalKind, signal};

use kat_core::tasks::spawn_blocking;
use kat_server::config::{Inputs, Purpose, load};
use kat_server::log;

/// Reads the configuration again at each SIGHUP. It never returns.
pub(crate) async fn reload_on_signal(inputs: Inputs) {
    // If this fails, the signal is ignored: `StopSignal::listen` has installed a handler.
    let Ok(mut hangups) = signal(SignalKind::hangup()) else { return };
    while hangups.recv().await.is_some() {
        let inputs = Inputs { purpose: Purpose::Look, ..inputs.clone() };
        // Resolving the advertised address may take seconds.
        let Ok(loaded) = spawn_blocking(move || load(&inputs)).await else { continue };
        match loaded {
            Ok(config) => apply_log_level(&config.spec.log_level),
            Err(invalid) => {
                let error = invalid.to_string();
                tracing::warn!(event = "reload", error, "SIGHUP: the configuration is invalid");
            }
        }
    }
}

fn apply_log_level(level: &str) {
    let event = "reload";
    match log::change_level(level) {
        Ok(()) => tracing::info!(event, level, "SIGHUP: the log level is now {level}"),
        Err(why) => tracing::warn!(event, %why, "SIGHUP: the log level cannot be changed"),
    }
}
