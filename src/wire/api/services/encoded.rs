//! Lets a service of tonic encode the messages of its stream itself, so that none has to be in
//! memory as a whole. tonic still checks the headers and decodes the requests.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use tonic::Status;

/// A stream of encoded gRPC messages, in chunks that may split a message anywhere.
pub(crate) type EncodedChunkStream = BoxStream<'static, Result<Bytes, Status>>;

/// The empty placeholder stream that tonic gets from a service that encodes its messages itself.
pub(crate) type PlaceholderStream<T> = stream::Empty<Result<T, Status>>;

/// A service's self-encoded messages, carried in the extensions of its response.
#[derive(Clone)]
struct SelfEncodedChunks(Arc<Mutex<Option<EncodedChunkStream>>>);

/// Makes the response of a tonic service that encodes its messages itself.
pub(crate) fn self_encoded_response<T>(
    chunks: EncodedChunkStream,
) -> tonic::Response<PlaceholderStream<T>> {
    let mut response = tonic::Response::new(stream::empty());
    response.extensions_mut().insert(SelfEncodedChunks(Arc::new(Mutex::new(Some(chunks)))));
    response
}

/// Whether the response to this request is compressed, which the `grpc-accept-encoding` header
/// decides.
pub(crate) fn wants_compressed_response<T>(request: &tonic::Request<T>) -> bool {
    request.metadata().contains_key("grpc-accept-encoding")
}

/// Removes a service's self-encoded messages from the extensions of its response, if it has any.
pub(crate) fn take_encoded_chunks(extensions: &mut http::Extensions) -> Option<EncodedChunkStream> {
    extensions.remove().and_then(|SelfEncodedChunks(chunks)| chunks.lock().take())
}
