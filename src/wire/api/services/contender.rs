//! [`Contender`]: one call of `Lock` or `Campaign`, from its first write to its clean-up.
//!
//! Calls with the same lease share one key, and a client that retries has several of them under
//! way, on any members and in any order. A call that fails or is cancelled must delete the key, but
//! not if another call has returned it. Two rules ensure that:
//!
//! 1. A call succeeds only if it sees the key first in the queue, and the key's last write is its
//!    own, or one with which another call has succeeded. Otherwise it writes the key.
//! 2. A clean-up deletes the key in a txn that proves that no call has returned it: either an older
//!    key still exists, or the last write is *abandoned*. Such a write created the key or found it
//!    waiting, and its call has ended without success.
//!
//! So a cancelled call leaves a key that it found first in the queue.
//!
//! A call whose key is deleted fails, and never queues again: an operator frees a stuck lock that
//! way. The code is `Unknown`, as for etcd's timeouts here. jetcd would repeat an `Unavailable`
//! `Lock` even if its caller has stopped waiting.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::{Code, Status};

use crate::api::services::queue::{
    LockQueue, QueuePosition, create_revision_compare, mod_revision_compare, value_compare,
};
use crate::api::status;
use kat_core::tasks::boxed;
use kat_proto::etcdserverpb as pb;
use kat_proto::mvccpb::KeyValue;

/// The maximum attempts to delete a failed call's key. After that, the key stays until its lease
/// ends.
const CLEAN_UP_ATTEMPTS_MAX: usize = 20;
/// The delay after a failed attempt to delete the key.
const CLEAN_UP_RETRY_DELAY: Duration = Duration::from_millis(500);

/// An open `Lock` or `Campaign` call. If it is dropped before it has acquired the lock or
/// leadership, a task cleans up its key in the queue.
pub(super) struct Contender {
    /// `None` after the call has won.
    state: Option<ContenderState>,
}

/// The result of a `Lock` or `Campaign` call whose key has become first in the queue.
pub(super) struct AcquiredKey {
    /// The key, without its value.
    pub(super) kv: KeyValue,
    /// The header of the call's last write, or else the same as `confirmed`.
    pub(super) written: Option<pb::ResponseHeader>,
    /// The header of the response that confirmed the key as first in the queue.
    pub(super) confirmed: Option<pb::ResponseHeader>,
}

struct ContenderState {
    queue: LockQueue,
    key: Bytes,
    /// The write in flight. The clean-up needs its result.
    writing: Option<BoxFuture<'static, Result<(bool, QueuePosition), Status>>>,
    /// The position of the key after the call's last write.
    written: QueuePosition,
    /// The revision of another call's write to the key, if that call has failed; 0 if none is
    /// known.
    inherited: i64,
    /// Whether a txn of the call has run, which shows that its client may write the key.
    is_permitted: bool,
    /// Whether a write has failed with an unknown outcome.
    is_in_doubt: bool,
    /// Delays a stop of the member until the clean-up has ended.
    _unfinished: TaskTrackerToken,
}

impl Contender {
    /// Writes the lease's key into a lock or election queue, and waits until that key is the
    /// oldest. Returns `None` if the lease has ended during the wait. If `value` is `None`, an
    /// existing key keeps its value.
    pub(super) async fn acquire(
        queue: LockQueue,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Option<AcquiredKey>, Status> {
        // Such a member could write the key, but would never see it.
        if queue.member.replica.is_stranded() {
            return Err(status::NO_LEADER.into());
        }

        let key = queue.key_for_lease(lease);
        let unfinished = queue.member.contenders.record_call_start(&key);
        let mut call = Contender { state: None };
        let state = call.state.insert(ContenderState {
            queue,
            key,
            writing: None,
            written: QueuePosition::default(),
            inherited: 0,
            is_permitted: false,
            is_in_doubt: false,
            _unfinished: unfinished,
        });

        // On an error or a cancellation, `call` is dropped with its state, which starts the
        // clean-up.
        let victory = match state.await_first_in_queue(lease, value).await {
            // A txn of the call has run, so the client was permitted, and its lease has ended
            // since.
            Err(_) if state.is_permitted && !state.queue.has_lease(lease) => None,
            outcome => Some(outcome?),
        };
        call.deregister();
        Ok(victory)
    }

    fn deregister(&mut self) -> Option<ContenderState> {
        let state = self.state.take()?;
        Some(ContenderState {
            inherited: state.queue.member.contenders.record_call_end(&state.key),
            ..state
        })
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        if let (Some(state), Ok(runtime)) = (self.deregister(), Handle::try_current()) {
            runtime.spawn(boxed(state.clean_up_key()));
        }
    }
}

impl ContenderState {
    /// Writes the key and waits, until the key is first in the queue and no clean-up can delete it.
    async fn await_first_in_queue(
        &mut self,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<AcquiredKey, Status> {
        let mut now = QueuePosition::default();
        loop {
            // `now` is the latest position seen, and `self.written` the position after this call's
            // last write. `created` is 0 if no key was seen.
            let created = now.create_revision();
            let has_joined = created != 0 && created == self.written.create_revision();
            if has_joined && now.ahead.is_some() {
                now = self.queue.await_predecessors(&self.key, created).await?;
                continue;
            }
            // The key that this call wrote was deleted. The call does not queue again, because an
            // operator frees a stuck lock that way.
            if self.written.own.is_some() && !has_joined {
                return Err(status::KEY_RELEASED.into());
            }

            // A second write of a call must not replace the value of a later call.
            let new_value = if has_joined { None } else { value.clone() };
            // The key is first, but that is a win only if its last write is this call's, or one
            // with which another call has succeeded.
            if let (Some(kv), None) = (now.own, now.ahead) {
                if Some(&kv) == self.written.own.as_ref() {
                    let written = self.written.header;
                    return Ok(AcquiredKey { kv, written, confirmed: now.header });
                }
                // A needless write would wake the observers of an election.
                if value.is_some()
                    && kv.lease == lease
                    && let Some(won) = self.try_win_unchanged(kv, new_value.clone()).await?
                {
                    return Ok(won);
                }
            }

            let put = pb::PutRequest {
                key: self.key.clone(),
                ignore_value: created != 0 && new_value.is_none(),
                value: new_value.unwrap_or_default(),
                lease,
                ..Default::default()
            };
            self.writing = Some(Box::pin(self.queue.clone().put_and_locate(put, created)));
            now = self.await_pending_write().await?;
        }
    }

    /// Returns a leader's key without a write, if it has `value`, and no clean-up can delete it.
    async fn try_win_unchanged(
        &mut self,
        kv: KeyValue,
        value: Option<Bytes>,
    ) -> Result<Option<AcquiredKey>, Status> {
        let mut compares = vec![mod_revision_compare(&kv.key, kv.mod_revision)];
        compares.extend(value.map(|value| value_compare(&kv.key, value)));
        let pb::TxnResponse { succeeded, header, .. } =
            self.queue.run_txn(compares, Vec::new()).await?;

        let member = &self.queue.member;
        let has_won = succeeded
            && member
                .contenders
                .is_leader_write(kv.mod_revision, &member.peers, member.reader())
                .await;
        Ok(has_won.then_some(AcquiredKey { kv, written: header, confirmed: header }))
    }

    /// Waits for the write in flight, if there is one, and records its result.
    async fn await_pending_write(&mut self) -> Result<QueuePosition, Status> {
        let Some(writing) = &mut self.writing else { return Ok(QueuePosition::default()) };
        let outcome = writing.await;
        self.writing = None;
        self.is_in_doubt = outcome.as_ref().is_err_and(|why| why.code() == Code::Unavailable);
        let (is_written, position) = outcome?;
        self.is_permitted = true;
        if is_written {
            self.written = position.clone();
        }
        Ok(position)
    }

    /// Deletes the key of a failed or cancelled call, in a limited number of attempts.
    async fn clean_up_key(mut self) {
        // The write in flight may still create the key, so its result is needed first.
        self.await_pending_write().await.ok();

        // A call that never ran a txn can have a key only if its write has an unknown outcome.
        let attempts =
            if self.is_permitted { CLEAN_UP_ATTEMPTS_MAX } else { self.is_in_doubt.into() };
        if self.is_permitted {
            // The client's token may have expired during the wait.
            self.queue = self.queue.into_privileged();
        }

        for _ in 0..attempts {
            match self.try_delete_key().await {
                Ok(true) => return,
                // The queue has changed meanwhile, so the next attempt reads it again.
                Ok(false) => {}
                Err(why) if why.message() == status::STOPPED.text() => return,
                Err(error) => {
                    tracing::debug!(%error, "cannot delete the key of a cancelled call");
                    tokio::time::sleep(CLEAN_UP_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Deletes a failed call's key from the queue, unless another call may need it. Returns false
    /// if the queue has changed meanwhile, so that the caller must retry.
    async fn try_delete_key(&mut self) -> Result<bool, Status> {
        let queue = &self.queue;
        let key = &self.key;
        let written = &self.written;

        // A write that has created the key is abandoned, which is proof unless another followed.
        if let Some(created) = &written.own
            && created.version == 1
        {
            let is_last_write = mod_revision_compare(key, created.mod_revision);
            if queue.delete_if(key, vec![is_last_write]).await?.succeeded {
                return Ok(true);
            }
        }

        let now = queue.read_position(key).await?;
        let Some(own) = &now.own else { return Ok(true) };

        // A write that found the key waiting is abandoned too.
        let waited = match &written.own {
            Some(kv) if written.ahead.is_some() => kv.mod_revision,
            _ => 0,
        };
        // This is the revision of the newest write whose call is known to have failed, or 0.
        // `inherited` is such a write of another call.
        let abandoned = waited.max(self.inherited);

        // After any other write, only an older key proves that no call has returned this one.
        let mut proof = vec![mod_revision_compare(key, own.mod_revision)];
        if own.mod_revision != abandoned {
            let Some(ahead) = &now.ahead else { return Ok(true) };
            proof.push(create_revision_compare(&ahead.key, ahead.create_revision));
        }

        // Another open call still needs the key, and cleans it up if it fails too.
        let member = &queue.member;
        if member.contenders.hand_over_cleanup(key, abandoned, &member.peers, member.reader()).await
        {
            return Ok(true);
        }
        Ok(queue.delete_if(key, proof).await?.succeeded)
    }
}
