//! Checks that every relative link in the manual leads to a file, and to a heading in it.

use std::fs;
use std::path::Path;

use super::scanner::read_house;

/// The anchor that a heading gets on GitHub.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|at| at.is_alphanumeric() || " -_".contains(*at));
    kept.map(|at| if at == ' ' { '-' } else { at }).collect()
}

fn exists(page: &Path, link: &str) -> bool {
    let (file, wanted) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if wanted.is_empty() {
        return target.exists();
    }
    let text = fs::read_to_string(target).unwrap_or_default();
    text.lines().any(|line| line.starts_with('#') && anchor(line) == wanted)
}

#[test]
fn no_link_in_the_manual_is_broken() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let readme = root.join("README.md");
    assert!(!exists(&readme, "docs/missing.md") && !exists(&readme, "#missing"));
    let (mut count, mut broken) = (0, Vec::new());
    for file in read_house(root).iter().filter(|file| file.extension() == "md") {
        let links = file.text.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
        for (link, _) in links.filter(|(link, _)| !link.contains("://")) {
            count += 1;
            if !exists(&root.join(&file.path), link) {
                broken.push(format!("{}: {link}", file.path));
            }
        }
    }
    assert!(count > 50 && broken.is_empty(), "of {count} links:\n{}", broken.join("\n"));
}
