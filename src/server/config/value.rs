//! YAML values with their source positions, and the types of unquoted scalars.
//!
//! Types follow the core schema of YAML 1.2, so `yes` is a string. Numbers are decimal. `shape.rs`
//! decides what a field accepts.

use serde_json::Value as Json;

use super::diagnose::Place;

/// A YAML value and its position in the file.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Value {
    pub(super) place: Place,
    pub(super) body: Body,
}

/// The content of a YAML value.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Body {
    /// A scalar. A quoted scalar is always a string.
    Scalar { text: String, quoted: bool },
    /// A YAML sequence.
    List(Vec<Value>),
    /// A YAML mapping, in the order of the file; keys may repeat.
    Map(Vec<Entry>),
}

/// An entry of a YAML mapping: the key, the key's position, and the value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(super) place: Place,
    pub(crate) value: Value,
}

/// A YAML value with the type that the YAML 1.2 core schema gives it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Meaning<'a> {
    Nothing,
    Bool,
    /// An integer. One that does not fit becomes `i128::MAX`.
    Whole(i128),
    Number,
    Text(&'a str),
    List(&'a [Value]),
    Map(&'a [Entry]),
}

impl Value {
    /// Creates a scalar without a position in a file.
    pub(super) fn scalar(text: &str, quoted: bool) -> Self {
        Self::from(Body::Scalar { text: text.to_owned(), quoted })
    }

    /// Converts JSON to a value. JSON strings count as quoted.
    pub(crate) fn of_json(json: &Json) -> Self {
        Self::from(match json {
            Json::Null => return Self::scalar("", false),
            Json::Bool(_) | Json::Number(_) => return Self::scalar(&json.to_string(), false),
            Json::String(text) => return Self::scalar(text, true),
            Json::Array(list) => Body::List(list.iter().map(Self::of_json).collect()),
            Json::Object(map) => {
                let entry = |(key, json): (&String, &Json)| Entry {
                    key: key.clone(),
                    place: Place::default(),
                    value: Self::of_json(json),
                };
                Body::Map(map.iter().map(entry).collect())
            }
        })
    }

    /// Returns the value with its type resolved by the core schema.
    pub(crate) fn meaning(&self) -> Meaning<'_> {
        match &self.body {
            Body::Scalar { text, quoted: true } => Meaning::Text(text),
            Body::Scalar { text, quoted: false } => plain(text),
            Body::List(list) => Meaning::List(list),
            Body::Map(map) => Meaning::Map(map),
        }
    }

    /// Returns whether the value is an unquoted scalar.
    pub(crate) fn is_plain(&self) -> bool {
        matches!(self.body, Body::Scalar { quoted: false, .. })
    }

    /// Returns the text of a scalar as written, or the empty string for a list or a mapping.
    pub(crate) fn plain_text(&self) -> &str {
        match &self.body {
            Body::Scalar { text, .. } => text,
            Body::List(_) | Body::Map(_) => "",
        }
    }

    /// Names the value's type for error messages. A quoted number is distinguished from other
    /// strings.
    pub(super) fn noun(&self) -> &'static str {
        match self.meaning() {
            Meaning::Nothing => "empty",
            Meaning::Bool => "a boolean",
            Meaning::Whole(_) => "an integer",
            Meaning::Number => "a number",
            Meaning::Text(text) => match plain(text) {
                Meaning::Whole(_) | Meaning::Number => "a quoted number",
                _ => "a string",
            },
            Meaning::List(_) => "a list",
            Meaning::Map(_) => "a mapping",
        }
    }
}

impl From<Body> for Value {
    fn from(body: Body) -> Self {
        Self { place: Place::default(), body }
    }
}

fn plain(text: &str) -> Meaning<'_> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let is_float = text.bytes().all(|byte| byte.is_ascii_digit() || b".eE+-".contains(&byte));
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Meaning::Nothing,
        "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => Meaning::Bool,
        _ if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) => {
            Meaning::Whole(text.parse().unwrap_or(i128::MAX))
        }
        _ if is_float && text.parse::<f64>().is_ok() => Meaning::Number,
        _ => Meaning::Text(text),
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
                assert_eq!(Value::scalar(text, false).noun(), noun, "{text}");
            }
        }
        assert_eq!(Value::scalar("7", true).noun(), "a quoted number");
        assert_eq!(Value::scalar("true", true).noun(), "a string");
    }
}
