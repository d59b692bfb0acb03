//! States a problem once if several members have it.

use kat_server::member::status::Diagnosis;

/// Merges problems that differ only in their member and in figures, as in "each of a, b uses
/// 90MiB/95MiB of memory". The results keep the order of their first members.
pub(super) fn merge_similar(problems: &[Diagnosis]) -> Vec<Diagnosis> {
    let mut groups: Vec<Vec<&Diagnosis>> = Vec::new();
    for problem in problems {
        if groups.iter().flatten().any(|listed| reads_the_same(listed, problem)) {
            continue;
        }

        let fits = |group: &&mut Vec<&Diagnosis>| group.iter().all(|it| is_similar(it, problem));
        match groups.iter_mut().find(fits) {
            Some(group) => group.push(problem),
            None => groups.push(vec![problem]),
        }
    }
    groups.iter().map(|group| merge_group(group[0], &group[1..])).collect()
}

/// Returns whether two problems would be printed as the same line.
fn reads_the_same(first: &Diagnosis, second: &Diagnosis) -> bool {
    first.health == second.health
        && first.fix == second.fix
        && first.text.to_string() == second.text.to_string()
}

/// Returns whether two members have the same problem, with the same fix.
fn is_similar(first: &Diagnosis, second: &Diagnosis) -> bool {
    first.kind == second.kind
        && first.health == second.health
        && first.fix == second.fix
        && first.text.is_same_for_other_member(&second.text)
}

fn merge_group(first: &Diagnosis, others: &[&Diagnosis]) -> Diagnosis {
    let others = Vec::from_iter(others.iter().map(|other| &other.text));
    Diagnosis { text: first.text.merged_with(&others).into(), ..first.clone() }
}
