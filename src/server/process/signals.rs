//! Signals that stop the process, and signals that it ignores.
//!
//! The first SIGTERM or SIGINT stops the process gracefully. SIGHUP reloads the
//! configuration of a node (`node/runtime/reload.rs`), and SIGUSR1 logs its status
//! (`node/status/signal.rs`).
//!
//! Any step of an orderly stop can block, on a disk that hangs for example. So a thread that does
//! nothing else ends the process some time after the first signal. That is as safe as a crash.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::{emulate_default_handler, exit};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::restart::forbid_restart;
use crate::errors::{Kind, Report};
use crate::log;
use kat_core::tasks::boxed;

/// How long an orderly stop may take. Container runtimes kill a process after ten seconds.
const GRACEFUL_STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// The maximum total duration of an orderly stop that a `StopDelayGuard` prolongs while it waits
/// for other nodes.
const DELAYED_STOP_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_WATCHDOG_INTERVAL: Duration = Duration::from_millis(100);
/// The time after a stop signal in which further ones are taken for copies of it.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_millis(300);

static STOP_DELAY_GUARD_COUNT: AtomicUsize = AtomicUsize::new(0);

/// A guard for a request to another node that a stop must not cut off. The timeout of an orderly
/// stop begins again when the guard is dropped.
pub struct StopDelayGuard(());

impl StopDelayGuard {
    pub fn begin() -> StopDelayGuard {
        STOP_DELAY_GUARD_COUNT.fetch_add(1, Ordering::SeqCst);
        StopDelayGuard(())
    }
}

impl Drop for StopDelayGuard {
    fn drop(&mut self) {
        STOP_DELAY_GUARD_COUNT.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The process's stop request: a token that SIGTERM or SIGINT cancels, and the first signal.
#[derive(Clone, Debug)]
pub struct StopSignal {
    /// Cancelled by the first signal.
    pub token: CancellationToken,
    signal: Arc<AtomicI32>,
}

/// What a second SIGTERM or SIGINT does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecondSignal {
    /// The process exits at once, with 128 plus the signal's number.
    Exits,
    /// The signal is ignored, because the process is already stopping.
    IsIgnored,
}

impl StopSignal {
    /// Installs the handlers for SIGTERM and SIGINT, and returns the stop request that they
    /// trigger. `second` says what a second signal does.
    ///
    /// A node also ignores SIGHUP, because its terminal may be closed. SIGHUP terminates the
    /// drop-in, as it does etcd.
    pub fn listen(second: SecondSignal) -> Result<StopSignal, Report> {
        let failed = |why: io::Error| {
            Kind::IO.report("cannot install signal handlers", "start again").because(why)
        };
        let catch = |kind| signal(kind).map_err(failed);
        let mut signals = StopSignalReceiver::install().map_err(failed)?;

        // The drop-in does not exit at a second signal, so `second` also sets it apart here.
        let hangup = if second == SecondSignal::Exits { Some(SignalKind::hangup()) } else { None };
        // After a handler is installed, the default action stays off even if the handler is
        // dropped.
        let ignored = [
            SignalKind::user_defined1(),
            SignalKind::user_defined2(),
            SignalKind::alarm(),
            SignalKind::io(),
        ];
        for kind in ignored.into_iter().chain(hangup) {
            drop(catch(kind)?);
        }

        start_stop_watchdog(second).map_err(failed)?;
        let stop = StopSignal { token: CancellationToken::new(), signal: Arc::default() };
        let shared = stop.clone();
        tokio::spawn(boxed(async move {
            let first = signals.recv().await;
            let signal = if first == SIGTERM { "terminated" } else { "interrupt" };
            tracing::info!(signal, "received signal; shutting down");
            shared.signal.store(first, Ordering::SeqCst);
            forbid_restart();
            shared.token.cancel();

            loop {
                let again = signals.recv().await;
                if second == SecondSignal::Exits {
                    tracing::warn!(event = "shutdown", "second signal: skipping graceful shutdown");
                    log::flush();
                    // By the shell's convention, the exit code is 128 plus the number of the
                    // signal.
                    exit(128 + again);
                }
            }
        }));
        Ok(stop)
    }

    /// Returns the first signal, if one was received.
    pub fn signal(&self) -> Option<i32> {
        Some(self.signal.load(Ordering::SeqCst)).filter(|signal| *signal != 0)
    }
}

/// A receiver of SIGTERM and SIGINT, for which signals that arrive together count once.
///
/// A signal to a process group arrives twice if a parent in that group, such as `make` or
/// `timeout`, also forwards it. The copy must not pass for an operator's demand to exit at once.
pub struct StopSignalReceiver {
    terminate: Signal,
    interrupt: Signal,
    last_counted_at: Option<Instant>,
}

impl StopSignalReceiver {
    /// Installs the handlers of both signals, which then no longer end the process.
    pub fn install() -> io::Result<StopSignalReceiver> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        super::take_over_signals();
        Ok(StopSignalReceiver { terminate, interrupt, last_counted_at: None })
    }

    /// Waits for the next signal, and returns its number. A cancelled call loses no signal.
    pub async fn recv(&mut self) -> i32 {
        loop {
            let number = tokio::select! {
                _ = self.terminate.recv() => SIGTERM,
                _ = self.interrupt.recv() => SIGINT,
            };
            if self.last_counted_at.is_none_or(|at| DUPLICATE_SIGNAL_WINDOW <= at.elapsed()) {
                self.last_counted_at = Some(Instant::now());
                return number;
            }
        }
    }
}

/// Starts the thread that ends the process if it still runs long after a signal. Only the first
/// call has an effect.
fn start_stop_watchdog(second: SecondSignal) -> io::Result<()> {
    static IS_STARTED: AtomicBool = AtomicBool::new(false);
    if IS_STARTED.swap(true, Ordering::SeqCst) {
        return Ok(());
    }

    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let limit = move || {
        let Some(signal) = signals.forever().next() else { return };

        let signalled = Instant::now();
        let mut since = Instant::now();
        while since.elapsed() < GRACEFUL_STOP_TIMEOUT && signalled.elapsed() < DELAYED_STOP_TIMEOUT
        {
            thread::sleep(STOP_WATCHDOG_INTERVAL);
            // The timeout begins again while a request runs that the stop must not cut off.
            if STOP_DELAY_GUARD_COUNT.load(Ordering::SeqCst) > 0 {
                since = Instant::now();
            }
        }

        let hint = "check the disk and the kernel log; nothing that was acknowledged is lost";
        tracing::error!(event = "shutdown_stuck", hint, "the shutdown is stuck: exiting now");
        log::flush();
        // The drop-in terminates by the signal, which process 1 of a container cannot do.
        if second == SecondSignal::IsIgnored && std::process::id() != 1 {
            emulate_default_handler(signal).ok();
        }
        exit(1);
    };

    thread::Builder::new().name("kat-signals".to_owned()).spawn(limit).map(drop)
}
