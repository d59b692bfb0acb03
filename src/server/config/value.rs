//! YAML values with their source positions, and the types of unquoted scalars.
//!
//! Types follow the core schema of YAML 1.2, so `yes` is a string. Numbers are decimal. `shape.rs`
//! decides what a field accepts.

use serde_json::Value as Json;

use super::diagnose::SourceSpan;

/// A YAML value and its position in the file.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct YamlValue {
    pub(super) place: SourceSpan,
    pub(super) body: YamlContent,
}

/// The content of a YAML value.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum YamlContent {
    /// A scalar. A quoted scalar is always a string.
    Scalar { text: String, quoted: bool },
    /// A YAML sequence.
    List(Vec<YamlValue>),
    /// A YAML mapping, in the order of the file; keys may repeat.
    Map(Vec<YamlMapEntry>),
}

/// An entry of a YAML mapping: the key, the key's position, and the value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct YamlMapEntry {
    pub(crate) key: String,
    pub(super) place: SourceSpan,
    pub(crate) value: YamlValue,
}

/// A YAML value with the type that the YAML 1.2 core schema gives it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum TypedValue<'a> {
    Nothing,
    Bool,
    /// An integer. An integer that overflows `i128` becomes `i128::MAX`.
    Whole(i128),
    Number,
    Text(&'a str),
    List(&'a [YamlValue]),
    Map(&'a [YamlMapEntry]),
}

impl YamlValue {
    /// Creates a scalar without a position in a file.
    pub(super) fn scalar(text: &str, quoted: bool) -> Self {
        Self::from(YamlContent::Scalar { text: text.to_owned(), quoted })
    }

    /// Converts JSON to a value. JSON strings count as quoted.
    pub(crate) fn from_json(json: &Json) -> Self {
        Self::from(match json {
            Json::Null => return Self::scalar("", false),
            Json::Bool(_) | Json::Number(_) => return Self::scalar(&json.to_string(), false),
            Json::String(text) => return Self::scalar(text, true),
            Json::Array(list) => YamlContent::List(list.iter().map(Self::from_json).collect()),
            Json::Object(map) => {
                let entry = |(key, json): (&String, &Json)| YamlMapEntry {
                    key: key.clone(),
                    place: SourceSpan::default(),
                    value: Self::from_json(json),
                };
                YamlContent::Map(map.iter().map(entry).collect())
            }
        })
    }

    /// Returns the value with its type resolved by the core schema.
    pub(crate) fn typed_value(&self) -> TypedValue<'_> {
        match &self.body {
            YamlContent::Scalar { text, quoted: true } => TypedValue::Text(text),
            YamlContent::Scalar { text, quoted: false } => resolve_unquoted_scalar(text),
            YamlContent::List(list) => TypedValue::List(list),
            YamlContent::Map(map) => TypedValue::Map(map),
        }
    }

    /// Returns whether the value is an unquoted scalar.
    pub(crate) fn is_unquoted_scalar(&self) -> bool {
        matches!(self.body, YamlContent::Scalar { quoted: false, .. })
    }

    /// Returns the text of a scalar as written, or the empty string for a list or a mapping.
    pub(crate) fn scalar_text(&self) -> &str {
        match &self.body {
            YamlContent::Scalar { text, .. } => text,
            YamlContent::List(_) | YamlContent::Map(_) => "",
        }
    }

    /// Returns whether the value is a string that would be a number without its quotes.
    pub(super) fn is_quoted_number(&self) -> bool {
        let TypedValue::Text(text) = self.typed_value() else { return false };
        matches!(resolve_unquoted_scalar(text), TypedValue::Whole(_) | TypedValue::Number)
    }

    /// Names the value's type for error messages.
    pub(super) fn type_name(&self) -> &'static str {
        match self.typed_value() {
            TypedValue::Nothing => "empty",
            TypedValue::Bool => "a boolean",
            TypedValue::Whole(_) => "an integer",
            TypedValue::Number => "a number",
            TypedValue::Text(_) => "a string",
            TypedValue::List(_) => "a list",
            TypedValue::Map(_) => "a mapping",
        }
    }
}

impl From<YamlContent> for YamlValue {
    fn from(body: YamlContent) -> Self {
        Self { place: SourceSpan::default(), body }
    }
}

fn resolve_unquoted_scalar(text: &str) -> TypedValue<'_> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let is_float = text.bytes().all(|byte| byte.is_ascii_digit() || b".eE+-".contains(&byte));
    match text {
        "" | "~" | "null" | "Null" | "NULL" => TypedValue::Nothing,
        "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => TypedValue::Bool,
        _ if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) => {
            TypedValue::Whole(text.parse().unwrap_or(i128::MAX))
        }
        _ if is_float && text.parse::<f64>().is_ok() => TypedValue::Number,
        _ => TypedValue::Text(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_means_what_the_core_schema_says() {
        for (noun, texts) in [
            ("empty", "|~"),
            ("a boolean", "true|False"),
            ("a string", "yes|0xff|1_000|e3|.|-|10.100.0.0|10.100.0.0/16|inf|.nan|é"),
            ("an integer", "9116|-0|99999999999999999999999999999999999999999999"),
            ("a number", "0.01|1e3|.5|-1.5"),
        ] {
            for text in texts.split('|') {
                assert_eq!(YamlValue::scalar(text, false).type_name(), noun, "{text}");
            }
        }
        assert!(YamlValue::scalar("7", true).is_quoted_number());
        assert_eq!(YamlValue::scalar("true", true).type_name(), "a string");
    }
}
