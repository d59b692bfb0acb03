//! Reads YAML as etcd does for its configuration file: with anchors, aliases, merge keys and
//! tags. The last of duplicate keys wins, and only the first document is read.
//!
//! `serde-saphyr` parses, expands aliases and enforces the limits. A number or a boolean keeps its
//! spelling, because the flag decides what `007` or `no` means.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Location, MergeKeyPolicy, NonFiniteFloatPolicy, Spanned};

use super::diagnose::SourceSpan;
use super::value::{YamlContent, YamlMapEntry, YamlValue};
use super::yaml::{NESTING_DEPTH_MAX, guess_syntax_error_cause};

/// The maximum number of values, and of bytes of text, to which the aliases of a file may expand.
const VALUES_MAX: usize = 1 << 16;
const TEXT_BYTES_MAX: usize = 4 << 20;

/// The first YAML document of a file.
pub(crate) struct YamlDocument {
    pub(crate) root: YamlValue,
    /// Warnings about the parts of the file that are ignored.
    pub(crate) warnings: Vec<String>,
}

/// A value as the parser delivers it.
enum Node {
    Null,
    /// A number or a boolean, as Rust prints it. Its spelling is in the file.
    Literal(String),
    Text(String),
    List(Vec<Spanned<Node>>),
    Map(Vec<(Spanned<Node>, Spanned<Node>)>),
}

/// Parses YAML as etcd does. An error message begins with the line number.
pub(crate) fn parse_lenient_yaml(text: &str) -> Result<YamlDocument, String> {
    // YAML 1.1 has three more line breaks, which also end a comment.
    let text = &text.replace(['\u{85}', '\u{2028}', '\u{2029}'], "\n");
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        // In etcd, merged entries override the keys before the merge key, against the standard.
        merge_keys: MergeKeyPolicy::AsOrdinary,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        skip_null_documents: false,
        with_snippet: false,
        budget: serde_saphyr::budget! {
            max_depth: NESTING_DEPTH_MAX,
            max_nodes: VALUES_MAX,
            max_total_scalar_bytes: TEXT_BYTES_MAX,
            enforce_alias_anchor_ratio: false,
        },
    };
    let mut documents = serde_saphyr::iter_from_str_with_options::<Spanned<Node>>(text, options);

    let first = documents.next().transpose().map_err(|why| describe_error(&why, text))?;
    let first = first.filter(|first| !matches!(first.value, Node::Null));
    let further = documents.find_map(|document| match document {
        Ok(Spanned { value: Node::Null, .. }) => None,
        Ok(document) => Some(document.referenced.line()),
        Err(why) => Some(line_of_error(&why)),
    });

    let mut warnings = Vec::new();
    let root = match (first, further) {
        (Some(first), _) => convert(first, text, &mut warnings)?,
        (None, None) => YamlValue::scalar("", false),
        // etcd would start a member with default settings, and without TLS.
        (None, Some(line)) => {
            return Err(format!("line {line}: settings follow an empty YAML document"));
        }
    };
    warnings.extend(further.map(|line| {
        format!("only the first YAML document counts: line {line} and all after it have no effect")
    }));
    Ok(YamlDocument { root, warnings })
}

fn line_of_error(why: &serde_saphyr::Error) -> u64 {
    why.location().map_or(1, |place| place.line())
}

fn describe_error(why: &serde_saphyr::Error, text: &str) -> String {
    let line = line_of_error(why);
    if why.budget_breach().is_some() {
        return format!("line {line}: with its aliases, the file is too large or nests too deeply");
    }
    let cause = guess_syntax_error_cause(text).map(|cause| format!("; {cause}"));
    format!("line {line}: the file is not valid YAML: {why}{}", cause.unwrap_or_default())
}

fn convert(
    node: Spanned<Node>,
    text: &str,
    warnings: &mut Vec<String>,
) -> Result<YamlValue, String> {
    Ok(match node.value {
        Node::Null => YamlValue::scalar("", false),
        Node::Literal(printed) => {
            YamlValue::scalar(plain_spelling(node.defined, text).unwrap_or(&printed), false)
        }
        Node::Text(text) => YamlValue::scalar(&text, true),
        Node::List(items) => {
            let items = items.into_iter().map(|item| convert(item, text, warnings));
            YamlContent::List(items.collect::<Result<_, _>>()?).into()
        }
        Node::Map(pairs) => YamlContent::Map(convert_entries(pairs, text, warnings)?).into(),
    })
}

/// Returns the word at a place; `None` if it has quotes, as in `!!int "1"`, or is a block scalar.
fn plain_spelling(place: Location, text: &str) -> Option<&str> {
    let offset = usize::try_from(place.span().byte_offset()?).ok()?;
    let length = usize::try_from(place.span().byte_len()?).ok()?;
    let source = text.get(offset..offset + length)?;
    source.split(char::is_whitespace).next().filter(|it| !it.starts_with(['"', '\'', '|', '>']))
}

/// Converts a mapping, and expands its merge keys (`<<`). The first mapping of a merged list wins.
fn convert_entries(
    pairs: Vec<(Spanned<Node>, Spanned<Node>)>,
    text: &str,
    warnings: &mut Vec<String>,
) -> Result<Vec<YamlMapEntry>, String> {
    let mut entries = BTreeMap::new();
    // Only keys that are written out count as repeated, and merged ones do not.
    let mut written = BTreeSet::new();
    for (key, value) in pairs {
        let line = key.referenced.line();
        let is_plain = plain_spelling(key.defined, text).is_some();
        let YamlContent::Scalar { text: key, .. } = convert(key, text, warnings)?.body else {
            return Err(format!("line {line}: a key is a list or a mapping: is it a template?"));
        };
        let value = convert(value, text, warnings)?;

        if key != "<<" || !is_plain {
            if !written.insert(key.clone()) {
                warnings.push(format!("the key {key:?} is repeated: the last one counts"));
            }
            entries.insert(key, value);
            continue;
        }

        let merged = match value.body {
            YamlContent::List(list) => list,
            body => vec![body.into()],
        };
        for map in merged.into_iter().rev() {
            let YamlContent::Map(map) = map.body else {
                return Err(format!("line {line}: a merge key needs a mapping or a list of them"));
            };
            entries.extend(map.into_iter().map(|entry| (entry.key, entry.value)));
        }
    }

    let entry = |(key, value)| YamlMapEntry { key, place: SourceSpan::default(), value };
    Ok(entries.into_iter().map(entry).collect())
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! visit_literals {
    ($($method:ident($kind:ty)),*) => {$(
        fn $method<E>(self, value: $kind) -> Result<Node, E> {
            Ok(Node::Literal(value.to_string()))
        }
    )*};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    visit_literals!(visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64));
    visit_literals!(visit_i128(i128), visit_u128(u128));

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_str<E>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let items = std::iter::from_fn(|| list.next_element().transpose());
        items.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let pairs = std::iter::from_fn(|| map.next_entry().transpose());
        pairs.collect::<Result<_, _>>().map(Node::Map)
    }
}

#[cfg(test)]
mod tests {
    use super::super::TypedValue;
    use super::*;

    /// Returns the text of the key `a`.
    fn value_of_a(text: &str) -> String {
        let root = parse_lenient_yaml(text).unwrap_or_else(|why| panic!("{text}: {why}")).root;
        let TypedValue::Map(entries) = root.typed_value() else { panic!("{text}: no mapping") };
        entries.iter().find(|entry| entry.key == "a").unwrap().value.scalar_text().to_owned()
    }

    #[test]
    fn a_scalar_keeps_its_spelling_wherever_it_stands() {
        let spellings = "007|no|Y|1e3|1.10|0x1F|1_000|+5|.inf|1e999|2001-01-01|1:30|\
                         99999999999999999999999|-99999999999999999999999999999999999999999";
        for spelling in spellings.split('|') {
            for form in [
                "é: é\na: X # note\n",
                "a:\tX",
                "a: &x X\n",
                "b: &x X\na: *x\n",
                "b: &x {é: 1, a: X}\n<<: *x\n",
                "a: !!str X\n",
                "{a: X}",
                "a:\n  X\n",
            ] {
                let text = form.replace('X', spelling);
                assert_eq!(value_of_a(&text), spelling, "{text}");
            }
        }
        assert_eq!(value_of_a(r#"a: !!int "\x312""#), "12");
    }

    #[test]
    fn a_merge_key_overrides_only_the_keys_before_it() {
        assert_eq!(value_of_a("a: own\n<<: {a: merged}\n"), "merged");
        assert_eq!(value_of_a("<<: {a: merged}\na: own\n"), "own");
        assert_eq!(value_of_a("a: own\n'<<': {a: quoted}\n"), "own");
    }
}
