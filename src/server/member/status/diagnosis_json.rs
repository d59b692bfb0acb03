//! The JSON of a [`Diagnosis`], and the only code that reads the sentences of other members.
//!
//! Releases before 0.7.0 send only `health`, `text` and `fix`. Their wording no longer changes, so
//! the commands, the member and the figures can be recovered from it.

use serde::{Deserialize, Serialize};

use super::diagnosis::{Diagnosis, DiagnosisKind, Fix};
use super::facts::Health;
use super::sentence::{Part, Sentence};

/// The characters that may follow a name or a figure in a sentence of an earlier release.
const TRAILING_PUNCTUATION: [char; 3] = [',', ':', ';'];

/// A [`Diagnosis`] with its whole text and fix, which is all that earlier releases read.
#[derive(Serialize, Deserialize)]
pub(super) struct DiagnosisJson {
    health: Health,
    text: String,
    fix: String,
    kind: Option<DiagnosisKind>,
    /// The commands with which `fix` ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    commands: Vec<String>,
    /// The parts of `text`, if it may still be merged with that of another member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<Part>,
}

impl From<Diagnosis> for DiagnosisJson {
    fn from(Diagnosis { kind, health, text, fix }: Diagnosis) -> DiagnosisJson {
        DiagnosisJson {
            health,
            text: text.to_string(),
            fix: fix.to_string(),
            kind: Some(kind),
            commands: fix.commands,
            parts: if text.member().is_some() { text.parts } else { Vec::new() },
        }
    }
}

impl From<DiagnosisJson> for Diagnosis {
    fn from(json: DiagnosisJson) -> Diagnosis {
        let DiagnosisJson { health, text, fix, kind, commands, parts } = json;
        let text = if parts.is_empty() { text.into() } else { Sentence { parts } };

        let commands = if kind.is_some() { commands } else { find_commands(&fix) };
        let fix = match fix.strip_suffix(&Fix::suffix_of(&commands)) {
            Some(advice) => Fix { advice: advice.to_owned(), commands },
            None => fix.into(),
        };
        Diagnosis { kind: kind.unwrap_or(DiagnosisKind::Unknown), health, text, fix }
    }
}

impl Diagnosis {
    /// Returns this problem as the member `name` has reported it. If that member runs an earlier
    /// release, its name and the figures are marked in the text, so that it can be merged.
    #[must_use]
    pub fn reported_by(&self, name: &str) -> Diagnosis {
        if self.kind != DiagnosisKind::Unknown || self.text.member().is_some() {
            return self.clone();
        }
        Diagnosis { text: find_parts(&self.text.to_string(), name), ..self.clone() }
    }
}

/// Returns the etcdctl commands with which the fix of an earlier release ends.
fn find_commands(fix: &str) -> Vec<String> {
    let Some(colon) = fix.rfind(": etcdctl ") else { return Vec::new() };
    let commands = &fix[colon + 2..];

    // Any other character shows that a name or more advice follows. Only a role's command has keys.
    let marks = if commands.starts_with("etcdctl role ") { " -;/._" } else { " -;" };
    if !commands.chars().all(|it| it.is_ascii_alphanumeric() || marks.contains(it)) {
        return Vec::new();
    }
    commands.split("; ").map(str::to_owned).collect()
}

/// Splits the text of an earlier release into words. The first `name` is the member, and a word
/// that begins with a digit is a figure.
fn find_parts(text: &str, name: &str) -> Sentence {
    let mut sentence = Sentence { parts: Vec::new() };
    for spaced in text.split_inclusive(' ') {
        let word = spaced.trim_end_matches(' ').trim_end_matches(TRAILING_PUNCTUATION);
        let part = if word == name && sentence.member().is_none() {
            Part::member(word)
        } else if word.starts_with(|it: char| it.is_ascii_digit()) {
            Part::figure(word)
        } else {
            Part::words(word)
        };
        sentence.parts.extend([part, Part::words(&spaced[word.len()..])]);
    }
    sentence
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::member::status::facts::Problem;

    fn read(json: Value) -> Diagnosis {
        serde_json::from_value(json).unwrap()
    }

    fn earlier(text: &str, fix: &str) -> Diagnosis {
        read(json!({ "health": "ok", "text": text, "fix": fix }))
    }

    #[test]
    fn an_earlier_release_reads_the_whole_text_and_this_one_the_parts() {
        let text = Sentence::new("{} has {}", [Part::member("a"), Part::figure("1MiB")]);
        let fix = Fix::with_command("free it", "etcdctl defrag");
        let diagnosis = Diagnosis::new(DiagnosisKind::Quota, Health::Degraded, text, fix);
        assert_eq!(read(json!(diagnosis)), diagnosis);

        let released = Problem::deserialize(json!(diagnosis)).unwrap();
        assert_eq!([released.text, released.fix], ["a has 1MiB", "free it: etcdctl defrag"]);
    }

    #[test]
    fn words_of_this_release_are_never_taken_for_a_command_or_a_member() {
        let words = "a says: etcdctl alarm disarm";
        let diagnosis = Diagnosis::new(DiagnosisKind::Config, Health::Ok, words, words);
        assert_eq!(read(json!(diagnosis)).reported_by("a"), diagnosis);
    }

    #[test]
    fn the_commands_of_an_earlier_release_are_found_unless_other_text_follows() {
        for (fix, commands) in [
            ("free it: etcdctl compact 5; etcdctl defrag", 2),
            ("keep it: etcdctl role grant-permission app read /a.b", 1),
            ("compare them: etcdctl endpoint hashkv. Then ask again", 0),
            ("remove it: etcdctl member remove $(name)", 0),
            ("see etcdctl member add --help", 0),
        ] {
            let found = earlier("", fix).fix;
            assert_eq!((found.to_string().as_str(), found.commands.len()), (fix, commands));
        }
    }

    #[test]
    fn the_texts_of_an_earlier_release_can_be_merged() {
        let of = |name, text| earlier(text, "").reported_by(name).text;
        let first = of("a", "Scrub of a: 1MiB of  2MiB, lost");
        let second = of("b", "Scrub of b: 3MiB of  2MiB, lost");
        assert!(first.is_same_for_other_member(&second));
        assert_eq!(
            first.merged_with(&[&second]),
            "Scrub of each of a, b: 1MiB/3MiB of  2MiB, lost"
        );
        assert!(!first.is_same_for_other_member(&of("b", "Scrub of b: 3MiB of  2MiB, kept")));
    }

    #[test]
    fn a_later_release_may_add_kinds_and_roles() {
        let parts = json!([{ "role": "zone", "text": "east" }]);
        let later =
            json!({ "health": "ok", "text": "east", "fix": "", "kind": "x", "parts": parts });
        assert_eq!(read(later), Diagnosis::new(DiagnosisKind::Unknown, Health::Ok, "east", ""));
    }
}
