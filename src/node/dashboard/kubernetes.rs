//! [`Object`]: which object of Kubernetes a value holds.
//!
//! Kubernetes stores most objects as protobuf: four bytes, then an envelope with the kind and the
//! object. In all objects, the first field is the metadata.

use bytes::Bytes;
use prost::Message;
use serde::Serialize;

/// The first bytes of such a value.
const MAGIC: &[u8] = b"k8s\0";

/// An object of Kubernetes.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Object {
    #[serde(rename = "apiVersion")]
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
}

/// `runtime.Unknown`.
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    kind: Option<Kind>,
    #[prost(bytes = "bytes", tag = "2")]
    object: Bytes,
}

/// `runtime.TypeMeta`.
#[derive(Clone, PartialEq, Message)]
struct Kind {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// Any object.
#[derive(Clone, PartialEq, Message)]
struct Contents {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

/// `meta.ObjectMeta`.
#[derive(Clone, PartialEq, Message)]
struct Metadata {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
}

impl Object {
    /// Reads a value; `None` if it holds something else.
    pub(super) fn read(value: &[u8]) -> Option<Object> {
        let envelope = Envelope::decode(value.strip_prefix(MAGIC)?).ok()?;
        let Kind { api_version, kind } = envelope.kind?;
        let contents = Contents::decode(envelope.object).ok().unwrap_or_default();
        let Metadata { name, namespace } = contents.metadata.unwrap_or_default();
        Some(Object { api_version, kind, namespace, name })
    }
}

impl std::fmt::Display for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Object { kind, namespace, name, .. } = self;
        let slash = if namespace.is_empty() { "" } else { "/" };
        write!(f, "{kind} {namespace}{slash}{name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pod as the API server of Kubernetes writes it, with few fields.
    const POD: &[u8] = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x14\x0a\x10\x0a\x03web\x12\x00\
                         \x1a\x07default\x12\x00\x1a\x00\x22\x00";

    #[test]
    fn an_object_has_its_kind_and_its_name() {
        let pod = Object::read(POD).unwrap();
        assert_eq!((pod.to_string().as_str(), &*pod.api_version), ("Pod default/web", "v1"));
    }

    #[test]
    fn other_values_are_no_objects() {
        for value in [&b""[..], b"k8s", b"k8s\0", b"{}", b"k8s\0\xff\xff\xff", &POD[..9]] {
            assert_eq!(Object::read(value), None, "{value:?}");
        }
        // A damaged object still has its kind.
        assert_eq!(Object::read(b"k8s\0\x0a\x05\x12\x03Pod\x12\x01\xff").unwrap().kind, "Pod");
    }
}
