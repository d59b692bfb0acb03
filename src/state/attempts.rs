//! [`CallAttempts`]: retries and hedges one call across the client's endpoints.
//!
//! A call begins at the endpoint that answered last. The next attempt begins when an attempt fails,
//! or when the running attempts are late, and the first response wins. An attempt is cancelled
//! before the deadline only if its response uses bandwidth that a faster response needs. Neither
//! etcd-client nor tonic retries a request by itself.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::error::{Error, Fault, Obstacle, Result, is_stale_token};
use crate::login::SharedLogin;
use crate::route::{EndpointClients, EndpointConnections};
use crate::send_once::SendOnce;
use crate::traffic::{ATTEMPT_TRAFFIC, TrafficMeter, TrafficSample, await_attempts_to_cancel};

/// The most logins during one attempt of a call. Each change of a user or a role can invalidate the
/// auth token again.
const LOGINS_PER_ATTEMPT_MAX: usize = 16;

/// The shortest wait for a running attempt before the next attempt begins in parallel.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(20);

/// A type-erased response, so that the retry code is not compiled for each response type.
pub(crate) type AnyResponse = Box<dyn Any + Send>;
pub(crate) type AnyCall<'a> =
    dyn Fn(EndpointClients) -> BoxFuture<'a, Result<AnyResponse, etcd_client::Error>> + Sync + 'a;

/// The retry policy of a call.
pub(crate) enum RetryPolicy {
    /// A read, which may be sent to several endpoints. It is not hedged while a response is
    /// arriving fast enough.
    Read,
    /// An idempotent lease or watch request, which may be sent to several endpoints. Traffic on the
    /// KV connection does not delay its next attempt.
    Repeatable,
    /// A write, which is sent again only if a server has refused it before it reached the raft log.
    Write(SendOnce),
    /// A lease keep-alive, which tries all endpoints within a third of its timeout, and then a
    /// second connection to each.
    KeepAlive,
}

/// The endpoints, retry policy and deadline for the attempts of one call.
pub(crate) struct CallAttempts<'a> {
    pub(crate) routes: &'a [Arc<EndpointConnections>],
    pub(crate) login: Option<&'a Arc<SharedLogin>>,
    pub(crate) kind: &'a RetryPolicy,
    pub(crate) deadline: Instant,
    pub(crate) request_timeout: Duration,
    /// The name of the call in errors.
    pub(crate) doing: &'a str,
}

/// A handle to measure the traffic of one read attempt, and to cancel the attempt.
struct AttemptHandle {
    abort: AbortHandle,
    traffic: Arc<TrafficMeter>,
}

impl CallAttempts<'_> {
    /// Runs `call` with retries and hedging, beginning at the endpoint with index `first`. Returns
    /// the result, and the index of the endpoint at which the next call should begin.
    pub(crate) async fn run(
        &self,
        first: usize,
        call: &AnyCall<'_>,
    ) -> (Result<AnyResponse>, usize) {
        let total = self.routes.len();
        let interval = self.hedge_delay();
        let is_write = matches!(self.kind, RetryPolicy::Write(_));
        let mut attempts = FuturesUnordered::new();

        // `running` counts each endpoint's attempts, and `handles` can cancel them.
        let mut running = vec![0; total];
        let mut started = 0;
        let mut next = first;
        let mut wants_another = true;
        let mut samples = self.sample_traffic();
        let mut failure = None::<Error>;
        let mut handles = Vec::new();

        // A keep-alive may have two attempts at one endpoint, and ignores the usual latency.
        let (running_max, usual) = match self.kind {
            RetryPolicy::KeepAlive => (2, Duration::ZERO),
            _ => (1, (samples[first].latency * 5 / 4).min(self.request_timeout / 2)),
        };
        // Wait for the usual latency, so that a slow cluster does not get every call several times.
        let mut due = Instant::now() + interval.max(usual);

        loop {
            // Another attempt must not begin once a write may have reached a server.
            let is_sent = matches!(self.kind, RetryPolicy::Write(write) if write.is_sent());
            let may_begin = started == 0 || (!is_sent && Instant::now() < self.deadline);
            let should_begin = wants_another && may_begin;
            if should_begin && let Some(at) = next_free_endpoint(&running, next, running_max) {
                let attempt = self.cancellable_attempt(&self.routes[at], call, &mut handles);
                attempts.push(attempt.map(move |result| (at, result)));
                started += 1;
                next = (at + 1) % total;
                running[at] += 1;
            }

            let ended = tokio::select! {
                biased;
                ended = timeout_at(due, attempts.next()) => ended,
                () = self.cancel_slower_attempts(&handles) => {
                    timeout_at(due, attempts.next()).await
                }
            };

            wants_another = match ended {
                // The attempt was cancelled in favour of a faster response.
                Ok(Some((at, None))) => {
                    running[at] -= 1;
                    samples = self.sample_traffic();
                    due = Instant::now() + interval;
                    false
                }
                Ok(Some((at, Some(Err(error))))) if is_endpoint_specific(&error) => {
                    if error.maybe_applied() {
                        return (Err(error), (at + 1) % total);
                    }
                    running[at] -= 1;
                    failure =
                        failure.filter(|old| error_rank(old) > error_rank(&error)).or(Some(error));
                    // The first endpoint is tried twice: its connection may only have been stale.
                    started <= total
                }
                // A misconfigured endpoint must not fail a call while its first attempt runs.
                Ok(Some((at, Some(Err(error)))))
                    if at != first && running[first] > 0 && !is_write =>
                {
                    failure = Some(error);
                    false
                }
                Ok(Some((at, Some(result)))) => return (result, at),
                // No attempt is left, so the call fails with the most informative error.
                Ok(None) => return (Err(failure.expect("an attempt ran")), (first + 1) % total),
                // No attempt has ended by `due`. Another one begins, unless a response is arriving
                // fast enough.
                Err(_late) => {
                    due = Instant::now() + interval;
                    !self.is_response_on_time(&running, &mut samples, interval)
                }
            };
        }
    }

    /// Returns whether a read's response is arriving fast enough to meet the deadline. Replaces
    /// `samples` with each endpoint's current traffic counters.
    fn is_response_on_time(
        &self,
        running: &[usize],
        samples: &mut Vec<TrafficSample>,
        interval: Duration,
    ) -> bool {
        let before = std::mem::replace(samples, self.sample_traffic());
        let left = self.deadline.saturating_duration_since(Instant::now());
        let delivers = |at: usize| samples[at].will_meet_deadline(before[at], interval, left);
        matches!(self.kind, RetryPolicy::Read)
            && (0..running.len()).any(|at| running[at] > 0 && delivers(at))
    }

    /// Waits until the responses to a read compete for bandwidth, and cancels all but the fastest.
    async fn cancel_slower_attempts(&self, handles: &[AttemptHandle]) {
        let traffic = Vec::from_iter(handles.iter().map(|handle| &*handle.traffic));
        for loser in await_attempts_to_cancel(&traffic, self.deadline).await {
            handles[loser].abort.abort();
        }
    }

    /// Prepares an attempt at one endpoint, whose result is `None` if it is cancelled. For a read,
    /// also adds a cancellation handle to `handles`.
    fn cancellable_attempt<'a>(
        &'a self,
        route: &'a Arc<EndpointConnections>,
        call: &'a AnyCall<'_>,
        handles: &mut Vec<AttemptHandle>,
    ) -> BoxFuture<'a, Option<Result<AnyResponse>>> {
        let (attempt, abort) = abortable(self.attempt_with_login(route, call));
        let traffic = Arc::default();
        if matches!(self.kind, RetryPolicy::Read) {
            handles.push(AttemptHandle { abort, traffic: Arc::clone(&traffic) });
        }
        ATTEMPT_TRAFFIC.scope(traffic, attempt).map(Result::ok).boxed()
    }

    /// Returns how long the running attempts may take before the next attempt begins.
    fn hedge_delay(&self) -> Duration {
        let total = u32::try_from(self.routes.len()).expect("the endpoints fit in memory");
        let interval = match self.kind {
            RetryPolicy::KeepAlive => {
                self.deadline.saturating_duration_since(Instant::now()) / 3 / total
            }
            _ => self.request_timeout / (total + 1),
        };
        interval.min(self.request_timeout).max(HEDGE_DELAY_MIN)
    }

    fn sample_traffic(&self) -> Vec<TrafficSample> {
        self.routes.iter().map(|route| route.traffic.sample()).collect()
    }

    /// Calls one endpoint. Logs in again and retries whenever the endpoint rejects a stale token.
    async fn attempt_with_login(
        &self,
        route: &Arc<EndpointConnections>,
        call: &AnyCall<'_>,
    ) -> Result<AnyResponse> {
        let Some(login) = self.login else { return self.send_to_endpoint(route, call).await };
        let mut logins = 0;
        loop {
            let token =
                timeout_at(self.deadline, login.ensure_token(&route.name, &route.auth)).await;
            let token = token
                .unwrap_or_else(|_| Err(Error::timed_out(&self.describe_call_at(route), false)))?;
            let result = self.send_to_endpoint(route, call).await;

            match &result {
                Err(error) if is_stale_token(error) && logins < LOGINS_PER_ATTEMPT_MAX => {
                    logins += 1;
                    login.invalidate_token(token);
                    continue;
                }
                // After a restore, etcd waits for the raft index in an old cluster's token.
                Err(Error::Unavailable { why: Obstacle::TimedOut, .. }) => {
                    login.refresh_token_in_background(token, &route.name, &route.auth);
                }
                _ => {}
            }
            return result;
        }
    }

    /// Makes one call to an endpoint within the deadline. If the server refuses a write without
    /// applying it, decides whether another attempt may send that write.
    async fn send_to_endpoint(
        &self,
        route: &Arc<EndpointConnections>,
        call: &AnyCall<'_>,
    ) -> Result<AnyResponse> {
        let sending = timeout_at(self.deadline, call(route.clients()));

        // `has_written` says whether this attempt has sent a write, which may then be applied.
        let (result, has_written) = match self.kind {
            RetryPolicy::Write(write) => write.run_attempt(sending).await,
            _ => (sending.await, false),
        };
        let error = match result {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => {
                Error::from_etcd_client_error(&error, &self.describe_call_at(route), has_written)
            }
            Err(_) => Error::timed_out(&self.describe_call_at(route), has_written),
        };

        if let RetryPolicy::Write(write) = self.kind
            && has_written
            && !error.maybe_applied()
        {
            // After a final refusal, no attempt that is still connecting may send the write.
            let may_retry =
                is_endpoint_specific(&error) || (self.login.is_some() && is_stale_token(&error));
            if !may_retry {
                write.stop_all_attempts();
            }
            write.allow_resend();
        }
        Err(error)
    }

    fn describe_call_at(&self, route: &EndpointConnections) -> String {
        format!("{} at {}", self.doing, route.name)
    }
}

/// Returns the first endpoint with fewer than `running_max` attempts, beginning at `next` and
/// wrapping around.
fn next_free_endpoint(running: &[usize], next: usize, running_max: usize) -> Option<usize> {
    let total = running.len();
    (next..next + total).map(|at| at % total).find(|at| running[*at] < running_max)
}

/// Returns whether another endpoint may serve a call that has failed with this error.
fn is_endpoint_specific(error: &Error) -> bool {
    matches!(error, Error::Unavailable { .. } | Error::Operator { why: Fault::Removed, .. })
}

/// Ranks an attempt's error by how informative it is. The call returns the highest-ranked error.
fn error_rank(error: &Error) -> u8 {
    match error {
        _ if !is_endpoint_specific(error) => 3,
        _ if error.is_certificate_refused() || error.is_server_untrusted() => 2,
        Error::Unavailable { why: Obstacle::Unreachable, .. } | Error::Operator { .. } => 0,
        _ => 1,
    }
}
