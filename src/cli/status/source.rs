//! [`StatusSource`]: reads the status of the local node or of endpoints, once or until it is OK.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::endpoints::{EndpointArgs, with_endpoints_hint};
use crate::global::{GlobalArgs, OutputFormat, print_error};
use kat_node::{StoppedStatus, verdict};
use kat_ops::admin::RemoteCluster;
use kat_ops::status::{Verdict, at_endpoints};
use kat_server::errors::{Failure, Kind};
use kat_server::log::printable;
use kat_server::member::status::facts::Health;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a waiting command says what it waits for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The status of a cluster, or the reason why the local node does not run.
type Reading = Result<Verdict, Box<StoppedStatus>>;

/// The local node, or the members that the connection flags name.
pub(super) struct StatusSource<'a> {
    endpoints: &'a EndpointArgs,
    global: &'a GlobalArgs,
    /// The client is kept between readings, because standard input gives a password only once.
    remote: Option<RemoteCluster>,
}

impl<'a> StatusSource<'a> {
    pub(super) fn new(endpoints: &'a EndpointArgs, global: &'a GlobalArgs) -> StatusSource<'a> {
        StatusSource { endpoints, global, remote: None }
    }

    /// Reads the status until it is OK or `limit` has passed, and returns the last reading.
    pub(super) async fn wait_until_ok(&mut self, limit: Duration) -> Result<Reading, Failure> {
        let begin = Instant::now();
        let mut progress_due = Duration::ZERO;
        loop {
            // A drop-in member at the default endpoint is found only once it listens.
            if self.remote.is_none() {
                self.remote = self.endpoints.remote_cluster_to_read(self.global)?;
            }
            let reading = self.read().await;

            let obstacle = match &reading {
                _ if limit <= begin.elapsed() => return reading,
                Ok(Ok(verdict)) if verdict.health == Health::Ok => return reading,
                Err(failure) if is_permanent(failure) => return reading,
                Ok(Ok(verdict)) => verdict.summary.clone(),
                Ok(Err(stopped)) => format!("{} does not run", stopped.node),
                Err(failure) => failure.summary(),
            };
            if progress_due <= begin.elapsed() && self.global.format() == OutputFormat::Text {
                print_error(format!("waiting: {}", printable(&obstacle)));
                progress_due = begin.elapsed() + PROGRESS_INTERVAL;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read(&self) -> Result<Reading, Failure> {
        match &self.remote {
            Some(remote) => Ok(Ok(at_endpoints(remote).await?)),
            None => verdict(self.global.config_inputs()).await.map_err(with_endpoints_hint),
        }
    }
}

/// Returns whether the cluster has refused the credentials, which no waiting corrects.
fn is_permanent(failure: &Failure) -> bool {
    let Failure::Other(report) = failure else { return false };
    report.is(Kind::IDENTITY) || report.is(Kind::DENIED)
}
