//! Signals, limits and panics: what concerns the whole process.
//!
//! - `signals.rs`: SIGTERM and SIGINT stop the process; other signals do not.
//! - `notify.rs`: readiness is reported to systemd.
//! - `open_files.rs`: the limit of open files.
//! - `panic.rs`: a panic is logged, and ends the process.
//! - `priority.rs`: threads whose work can wait.
//! - `service.rs`: the node that systemd runs, and how a stopped node is started.

mod notify;
mod open_files;
mod panic;
mod priority;
mod service;
mod signals;

pub(super) use notify::notify;
pub(super) use open_files::check_open_files;
pub use open_files::raise_open_files;
pub use panic::exit_on_panic;
pub(super) use panic::{crash_report, set_repair};
pub use priority::yield_to_others;
pub(super) use service::{START, is_of_service, start_command};
pub(super) use signals::{SecondSignal, Stop};
