//! Proposes a command, and waits for its outcome.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::replica::failure::{Failure, Outcome, Unavailable};
use crate::replica::fair::{Meter, Ticket};
use crate::replica::flush_lag;
use crate::replica::replica::Replica;
use crate::store::{Caller, Request};
use crate::tasks::boxed;

/// The future of a proposal's outcome. Dropping it does not withdraw a proposal that raft has.
pub struct PendingOutcome {
    submitted: Result<oneshot::Receiver<Outcome>, Failure>,
    /// Dropped with the outcome, so that the work counts for this call, and not for the next one.
    meter: Option<Meter>,
}

impl Replica {
    /// Queues a proposal without admission control, and returns the receiver of its outcome. The
    /// receiver gets no answer only if the member crashes.
    ///
    /// # Errors
    /// Fails if the command is too large, too many proposals wait, or the member is stopping.
    pub fn submit(
        &self,
        caller: &Caller,
        request: Request,
    ) -> Result<oneshot::Receiver<Outcome>, Failure> {
        self.submit_with_ticket(caller, request, None, None)
    }

    /// Queues a proposal like `submit`. Its waiter keeps the admission `ticket` and the call's
    /// `meter`.
    fn submit_with_ticket(
        &self,
        caller: &Caller,
        request: Request,
        ticket: Option<Ticket>,
        meter: Option<Meter>,
    ) -> Result<oneshot::Receiver<Outcome>, Failure> {
        let shared = self.shared_state();
        if shared.reader.exceeds_account_size(&request) {
            return Err(Failure::TooLarge);
        }

        // The waiter is registered first: the command carries its id, and may be applied as soon as
        // it is queued.
        let (answer, outcome) = oneshot::channel();
        let deadline = shared.now() + shared.timings.request_timeout;
        let count = shared.pending.register_with_ticket(answer, deadline, ticket, meter)?;

        let mut stamp = shared.journal.time_and_client_stamp(&*shared.clock);
        if stamp.is_some() && shared.reader.is_compatible() {
            // An entry in etcd's format has no field for the stamp.
            stamp = None;
        }
        // The archive's stamp does not count against the size limit of a request.
        let bytes_max =
            shared.request_bytes_max.saturating_add(stamp.as_ref().map_or(0, Message::encoded_len));

        let encoded = shared.encode_stamped_proposal(count, caller, request, stamp.as_ref());
        let accepted = match encoded {
            Ok(proposal) if proposal.uncompressed_len > bytes_max => Err(Failure::TooLarge),
            Ok(proposal) => shared.inbox.try_queue_proposal(proposal).map_err(Failure::from),
            Err(rejection) => Err(rejection.into()),
        };
        if accepted.is_err() {
            shared.pending.remove_waiter(count);
        }
        accepted.map(|()| outcome)
    }

    /// Proposes a request, and waits for its outcome or the request timeout. If the member has many
    /// proposals in flight, the request first waits in a queue that is fair between connections.
    ///
    /// # Errors
    /// Fails if the store rejects the request, or the member is unavailable. In the second case the
    /// request may still be applied.
    pub async fn propose(&self, caller: &Caller, request: Request) -> Outcome {
        let turn = self.await_turn(caller, &request).await?;
        self.propose_in_turn(caller, request, turn).await
    }

    /// Waits until admission control lets the request be proposed: the first half of
    /// [`Replica::propose`]. Returns the permit, or `None` for a request that needs none.
    ///
    /// # Errors
    /// Fails if too many proposals wait, or the member applies nothing for the request timeout.
    pub async fn await_turn(
        &self,
        caller: &Caller,
        request: &Request,
    ) -> Result<Option<Ticket>, Failure> {
        let shared = self.shared_state();
        if shared.reader.is_compatible() {
            // Boxed, so that the calls of other clusters do not carry its state.
            Box::pin(self.check_safe_for_etcd(caller, request)).await?;
        }

        // A request without a price bypasses admission control.
        let Some(cost) = shared.reader.estimate_command_price(request) else { return Ok(None) };
        let progress = &shared.progress;
        let limit = shared.timings.request_timeout;
        let ticket = shared
            .admission
            .await_admission(request, cost, progress, &*shared.clock, limit)
            .await?;

        // The ticket is held, so at most one window of writes proceeds after the longest delay.
        if progress.flush_lag.is_excessive() && matches!(request, Request::Put(_) | Request::Txn(_))
        {
            let flushed = progress.wait_until(|| !progress.flush_lag.is_excessive());
            Box::pin(shared.clock.timeout(flush_lag::WRITE_DELAY_MAX, flushed)).await;
        }
        Ok(Some(ticket))
    }

    /// Proposes an admitted request, and returns the future of its outcome: the second half of
    /// [`Replica::propose`]. The request is queued before this returns, so that the future is
    /// small.
    ///
    /// # Errors
    /// Fails if the store rejects the request, or the member is unavailable. In the second case the
    /// request may still be applied.
    pub fn propose_in_turn(
        &self,
        caller: &Caller,
        request: Request,
        ticket: Option<Ticket>,
    ) -> PendingOutcome {
        let shared = self.shared_state();
        if let Ok(runtime) = Handle::try_current()
            && let Some(delay) = shared.inbox.delay_proposal_wakeup()
        {
            // The proposals that have arrived on this thread share one wake-up and one entry. That
            // needs a task, because this future may belong to a client that has stopped reading.
            runtime.spawn(boxed(delay.wake_after_other_tasks()));
        }

        let meter = Meter::of_call();
        let submitted = self.submit_with_ticket(caller, request, ticket, Some(meter.clone()));
        PendingOutcome { submitted, meter: Some(meter) }
    }
}

impl Future for PendingOutcome {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let waiter = self.submitted.as_mut().map_err(|failure| failure.clone())?;
        // The waiter is dropped if the member crashes.
        let sent = ready!(Pin::new(waiter).poll(cx));
        self.meter = None;
        Poll::Ready(sent.unwrap_or(Err(Unavailable::Stopped.into())))
    }
}
