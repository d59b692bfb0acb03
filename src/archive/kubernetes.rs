//! The keys and the metadata of Kubernetes' objects, for `undo` and the dashboard.
//!
//! Kubernetes stores most objects as protobuf: four bytes, then an envelope with the kind and the
//! object. In all objects, the first field is the metadata.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use kat_proto::mvccpb::KeyValue;

pub(crate) const REGISTRY_KEY_PREFIX: &str = "/registry/";
/// The magic prefix of a Kubernetes object that is stored as protobuf.
const PROTOBUF_MAGIC: &[u8] = b"k8s\0";

/// The kinds of owners that recreate a missing pod. A `Node` recreates the mirror of a static pod.
const POD_CONTROLLERS: [(&str, &str); 5] = [
    ("apps/v1", "ReplicaSet"),
    ("apps/v1", "StatefulSet"),
    ("apps/v1", "DaemonSet"),
    ("v1", "ReplicationController"),
    ("v1", "Node"),
];
/// The labels of the endpoints that Kubernetes derives from other objects.
const DERIVED_ENDPOINT_LABELS: [(&str, &str); 3] = [
    ("endpointslice.kubernetes.io/managed-by", "endpointslice-controller.k8s.io"),
    ("endpointslice.kubernetes.io/managed-by", "endpointslicemirroring-controller.k8s.io"),
    ("endpoints.kubernetes.io/managed-by", "endpoint-controller"),
];

/// The API version, kind, namespace and name of a Kubernetes object.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Object {
    #[serde(rename = "apiVersion")]
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
}

/// The fields of a Kubernetes object's `metadata` that an undo needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ObjectMetadata {
    pub(crate) uid: String,
    /// Whether the object has a `deletionTimestamp`.
    pub(crate) is_terminating: bool,
    pub(crate) owners: Vec<OwnerReference>,
    labels: BTreeMap<String, String>,
}

/// Kubernetes' `runtime.Unknown`: the protobuf envelope around a stored object.
#[derive(Message)]
struct ProtobufEnvelope {
    #[prost(message, optional, tag = "1")]
    kind: Option<TypeMeta>,
    #[prost(bytes = "bytes", tag = "2")]
    object: Bytes,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Message)]
struct ObjectWithMetadata {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ObjectMeta>,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<()>,
    #[prost(btree_map = "string, string", tag = "11")]
    labels: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<OwnerReference>,
}

/// Kubernetes' `OwnerReference`.
#[derive(Message, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct OwnerReference {
    #[prost(string, tag = "1")]
    pub(crate) kind: String,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
    #[prost(string, tag = "4")]
    pub(crate) uid: String,
    #[prost(string, tag = "5")]
    api_version: String,
    #[prost(bool, tag = "6")]
    controller: bool,
}

#[derive(Message)]
struct Pod {
    #[prost(message, optional, tag = "3")]
    status: Option<PodStatus>,
}

#[derive(Message)]
struct PodStatus {
    #[prost(string, tag = "1")]
    phase: String,
}

impl Object {
    /// Parses a stored value. Returns `None` unless it is a Kubernetes object in protobuf.
    pub fn read(value: &[u8]) -> Option<Object> {
        let envelope = ProtobufEnvelope::decode(value.strip_prefix(PROTOBUF_MAGIC)?).ok()?;
        let TypeMeta { api_version, kind } = envelope.kind?;
        let contents = ObjectWithMetadata::decode(envelope.object).ok().unwrap_or_default();
        let ObjectMeta { name, namespace, .. } = contents.metadata.unwrap_or_default();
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

impl ObjectMetadata {
    /// Parses the metadata of an object in protobuf or JSON. Returns `None` for other values, such
    /// as an encrypted object.
    pub(crate) fn parse(value: &[u8]) -> Option<ObjectMetadata> {
        if let Some(envelope) = value.strip_prefix(PROTOBUF_MAGIC) {
            let envelope = ProtobufEnvelope::decode(envelope).ok()?;
            let meta = ObjectWithMetadata::decode(envelope.object).ok()?.metadata?;
            return Some(ObjectMetadata {
                uid: meta.uid,
                is_terminating: meta.deletion_timestamp.is_some(),
                owners: meta.owner_references,
                labels: meta.labels,
            });
        }

        // Kubernetes stores custom resources as JSON.
        let object: serde_json::Value = serde_json::from_slice(value).ok()?;
        let meta = object.get("metadata")?;
        Some(ObjectMetadata {
            uid: meta["uid"].as_str().unwrap_or_default().to_owned(),
            is_terminating: meta["deletionTimestamp"].is_string(),
            owners: Vec::deserialize(&meta["ownerReferences"]).unwrap_or_default(),
            labels: BTreeMap::deserialize(&meta["labels"]).unwrap_or_default(),
        })
    }
}

/// Returns whether a key holds a Kubernetes object whose deletion has begun.
pub(crate) fn is_terminating(kv: &KeyValue) -> bool {
    kv.key.starts_with(REGISTRY_KEY_PREFIX.as_bytes())
        && ObjectMetadata::parse(&kv.value).is_some_and(|it| it.is_terminating)
}

/// Returns whether Kubernetes' own controllers recreate an object after its deletion.
pub(crate) fn is_recreated_by_controller(resource: &str, value: &[u8]) -> bool {
    let ObjectMetadata { owners, labels, .. } = ObjectMetadata::parse(value).unwrap_or_default();
    match resource {
        // Events only report on other objects, and controllers write new ones.
        "events" => true,
        "endpointslices" | "services/endpoints" => {
            labels.iter().any(|(name, value)| DERIVED_ENDPOINT_LABELS.contains(&(name, value)))
        }
        "pods" => {
            let mut controllers = owners.iter().filter(|owner| owner.controller);
            controllers.any(|owner| match (&*owner.api_version, &*owner.kind) {
                // A job does not replace a pod that has finished.
                ("batch/v1", "Job") => {
                    !matches!(pod_phase(value).as_deref(), Some("Succeeded" | "Failed"))
                }
                owner => POD_CONTROLLERS.contains(&owner),
            })
        }
        _ => false,
    }
}

fn pod_phase(pod: &[u8]) -> Option<String> {
    if let Some(envelope) = pod.strip_prefix(PROTOBUF_MAGIC) {
        return Some(
            Pod::decode(ProtobufEnvelope::decode(envelope).ok()?.object).ok()?.status?.phase,
        );
    }
    let object: serde_json::Value = serde_json::from_slice(pod).ok()?;
    object["status"]["phase"].as_str().map(str::to_owned)
}

/// Returns a key's resource type, such as `pods`, if the key is in `namespace` or is that
/// namespace.
pub(crate) fn resource_in_namespace<'a>(key: &'a [u8], namespace: &str) -> Option<&'a str> {
    let path = str::from_utf8(key).ok()?.strip_prefix(REGISTRY_KEY_PREFIX)?;
    let (first, rest) = path.split_once('/')?;
    if first == "namespaces" {
        return (rest == namespace).then_some(first);
    }

    // The keys of services and of other API groups have one more path segment.
    let has_group = first.contains('.') || first == "services";
    let (second, rest) = if has_group { rest.split_once('/')? } else { ("", rest) };
    let resource = &path[..first.len() + usize::from(has_group) + second.len()];
    rest.split_once('/').filter(|(name, _)| *name == namespace).map(|_| resource)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_belongs_to_the_namespace_at_its_own_level() {
        for (key, expected) in [
            ("namespaces/web", Some("namespaces")),
            ("configmaps/web/a", Some("configmaps")),
            ("services/specs/web/a", Some("services/specs")),
            ("example.com/widgets/web/a", Some("example.com/widgets")),
            ("namespaces/web2", None),
            ("clusterroles/web", None),
            ("configmaps/other/web", None),
            ("example.com/web/global", None),
            ("example.com/widgets/web", None),
        ] {
            assert_eq!(
                resource_in_namespace(format!("{REGISTRY_KEY_PREFIX}{key}").as_bytes(), "web"),
                expected,
                "{key}"
            );
        }
    }

    #[test]
    fn metadata_is_read_from_both_encodings() {
        let json = br#"{"metadata":{"uid":"u","deletionTimestamp":"1970-01-01T00:00:07Z",
            "ownerReferences":[{}]}}"#;
        let protobuf = b"k8s\0\x12\x0b\x0a\x09\x2a\x01u\x4a\x02\x08\x07\x6a\x00";
        let uid = "u".to_owned();
        let owners = vec![OwnerReference::default()];
        let expected =
            ObjectMetadata { uid, is_terminating: true, owners, labels: BTreeMap::new() };
        assert_eq!(ObjectMetadata::parse(json).as_ref(), Some(&expected));
        assert_eq!(ObjectMetadata::parse(protobuf), Some(expected));
        assert_eq!(ObjectMetadata::parse(b"k8s:enc:aescbc:v1:a:..."), None);
    }

    #[test]
    fn the_phase_of_a_pod_is_read_from_protobuf() {
        assert_eq!(pod_phase(b"k8s\0\x12\x0a\x1a\x08\x0a\x06Failed").as_deref(), Some("Failed"));
    }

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
