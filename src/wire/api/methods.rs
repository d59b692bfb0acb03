//! The methods of all gRPC services, from the descriptors of `proto/`.
//!
//! A method that is added to `proto/` gets its metrics without a change here. Facts that the
//! descriptors lack are listed where they are used: the handlers in `grpc/services.rs`, the JSON
//! gateway's paths in `gateway/routes.rs`, and the timed methods in `metrics/calls.rs`.

use std::sync::LazyLock;

use http::uri::PathAndQuery;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

use kat_proto::DESCRIPTORS;

/// All gRPC methods, in the order of their definitions in `proto/`.
pub(crate) static METHODS: LazyLock<Vec<Method>> = LazyLock::new(|| {
    let pool = decode_descriptors();
    let methods = |service: prost_reflect::ServiceDescriptor| service.methods().collect::<Vec<_>>();
    pool.services().flat_map(methods).map(|method| Method::new(&method)).collect()
});

/// The descriptor of a message, which is looked up at its first use. Only the JSON gateway needs
/// descriptors, so other members do not keep their memory.
type LazyDescriptor = LazyLock<MessageDescriptor, Box<dyn FnOnce() -> MessageDescriptor + Send>>;

/// A gRPC method.
#[derive(Debug)]
pub(crate) struct Method {
    /// The method's path, such as `/etcdserverpb.KV/Put`.
    pub(crate) path: PathAndQuery,
    /// Whether the method is unary or streaming.
    pub(crate) kind: StreamingKind,
    /// Set if the method is served without tonic.
    pub(crate) direct: Option<DirectMethod>,
    /// The name of the method's request message, without its package.
    pub(crate) input_name: String,
    /// The descriptor of the method's request message.
    pub(crate) input: LazyDescriptor,
    /// The descriptor of the method's response message.
    pub(crate) output: LazyDescriptor,
}

/// The streaming kind of a gRPC method: unary, server streaming or bidirectional.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamingKind {
    /// One request, one response.
    Unary,
    /// One request, any number of responses.
    ServerStream,
    /// Any number of requests and responses.
    BidiStream,
}

/// The gRPC methods that are served on a fast path without tonic, because they are by far the most
/// frequent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirectMethod {
    /// The method `KV.Put`.
    Put,
    /// The method `KV.Range`.
    Range,
    /// The method `KV.Txn`.
    Txn,
    /// The method `KV.DeleteRange`.
    DeleteRange,
}

impl Method {
    fn new(method: &MethodDescriptor) -> Method {
        let service = method.parent_service();
        let path = format!("/{}/{}", service.full_name(), method.name());
        Method {
            kind: match (method.is_client_streaming(), method.is_server_streaming()) {
                (false, false) => StreamingKind::Unary,
                (false, true) => StreamingKind::ServerStream,
                (true, _) => StreamingKind::BidiStream,
            },
            direct: DirectMethod::from_path(&path),
            path: path.parse().expect("the names of methods are valid in paths"),
            input_name: method.input().name().to_owned(),
            input: lazy_descriptor(&method.input()),
            output: lazy_descriptor(&method.output()),
        }
    }

    /// Returns the service's full name and the method's name, such as `etcdserverpb.KV` and `Put`.
    pub(crate) fn service_and_method_names(&self) -> (&str, &str) {
        split_method_path(self.path.path()).expect("the path has both names")
    }
}

fn decode_descriptors() -> DescriptorPool {
    DescriptorPool::decode(DESCRIPTORS).expect("the build wrote the descriptors")
}

fn lazy_descriptor(message: &MessageDescriptor) -> LazyDescriptor {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(decode_descriptors);
    let name = message.full_name().to_owned();
    LazyLock::new(Box::new(move || POOL.get_message_by_name(&name).expect("the pools are equal")))
}

/// Returns the gRPC method with this path, if there is one.
pub(crate) fn find_by_path(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.path.path() == path)
}

/// Splits the path of a method into the full name of the service and that of the method.
pub(crate) fn split_method_path(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix('/')?.rsplit_once('/')
}

impl DirectMethod {
    /// The path of the method.
    pub(crate) fn path(self) -> &'static str {
        match self {
            DirectMethod::Put => "/etcdserverpb.KV/Put",
            DirectMethod::Range => "/etcdserverpb.KV/Range",
            DirectMethod::Txn => "/etcdserverpb.KV/Txn",
            DirectMethod::DeleteRange => "/etcdserverpb.KV/DeleteRange",
        }
    }

    /// Returns the method with this path, if it is one of these.
    pub(crate) fn from_path(path: &str) -> Option<DirectMethod> {
        let all =
            [DirectMethod::Put, DirectMethod::Range, DirectMethod::Txn, DirectMethod::DeleteRange];
        all.into_iter().find(|direct| direct.path() == path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_method_has_the_messages_and_streams_of_its_descriptor() {
        let watch = find_by_path("/etcdserverpb.Watch/Watch").unwrap();
        assert_eq!(watch.kind, StreamingKind::BidiStream);
        assert_eq!(watch.service_and_method_names(), ("etcdserverpb.Watch", "Watch"));
        assert_eq!(watch.input.full_name(), "etcdserverpb.WatchRequest");
        let snapshot = find_by_path("/etcdserverpb.Maintenance/Snapshot").unwrap();
        assert_eq!((snapshot.kind, snapshot.direct), (StreamingKind::ServerStream, None));
        let put = find_by_path("/etcdserverpb.KV/Put").unwrap();
        assert_eq!((put.kind, put.direct), (StreamingKind::Unary, Some(DirectMethod::Put)));
        assert!(find_by_path("/etcdserverpb.KV/Pu").is_none());
    }

    #[test]
    fn every_service_has_methods() {
        for service in "KV Watch Lease Cluster Maintenance Auth Health Lock Election".split(' ') {
            assert!(
                METHODS.iter().any(|method| method.service_and_method_names().0.ends_with(service)),
                "{service:?}"
            );
        }
    }
}
