//! States a problem once if several members have it.
//!
//! Members of any release send their problems as sentences. Those with the same fix are one problem
//! if they differ only in a member's name and in figures.

use crate::context::facts::Problem;
use kat_server::member::status::Row;

const TRAILING_PUNCTUATION: [char; 3] = [',', ':', ';'];

/// Merges problems that differ only in a member's name and in figures, as in "each of a, b uses
/// 90MiB/95MiB of memory".
pub(super) fn merge_similar(problems: Vec<Problem>, rows: &[Row]) -> Vec<Problem> {
    let mut groups: Vec<(Problem, Vec<String>)> = Vec::new();
    'next: for problem in problems {
        for (merged, texts) in &mut groups {
            if (merged.health, &merged.fix) != (problem.health, &problem.fix) {
                continue;
            }
            if texts.contains(&problem.text) {
                continue 'next;
            }

            // The text joins the group on trial, and leaves it again if the merge fails.
            texts.push(problem.text.clone());
            if let Some(text) = merge_sentences(texts, rows) {
                merged.text = text;
                continue 'next;
            }
            texts.pop();
        }
        groups.push((problem.clone(), vec![problem.text]));
    }
    groups.into_iter().map(|(merged, _)| merged).collect()
}

/// Merges texts word by word; `None` unless they differ in exactly one member name, and otherwise
/// only in figures.
fn merge_sentences(texts: &[String], rows: &[Row]) -> Option<String> {
    let texts: Vec<Vec<_>> = texts.iter().map(|text| text.split(' ').collect()).collect();
    let mut merged = Vec::new();
    let mut names = 0;
    for at in 0..texts.iter().map(Vec::len).max()? {
        let words =
            texts.iter().map(|text| Some(text.get(at)?.trim_end_matches(TRAILING_PUNCTUATION)));
        let words: Vec<_> = words.collect::<Option<_>>()?;
        let word = if words.iter().all(|word| *word == words[0]) {
            words[0].to_owned()
        } else if words.iter().all(|word| rows.iter().any(|row| row.name() == *word)) {
            names += 1;
            format!("each of {}", words.join(", "))
        } else if words.iter().all(|word| word.starts_with(|it: char| it.is_ascii_digit())) {
            words.join("/")
        } else {
            return None;
        };
        // The first text supplies the punctuation that was trimmed.
        merged.push(word + &texts[0][at][words[0].len()..]);
    }
    if names == 1 { Some(merged.join(" ")) } else { None }
}
