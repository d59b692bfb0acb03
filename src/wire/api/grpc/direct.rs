//! Serves Put, Range, Txn and DeleteRange without tonic, which would take a third of the
//! processor time of a small call.

use std::pin::pin;

use bytes::Bytes;
use futures::future::poll_immediate;
use hyper::body::Incoming;
use prost::Message as _;
use tonic::Status;

use crate::api::client::Credentials;
use crate::api::grpc::dispatch::GrpcResponse;
use crate::api::grpc::request;
use crate::api::grpc::request_log::{CallStart, RequestLog};
use crate::api::grpc::response;
use crate::api::grpc::services::Services;
use crate::api::load::demand::Demand;
use crate::api::load::tally::{Account, Tally};
use crate::api::member::Member;
use crate::api::memory::budget::{Budget, Encoding, LARGE_BYTES_MIN, Share};
use crate::api::memory::unsent::{self, Unsent};
use crate::api::methods::Direct;
use crate::api::services::kv::{KvService, Listed};
use crate::api::services::txn_size;
use kat_proto::etcdserverpb::RangeResponse;

/// One call, once its message has arrived.
struct DirectCall<'a> {
    keys: &'a KvService,
    caller: &'a Credentials,
    /// The budget for large responses; none for calls of the gateway and the agent.
    budget: Option<&'a Budget>,
    /// The unsent bytes of the connection.
    unsent: &'a Unsent,
    member: &'a Member,
    start: CallStart,
    message: Bytes,
    tally: Tally<&'a Account>,
}

impl Services {
    /// Serves a call. With `has_budget`, a large response takes a share of the budget.
    pub(crate) async fn call_directly(
        &self,
        method: Direct,
        request: http::Request<Incoming>,
        start: CallStart,
        has_budget: bool,
        (unsent, account): (&Unsent, &Account),
    ) -> GrpcResponse {
        // Also while authentication is off: this member may be behind, and learn before it
        // reads that authentication is on.
        let caller = Credentials::read(request.headers(), request.extensions());
        let member = &*self.member;
        let mut call = DirectCall {
            keys: &self.keys,
            caller: &caller,
            budget: has_budget.then_some(&member.budget),
            unsent,
            member,
            start,
            message: Bytes::new(),
            tally: Tally::new(account, caller.user().cloned(), "invalid", start.began),
        };
        let outcome = async {
            let (body, bytes_max) = (request.into_body(), member.message_bytes_max());
            let intake = unsent.intake.as_ref().filter(|_| has_budget);
            let (message, _held) = request::receive(body, bytes_max, intake).await?;
            member.metrics.received_bytes.inc_by(message.len() as u64);
            (call.tally.bytes_in, call.message) = (message.len(), message.clone());
            match method {
                Direct::Put => call.put(message).await,
                Direct::Range => call.range(message).await,
                // Boxed, because they need more memory than the others, which all calls would take.
                Direct::Txn => Box::pin(call.txn(message, member.options.txn_ops_max)).await,
                Direct::DeleteRange => Box::pin(call.delete_range(message)).await,
            }
        };
        let outcome = outcome.await;
        outcome.unwrap_or_else(|status| {
            let took = call.tally.fail(status.code());
            if took > member.options.slow_after {
                start.log(member, method.path(), took, || call.tally.names());
            }
            status.into_http()
        })
    }
}

impl DirectCall<'_> {
    async fn put(&mut self, message: Bytes) -> Result<GrpcResponse, Status> {
        let request = request::decode(message)?;
        self.tally.demand = Demand::put(&request);
        let share = match self.budget {
            Some(_) => self.keys.reserve_for_put(&request, Encoding::Whole).await,
            None => None,
        };
        let response = self.keys.put(self.caller, request).await?;
        self.finish(response.encoded_len()).put(&response);
        self.respond(&response, share).await
    }

    async fn range(&mut self, message: Bytes) -> Result<GrpcResponse, Status> {
        let request = request::decode(message)?;
        self.tally.demand = Demand::range(&request);
        let is_small = self.keys.is_small(&request);
        let share = match self.budget.is_some() && !is_small {
            true => self.keys.reserve_for_range(self.caller, &request, Encoding::Pieces).await?,
            false => None,
        };
        let listed = self.keys.list(self.caller, request, is_small, share, self.unsent).await?;
        let listed = match (listed, self.budget) {
            (Listed::Whole(response, None), Some(budget))
                if response.kvs.first().is_some_and(|kv| kv.value.len() >= LARGE_BYTES_MIN) =>
            {
                Box::pin(self.with_share(response, budget)).await?
            }
            (listed, _) => listed,
        };
        Ok(match listed {
            Listed::Whole(response, share) => {
                self.tally.demand.on_range(response.count);
                self.finish(response.encoded_len()).range(&response);
                response::respond_range(response, self.budget, share).await
            }
            Listed::Rows(frame, rows) => {
                self.tally.demand.on_range(frame.count);
                self.finish(frame.encoded_len() + rows.bytes()).rows(&frame, &rows);
                response::respond_rows(&frame, rows)
            }
        })
    }

    /// Adds a share to the large value of one key. A get is not weighed before, which would slow
    /// all gets. So if it has to wait, it frees the value, and reads again.
    async fn with_share(&self, response: RangeResponse, budget: &Budget) -> Result<Listed, Status> {
        let mut share = pin!(budget.reserve(response.encoded_len()));
        if let Some(share) = poll_immediate(&mut share).await {
            return Ok(Listed::Whole(response, Some(share)));
        }
        drop(response);
        let (share, request) = (share.await, request::decode(self.message.clone())?);
        let is_small = self.keys.is_small(&request);
        self.keys.list(self.caller, request, is_small, Some(share), self.unsent).await
    }

    async fn txn(&mut self, message: Bytes, ops_max: usize) -> Result<GrpcResponse, Status> {
        txn_size::txn(&message, ops_max)?;
        let request = request::decode(message)?;
        self.tally.demand = Demand::txn(&request);
        let share = match self.budget {
            Some(_) => self.keys.reserve_for_txn(self.caller, &request, Encoding::Whole).await?,
            None => None,
        };
        let (response, share) =
            self.keys.txn(self.caller, request, share, Some(self.unsent)).await?;
        self.tally.demand.on_txn(&response);
        self.finish(response.encoded_len()).txn(&response);
        self.respond(&response, share).await
    }

    async fn delete_range(&mut self, message: Bytes) -> Result<GrpcResponse, Status> {
        let request = request::decode(message)?;
        self.tally.demand = Demand::delete(&request);
        let share = match self.budget {
            Some(_) => {
                self.keys.reserve_for_deletion(self.caller, &request, Encoding::Whole).await?
            }
            None => None,
        };
        let (response, share) = self.keys.delete_range(self.caller, request, share).await?;
        self.tally.demand.on_deleted(response.deleted);
        self.finish(response.encoded_len()).delete_range(&response);
        self.respond(&response, share).await
    }

    /// Counts the call with a response of this size, and returns its log.
    fn finish(&mut self, bytes: usize) -> RequestLog<'_> {
        let took = self.tally.finish(bytes);
        let DirectCall { member, start, message, tally, .. } = &*self;
        RequestLog { member, start: *start, took, message, tally }
    }

    /// Encodes a response once the client has read enough of the earlier ones.
    async fn respond(
        &self,
        response: &impl prost::Message,
        share: Option<Share>,
    ) -> Result<GrpcResponse, Status> {
        unsent::wait_unless_reserved(Some(self.unsent), &share).await;
        Ok(response::respond_counted(response, self.budget, share).await)
    }
}
