//! The JSON of a [`Diagnosis`]: the whole text and fix for readers, and their parts for members.

use serde::{Deserialize, Serialize};

use super::diagnosis::{Diagnosis, DiagnosisKind, Fix};
use super::facts::Health;
use super::sentence::{Part, Sentence};

#[derive(Serialize, Deserialize)]
pub(super) struct DiagnosisJson {
    health: Health,
    text: String,
    fix: String,
    kind: DiagnosisKind,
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
            kind,
            commands: fix.commands,
            parts: if text.member().is_some() { text.parts } else { Vec::new() },
        }
    }
}

impl From<DiagnosisJson> for Diagnosis {
    fn from(json: DiagnosisJson) -> Diagnosis {
        let DiagnosisJson { health, text, fix, kind, commands, parts } = json;
        let text = if parts.is_empty() { text.into() } else { Sentence { parts } };

        let fix = match fix.strip_suffix(&Fix::suffix_of(&commands)) {
            Some(advice) => Fix { advice: advice.to_owned(), commands },
            None => fix.into(),
        };
        Diagnosis { kind, health, text, fix }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(json: Value) -> Diagnosis {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn a_script_reads_the_whole_text_and_a_member_the_parts() {
        let text = Sentence::new("{} has {}", [Part::member("a"), Part::figure("1MiB")]);
        let fix = Fix::with_command("free it", "etcdctl defrag");
        let diagnosis = Diagnosis::new(DiagnosisKind::Quota, Health::Degraded, text, fix);
        assert_eq!(read(json!(diagnosis)), diagnosis);

        let json = json!(diagnosis);
        assert_eq!([&json["text"], &json["fix"]], ["a has 1MiB", "free it: etcdctl defrag"]);
    }

    #[test]
    fn a_later_release_may_add_kinds_and_roles() {
        let parts = json!([{ "role": "zone", "text": "east" }]);
        let later =
            json!({ "health": "ok", "text": "east", "fix": "", "kind": "x", "parts": parts });
        assert_eq!(read(later), Diagnosis::new(DiagnosisKind::Unknown, Health::Ok, "east", ""));
    }
}
