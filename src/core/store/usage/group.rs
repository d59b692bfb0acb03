//! Groups keys by their own separators and by Kubernetes' resources, and writes keys as text.
//!
//! A group is always a prefix of its keys. `/`, `:` and `|` end a part. A name without them is
//! divided at `-`, `_`, `.` or a space, and a key without any of these before its first digit.

use std::fmt::Write as _;
use std::iter::successors;

use super::sizes::RangeSize;
use crate::store::index::key::KeyIndex;
use crate::store::index::tree::Tree;

/// The longest result of [`group_of`], in bytes.
pub(super) const GROUP_PREFIX_BYTES_MAX: usize = 128;
/// The prefixes under which kube-apiserver and OpenShift keep their resources.
const KUBERNETES_ROOT_PREFIXES: [&[u8]; 3] = [b"/registry/", b"/kubernetes.io/", b"/openshift.io/"];
/// The Kubernetes resources in which nodes, controllers and kube-apiservers record their
/// heartbeats.
const KUBERNETES_LEASE_RESOURCES: [&[u8]; 3] = [b"leases/", b"masterleases/", b"peerserverleases/"];
/// Keys that kube-apiserver writes at its start, which show its `--etcd-prefix`.
const APISERVER_MARKER_KEYS: [&[u8]; 2] = [b"masterleases/", b"namespaces/kube-system"];

/// Returns the prefix under which a key is grouped in statistics, of at most 128 bytes: its
/// Kubernetes resource, or up to two leading path segments, without the key's last segment.
pub fn group_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(GROUP_PREFIX_BYTES_MAX)];
    let end = match (kubernetes_root_len(key), path_segment_end(key, 0)) {
        (Some(root), _) => kubernetes_resource_end(key, root)
            .or_else(|| path_segment_end(key, root))
            .unwrap_or(root),
        // A part after a colon, or with a digit at its start, is an id more often than a kind.
        (None, Some(first)) if key[first - 1] != b'/' => first,
        (None, Some(first)) if key.get(first).is_some_and(u8::is_ascii_digit) => first,
        (None, Some(first)) => path_segment_end(key, first).unwrap_or(first),
        (None, None) => name_stem_end(key, 0).unwrap_or(key.len()),
    };
    &key[..end]
}

/// The prefix that groups a key one level below a parent prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildPrefix<'a> {
    /// A prefix that ends with `/`, `:` or `|`, such as a path segment or a Kubernetes resource.
    Part(&'a [u8]),
    /// A prefix that ends within the key's last path segment, such as `web-` of `web-0`.
    Stem(&'a [u8]),
    /// The key cannot be divided further.
    Key,
}

/// Returns the prefix that groups `key` one level below its first `from` bytes.
pub(super) fn child_prefix(key: &[u8], from: usize) -> ChildPrefix<'_> {
    let root = kubernetes_root_len(key);
    let resource =
        root.and_then(|root| kubernetes_resource_end(key, root)).filter(|end| from < *end);
    let from = from.max(root.unwrap_or(0));
    match resource.or_else(|| path_segment_end(key, from)) {
        Some(end) => ChildPrefix::Part(&key[..end]),
        None => {
            name_stem_end(key, from).map_or(ChildPrefix::Key, |end| ChildPrefix::Stem(&key[..end]))
        }
    }
}

/// Returns whether a key is under one of the default root prefixes of Kubernetes or OpenShift.
pub(super) fn is_kubernetes_key(key: &[u8]) -> bool {
    kubernetes_root_len(key).is_some()
}

/// Returns whether the `auto` quota must never refuse writes to a key or prefix, because the
/// cluster would stop. These are the kat agent's keys, and Kubernetes' lease resources under any
/// `--etcd-prefix` of up to three path segments.
pub(super) fn is_auto_quota_exempt(tree: &Tree<KeyIndex>, key: &[u8]) -> bool {
    let is_root = |root: &[u8]| {
        let exists = |name: &&[u8]| RangeSize::of_prefix(tree, &[root, name].concat()).keys > 0;
        KUBERNETES_ROOT_PREFIXES.contains(&root) || APISERVER_MARKER_KEYS.iter().any(exists)
    };
    let is_lease = |(root, rest): (_, &[u8])| {
        KUBERNETES_LEASE_RESOURCES.iter().any(|name| rest.starts_with(name)) && is_root(root)
    };

    // Below a known root, a deeper part is a namespace or a custom resource.
    let parts = if is_kubernetes_key(key) { 1 } else { 3 };
    let ends = successors(path_segment_end(key, 0), |end| path_segment_end(key, *end)).take(parts);
    key.starts_with(b"/kat/") || ends.map(|end| key.split_at(end)).any(is_lease)
}

fn kubernetes_root_len(key: &[u8]) -> Option<usize> {
    KUBERNETES_ROOT_PREFIXES.iter().find(|root| key.starts_with(root)).map(|root| root.len())
}

/// Returns the end of the Kubernetes resource name that begins at `root`. The name has two parts if
/// the first is `services`, or an API group, which has a dot.
fn kubernetes_resource_end(key: &[u8], root: usize) -> Option<usize> {
    let first = path_segment_end(key, root)?;
    let part = &key[root..first];
    if part.contains(&b'.') || part == b"services/" {
        path_segment_end(key, first)
    } else {
        Some(first)
    }
}

/// Returns the offset after the separator that ends the path segment at `from`, if there is one. A
/// separator at `from` itself does not count.
fn path_segment_end(key: &[u8], from: usize) -> Option<usize> {
    let at = key.get(from + 1..)?.iter().position(|byte| matches!(byte, b'/' | b':' | b'|'))?;
    Some(from + at + 2)
}

fn name_stem_end(key: &[u8], from: usize) -> Option<usize> {
    let rest = key.get(from + 1..)?;
    let separator = rest.iter().position(|byte| matches!(byte, b'-' | b'_' | b'.' | b' '));
    let word = key.iter().take_while(|byte| byte.is_ascii_alphabetic()).count();
    let is_numbered = from < word && key.get(word).is_some_and(u8::is_ascii_digit);
    separator.map(|at| from + at + 2).or(is_numbered.then_some(word))
}

/// Returns the exclusive end of the range of keys with `prefix`; `None` if the range is unbounded.
pub(super) fn prefix_range_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

/// Writes a key as text that is safe in a terminal, a log and a label. Backslashes, control and
/// invisible characters and invalid UTF-8 become `\xNN`, so different keys differ as text.
pub fn key_text(key: &[u8]) -> String {
    fn escape(text: &mut String, bytes: &[u8]) {
        for byte in bytes {
            write!(text, "\\x{byte:02x}").expect("a string grows");
        }
    }

    let mut text = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for letter in chunk.valid().chars() {
            let is_invisible = matches!(
                letter,
                '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}'
            );
            if letter == '\\' || letter.is_control() || is_invisible || letter == '\u{feff}' {
                escape(&mut text, letter.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(letter);
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text
}

/// Parses a key from the escaped text that [`key_text`] writes. A backslash that does not begin
/// `\xNN` is taken literally.
pub fn parse_key_text(text: &str) -> Vec<u8> {
    let mut key = Vec::new();
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        let digits = rest.strip_prefix(b"\\x").and_then(|after| after.get(..2));
        match digits.and_then(|digits| hex::decode(digits).ok()) {
            Some(byte) => {
                key.extend(byte);
                rest = &rest[4..];
            }
            None => {
                key.push(*first);
                rest = tail;
            }
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_follow_separators_and_resources() {
        for (key, group) in [
            ("/registry/pods/default/web-0", "/registry/pods/"),
            ("/registry/pods/", "/registry/pods/"),
            ("/registry/kyverno.io/reports/default/a", "/registry/kyverno.io/reports/"),
            ("/registry/kyverno.io/", "/registry/kyverno.io/"),
            ("/registry/services/specs/default/a", "/registry/services/specs/"),
            ("/registry/health", "/registry/"),
            ("/app/users/1/name", "/app/users/"),
            ("/app/x", "/app/"),
            ("/jobs/17/log", "/jobs/"),
            ("my-app/x", "my-app/"),
            ("user:ann:name", "user:"),
            ("key-0001", "key-"),
            ("key0001", "key"),
            ("foo", "foo"),
            ("/", "/"),
            ("", ""),
        ] {
            assert_eq!(key_text(group_of(key.as_bytes())), group, "{key}");
        }
        assert_eq!(group_of(&[b'k'; 1000]).len(), GROUP_PREFIX_BYTES_MAX);
    }

    #[test]
    fn a_child_is_one_level_below_any_prefix() {
        let key = b"/registry/a.io/jobs/default/web-0";
        let children = [0, 3, 15, 20, 28, 32, 33].map(|from| child_prefix(key, from));
        let resource = ChildPrefix::Part(&key[..20]);
        let stem = ChildPrefix::Stem(&key[..32]);
        let namespace = ChildPrefix::Part(&key[..28]);
        assert_eq!(
            children,
            [resource, resource, resource, namespace, stem, ChildPrefix::Key, ChildPrefix::Key]
        );
        assert_eq!(child_prefix(b"/registry/health", 0), ChildPrefix::Key);
    }

    #[test]
    fn every_key_is_safe_text_that_reads_back() {
        let key = b"a\x1b[2J\n\\x41\xff\xc3\xa4\xe2\x80\xae";
        let text = key_text(key);
        assert_eq!(text, "a\\x1b[2J\\x0a\\x5cx41\\xff\u{e4}\\xe2\\x80\\xae");
        assert_eq!(parse_key_text(&text), key);
        assert_eq!(parse_key_text("a\\b\\xzz\\x4"), b"a\\b\\xzz\\x4");
        assert_eq!(
            (prefix_range_end(b"a\xff"), prefix_range_end(b"\xff")),
            (Some(b"b".to_vec()), None)
        );
    }
}
