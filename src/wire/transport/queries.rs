//! [`Queries`]: named questions to a member, with arguments and answers in JSON.
//!
//! A feature registers a handler once. Administrators reach it through the service `Query`, other
//! members on the peer port, and local commands on a node's admin socket. Stock etcd and earlier
//! releases have none of these, which is reported as `Unimplemented`, like an unknown name.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use kat_core::refusals;
use kat_proto::ids::MemberId;

/// The size limit of a query's JSON arguments.
pub(super) const QUERY_ARGUMENTS_BYTES_MAX: usize = 64 << 10;
/// The maximum number of concurrent queries. Further ones are rejected instead of queued, because
/// queries may wait for one another.
const RUNNING_QUERIES_MAX: usize = 256;

type QueryHandler = dyn Fn(&[u8]) -> BoxFuture<'static, Result<Vec<u8>, Status>> + Send + Sync;

/// The registry of a member's query handlers, by query name.
pub struct Queries {
    handlers: RwLock<BTreeMap<&'static str, (Handle, Arc<QueryHandler>)>>,
    running: Semaphore,
    /// The hash of each peer's secret, cached after it was verified at that peer's URL
    /// (`proof.rs`).
    pub(super) confirmed: Mutex<BTreeMap<MemberId, String>>,
}

impl Queries {
    pub(super) fn new() -> Queries {
        let running = Semaphore::new(RUNNING_QUERIES_MAX);
        Queries { handlers: RwLock::default(), running, confirmed: Mutex::default() }
    }

    /// Registers the handler for a query name. The handler runs on the caller's tokio runtime, not
    /// on the thread that carries raft messages, and is aborted if the requester disconnects.
    pub fn register<Q, A, F>(
        &self,
        name: &'static str,
        handler: impl Fn(Q) -> F + Send + Sync + 'static,
    ) where
        Q: DeserializeOwned,
        A: Serialize,
        F: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let handler = move |arguments: &[u8]| {
            // The handler is called outside the future, which must not borrow `arguments`.
            let work = serde_json::from_slice(arguments).map(&handler);
            let work = work.map_err(|why| Status::invalid_argument(format!("{name}: {why}")));
            async move {
                let work = work?;
                let answer = work.await?;
                encode_json(&answer)
            }
            .boxed()
        };
        self.handlers.write().insert(name, (Handle::current(), Arc::new(handler)));
    }

    /// Drops all handlers. They hold references to the member, which would keep it from closing.
    pub fn clear(&self) {
        let handlers = std::mem::take(&mut *self.handlers.write());
        drop(handlers);
    }

    /// Runs the handler of the query `name`, and returns its JSON answer. This does not check
    /// permissions; the caller must.
    ///
    /// # Errors
    /// Fails with `Unimplemented` for an unknown name, with `InvalidArgument` for malformed or
    /// oversized arguments, or with the handler's error.
    pub async fn answer(&self, name: &str, arguments: &[u8]) -> Result<Bytes, Status> {
        if arguments.len() > QUERY_ARGUMENTS_BYTES_MAX {
            return Err(Status::invalid_argument("the arguments of the query are too large"));
        }
        let (runtime, handler) = self.find_handler(name)?;
        let Ok(_turn) = self.running.try_acquire() else {
            return Err(Status::resource_exhausted("too many queries are running"));
        };

        let arguments = arguments.to_vec();
        let work = AbortOnDropHandle::new(runtime.spawn(async move { handler(&arguments).await }));
        Ok(work.await.map_err(|_cancelled| Status::from(refusals::STOPPED))??.into())
    }

    fn find_handler(&self, name: &str) -> Result<(Handle, Arc<QueryHandler>), Status> {
        let handlers = self.handlers.read();
        match handlers.get(name) {
            Some(found) => Ok(found.clone()),
            None if handlers.is_empty() => Err(Status::unavailable("it is starting or stopping")),
            None => Err(Status::unimplemented("this release of kat does not know the query")),
        }
    }
}

pub(super) fn encode_json(value: &impl Serialize) -> Result<Vec<u8>, Status> {
    serde_json::to_vec(value).map_err(|why| Status::internal(why.to_string()))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn a_query_is_answered_until_its_handler_is_dropped() {
        let queries = Queries::new();
        let held = Arc::new(1);
        let step = Arc::clone(&held);
        queries.register("next", move |number: u32| std::future::ready(Ok(number + *step)));
        assert_eq!(queries.answer("next", b"7").await.unwrap(), "8");
        let code = async |name: &str, arguments: &[u8]| {
            queries.answer(name, arguments).await.unwrap_err().code()
        };
        assert_eq!(code("next", b"seven").await, Code::InvalidArgument);
        assert_eq!(code("other", b"7").await, Code::Unimplemented);
        queries.clear();
        assert_eq!(code("next", b"7").await, Code::Unavailable);
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[tokio::test]
    async fn arguments_beyond_the_limit_are_refused() {
        let queries = Queries::new();
        queries.register("echo", |number: u32| std::future::ready(Ok(number)));
        let mut arguments = b"7".to_vec();
        arguments.resize(QUERY_ARGUMENTS_BYTES_MAX, b' ');
        assert_eq!(queries.answer("echo", &arguments).await.unwrap(), "7");

        arguments.push(b' ');
        let why = queries.answer("echo", &arguments).await.unwrap_err();
        assert!(
            why.code() == Code::InvalidArgument && why.message().contains("too large"),
            "{why}"
        );
    }
}
