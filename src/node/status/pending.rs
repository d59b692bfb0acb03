//! Reports configuration that is not in effect: an invalid or unapplied file, and a due restart.
//!
//! The last two are only notices, because a rolling restart waits for an OK status after each node.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::context::config_file::{ConfigFile, PendingConfig};
use crate::context::node::NodeContext;
use kat_core::tasks::spawn_blocking;
use kat_server::config::{ChangeTiming, differences};
use kat_server::errors::quoted;
use kat_server::member::status::facts::Health;
use kat_server::member::status::{DiagnosisKind, Notes, Part, Sentence};

/// How long a status waits for the configuration file, before it shows the previous result.
const FILE_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Reads the node's file before the operator can edit it, and adds later changes to the status.
pub(super) fn register(local: &NodeContext) {
    *local.memory.config_file.lock() = ConfigFile::open(&local.config, &local.paths.data_dir);
    refresh_blocking(local);
    let memory = Arc::clone(&local.memory);
    local.observer.add(move |notes| add_problems(memory.findings().pending_config, notes));
}

/// Compares the file, the store and the running node again.
pub(super) async fn refresh(local: &NodeContext) {
    if local.replica.stall().is_none() {
        let local = local.clone();
        timeout(FILE_READ_TIMEOUT, spawn_blocking(move || refresh_blocking(&local))).await.ok();
    }
}

fn refresh_blocking(local: &NodeContext) {
    // A disk that hangs holds up only one thread.
    let Some(mut file) = local.memory.config_file.try_lock_for(FILE_READ_TIMEOUT) else { return };
    let Ok(record) = local.read_record() else { return };
    let mut pending = file.refresh(&local.config, &local.paths.data_dir, record.newest_config());
    for change in differences(&record.cluster_config, record.newest_config()) {
        if change.effect == ChangeTiming::Restart {
            pending.at_restart.push(change.field);
        }
    }
    local.memory.update(|findings| findings.pending_config = pending);
}

fn add_problems(pending: PendingConfig, notes: &mut Notes) {
    let PendingConfig { path, error, unapplied, at_restart } = pending;
    let name = notes.name();
    if let Some(error) = error {
        let values = [Part::member(&name), Part::words(error.what)];
        let text = Sentence::new("{} could not start again, because {}", values);
        notes.problem(DiagnosisKind::Config, Health::Degraded, text, error.fix);
    }
    if !unapplied.is_empty() {
        let values = [Part::member(&name), Part::words(unapplied.join(", "))];
        let text = Sentence::new("the file of {} has changes that are not applied: {}", values);
        let fix = format!("run there: kat-agent config apply {}", quoted(&path));
        notes.problem(DiagnosisKind::Config, Health::Ok, text, fix);
    }
    if !at_restart.is_empty() {
        let values = [Part::member(&name), Part::words(at_restart.join(", "))];
        let text = Sentence::new("{} needs a restart for {}", values);
        let fix = "restart one node at a time: systemctl restart kat-agent";
        notes.problem(DiagnosisKind::Config, Health::Ok, text, fix);
    }
}
