//! `kat-agent join` on a machine with the service: joins, and lets systemd run the node.
//!
//! The command itself joins as a learner, so that the operator sees each step and each refusal.
//! The service then promotes the node. A service that cannot start leaves a stopped learner, which
//! no quorum counts.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio::time::sleep;

use super::join::JoinRequest;
use super::join_unattended::{has_joined_with, join_and_stop};
use crate::data_dir::paths::choose;
use crate::data_dir::place;
use crate::data_dir::state_file::{DataDirContents, inspect_data_dir};
use crate::join::catch_up::{
    JoinProgress, OnJoinProgress, join_interrupted_error, report_new_voter,
};
use crate::systemctl;
use kat_core::tasks::spawn_blocking;
use kat_ops::admin::AdminClient;
use kat_ops::status::Verdict;
use kat_server::config::{Inputs, Purpose, load};
use kat_server::data_dir::DataDir;
use kat_server::errors::{Failure, Kind, Report};
use kat_server::log;
use kat_server::member::Lock;
use kat_server::member::status::facts::Role;
use kat_server::process::{SecondSignal, StopSignal};

/// How long the command waits for the vote of the running service.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(120);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns whether a join would create the node of this machine's service.
pub fn joins_as_service(inputs: &Inputs) -> bool {
    let config = load(&Inputs { purpose: Purpose::Join, ..inputs.clone() });
    let paths = config.and_then(|config| choose(&config, Purpose::Join, &inputs.environment));
    !systemctl::is_main_process() && paths.is_ok_and(|paths| systemctl::controls(&paths.data_dir))
}

/// Joins a cluster as a learner, and stops the node for [`start_joined_service`].
///
/// # Errors
/// Fails for the same reasons as `join`.
pub async fn join_for_service(
    inputs: Inputs,
    request: JoinRequest,
    news: OnJoinProgress,
) -> Result<(), Failure> {
    if has_joined_with(&inputs, &request.token)? {
        news(JoinProgress::Note("This node has joined with this token already".to_owned()));
        return Ok(());
    }

    // The log of this short run ends with a shutdown, which would read like a failure.
    let config = load(&Inputs { purpose: Purpose::Join, ..inputs.clone() })?;
    if !config.is_set("logging.level") {
        log::start(config.spec.log_format, "error");
    }
    join_and_stop(&inputs, &request, &news).await
}

/// Enables and starts the service of a node that has joined, and waits until the node votes.
///
/// # Errors
/// Fails if the service does not start, or the node does not become a voter in time.
pub async fn start_joined_service(inputs: Inputs, news: OnJoinProgress) -> Result<(), Failure> {
    let data_dir = place::of(inputs)?.paths.data_dir;
    let stop = StopSignal::listen(SecondSignal::Exits)?;
    let started = stop.token.run_until_cancelled(start_and_wait(&data_dir, &news)).await;
    started.ok_or_else(|| join_interrupted_error(&stop))??;

    let text = "The node runs as a service, also after a reboot. Next:   kat-agent status";
    news(JoinProgress::Note(text.to_owned()));
    Ok(())
}

/// Enables and starts the service, and waits until its node has no promotion pending.
async fn start_and_wait(data_dir: &DataDir, news: &OnJoinProgress) -> Result<(), Report> {
    let begin = Instant::now();
    let since = Timestamp::now();
    // A running node holds the lock of its data directory.
    let is_stopped = || Lock::check_free(data_dir).is_ok();

    // Enable first: a voter has to return after a reboot.
    systemctl::run(&["enable"])?;
    // A service that waits for a token file would ignore `start`.
    if is_stopped() && !matches!(spawn_blocking(|| systemctl::run(&["restart"])).await, Ok(Ok(_))) {
        return Err(service_failed_error(since));
    }
    news(JoinProgress::Done("Enabled and started the service".to_owned(), begin.elapsed()));

    let begin = Instant::now();
    while begin.elapsed() < PROMOTION_TIMEOUT {
        if is_stopped() {
            return Err(service_failed_error(since));
        }
        if let DataDirContents::Node(record) = inspect_data_dir(data_dir)?
            && !record.is_promotion_due
            && let Ok(status) = AdminClient::for_data_dir(data_dir).get::<Verdict>("/status").await
        {
            // A node that has joined with a learner token is done without a vote.
            if status.nodes.iter().any(|row| row.is_this && row.role == Role::Voter) {
                report_new_voter(news, status.voters, begin);
            }
            return Ok(());
        }
        news(JoinProgress::Progress("Waiting for the node to become a voter".to_owned()));
        sleep(PROMOTION_POLL_INTERVAL).await;
    }

    let fix = "kat-agent status   names the cause; the service keeps trying";
    Err(Kind::TIMED_OUT.report("the service runs, but the node has no vote yet", fix))
}

fn service_failed_error(since: Timestamp) -> Report {
    let what = "the node has joined, but its service does not run";
    let fix = "journalctl -u kat-agent   has its log; correct the cause, and run the same command \
               again";
    Report { why: systemctl::errors_since(since), ..Kind::STORE.report(what, fix) }
}
