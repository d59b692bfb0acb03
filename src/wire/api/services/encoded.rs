//! Lets a service of tonic encode the messages of its stream itself, so that none has to be in
//! memory as a whole. tonic still checks the headers and decodes the requests.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use tonic::Status;

/// Encoded messages, which may be split anywhere.
pub(crate) type Chunks = BoxStream<'static, Result<Bytes, Status>>;

/// The stream that tonic gets from a service that encodes its messages itself.
pub(crate) type Encoded<T> = stream::Empty<Result<T, Status>>;

/// Those messages, in the extensions of the response.
#[derive(Clone)]
struct OwnChunks(Arc<Mutex<Option<Chunks>>>);

/// Makes the response of a tonic service that encodes its messages itself.
pub(crate) fn respond<T>(chunks: Chunks) -> tonic::Response<Encoded<T>> {
    let mut response = tonic::Response::new(stream::empty());
    response.extensions_mut().insert(OwnChunks(Arc::new(Mutex::new(Some(chunks)))));
    response
}

/// Whether tonic announces compressed responses to a request.
pub(crate) fn is_compressed<T>(request: &tonic::Request<T>) -> bool {
    request.metadata().contains_key("grpc-accept-encoding")
}

/// Takes the messages out of such a response.
pub(crate) fn take(extensions: &mut http::Extensions) -> Option<Chunks> {
    extensions.remove().and_then(|OwnChunks(chunks)| chunks.lock().take())
}
