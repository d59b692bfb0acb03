//! [`Sentence`]: the description of a problem, with its member and its figures kept apart from the
//! words, so that the status can state a problem of several members once.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The description of a problem. One without a member is never merged with another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sentence {
    pub(super) parts: Vec<Part>,
}

/// A piece of a [`Sentence`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    role: PartRole,
    text: String,
}

/// The meaning of a [`Part`] for a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum PartRole {
    Member,
    Figure,
    /// A role that only a later release knows counts as words, which prevents a wrong merge.
    #[serde(other)]
    Words,
}

impl Part {
    /// Returns the name of the member that has the problem. A sentence has at most one.
    pub fn member(name: impl fmt::Display) -> Part {
        Part { role: PartRole::Member, text: name.to_string() }
    }

    /// Returns a value that may differ between members with the same problem, such as a size.
    pub fn figure(value: impl fmt::Display) -> Part {
        Part { role: PartRole::Figure, text: value.to_string() }
    }

    /// Returns text that members with the same problem have in common, such as a cause.
    pub fn words(text: impl fmt::Display) -> Part {
        Part { role: PartRole::Words, text: text.to_string() }
    }
}

impl Sentence {
    /// Creates a sentence in which each `{}` of `template` stands for the next of `values`.
    pub fn new<const N: usize>(template: &'static str, values: [Part; N]) -> Sentence {
        debug_assert_eq!(template.matches("{}").count(), N, "{template}");
        let mut values = values.into_iter();
        let mut parts = Vec::new();
        for words in template.split("{}") {
            parts.push(Part::words(words));
            parts.extend(values.next());
        }
        Sentence { parts }
    }

    /// Creates a sentence whose only value is the name of the member that has the problem.
    pub fn of_member(template: &'static str, name: &str) -> Sentence {
        Sentence::new(template, [Part::member(name)])
    }

    /// Returns the name of the member that has the problem, if the sentence marks one.
    pub(super) fn member(&self) -> Option<&str> {
        self.parts.iter().find(|part| part.role == PartRole::Member).map(|part| &*part.text)
    }

    /// Returns whether `other` says the same of another member, perhaps with other figures.
    pub fn is_same_for_other_member(&self, other: &Sentence) -> bool {
        let corresponds = |(own, other): (&Part, &Part)| {
            own.role == other.role && (own.role != PartRole::Words || own.text == other.text)
        };
        self.member() != other.member()
            && self.parts.len() == other.parts.len()
            && self.parts.iter().zip(&other.parts).all(corresponds)
    }

    /// Returns one text for this sentence and `others`, as in "each of a, b uses 90MiB/95MiB of
    /// memory". All of `others` must pass [`Sentence::is_same_for_other_member`].
    pub fn merged_with(&self, others: &[&Sentence]) -> String {
        let mut merged = String::new();
        for (at, part) in self.parts.iter().enumerate() {
            let mut texts = vec![&*part.text];
            texts.extend(others.iter().map(|other| &*other.parts[at].text));

            if texts.iter().all(|text| *text == part.text) {
                merged += &part.text;
            } else if part.role == PartRole::Member {
                merged.extend(["each of ", &texts.join(", ")]);
            } else {
                merged += &texts.join("/");
            }
        }
        merged
    }
}

impl<T: Into<String>> From<T> for Sentence {
    fn from(text: T) -> Sentence {
        Sentence { parts: vec![Part { role: PartRole::Words, text: text.into() }] }
    }
}

impl fmt::Display for Sentence {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.iter().try_for_each(|part| formatter.write_str(&part.text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stuck(name: &str, seconds: u32, cause: &str) -> Sentence {
        let values = [Part::member(name), Part::figure(seconds), Part::words(cause)];
        Sentence::new("{} is stuck for {} s: {}", values)
    }

    #[test]
    fn a_value_is_never_read_as_a_placeholder() {
        assert_eq!(stuck("{}", 5, "{}").to_string(), "{} is stuck for 5 s: {}");
    }

    #[test]
    fn only_the_member_and_the_figures_may_differ() {
        let first = stuck("a", 5, "1 write");
        assert!(first.is_same_for_other_member(&stuck("b", 7, "1 write")));
        assert!(!first.is_same_for_other_member(&stuck("a", 7, "1 write")));
        assert!(!first.is_same_for_other_member(&stuck("b", 5, "2 write")));
        assert!(!first.is_same_for_other_member(&Sentence::of_member("{} is stuck for ", "b")));
        assert!(!Sentence::from("a is down").is_same_for_other_member(&"b is down".into()));
    }

    #[test]
    fn a_merged_text_lists_the_members_and_the_figures_that_differ() {
        let merged = |seconds| stuck("a", 5, "disk").merged_with(&[&stuck("b 2", seconds, "disk")]);
        assert_eq!(merged(7), "each of a, b 2 is stuck for 5/7 s: disk");
        assert_eq!(merged(5), "each of a, b 2 is stuck for 5 s: disk");
    }
}
