//! Damages the files of a member's store.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::support::slow::is_slow;

/// The text that [`flip_marked`] looks for: a part of a value.
pub(crate) const MARK: &str = "this value is damaged on the disk";

/// The ways to damage a file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Harm {
    Flip,
    Zero,
    Cut,
    Delete,
}

impl Harm {
    pub(crate) const ALL: [Harm; 4] = [Harm::Flip, Harm::Zero, Harm::Cut, Harm::Delete];

    pub(crate) fn apply(self, path: &Path) {
        let mut bytes = fs::read(path).unwrap();
        match self {
            Harm::Flip => bytes.iter_mut().skip(10).take(1).for_each(|byte| *byte ^= 1),
            Harm::Zero => bytes.fill(0),
            Harm::Cut => bytes.truncate(bytes.len() / 2),
            Harm::Delete => return fs::remove_file(path).unwrap(),
        }
        fs::write(path, bytes).unwrap();
    }
}

/// Each kind of a store's files with each harm, and whether the member leads. Without `KAT_SLOW=1`,
/// one of so many cases. The step is odd, so that both roles occur.
pub(crate) fn cases(step: usize) -> impl Iterator<Item = (&'static str, Harm, bool)> {
    let kinds = [".sst", "MANIFEST-", "CURRENT", "OPTIONS-", "IDENTITY", ".log"];
    let harms = kinds.into_iter().flat_map(|kind| Harm::ALL.map(|harm| (kind, harm)));
    let all = harms.flat_map(|(kind, harm)| [false, true].map(|leads| (kind, harm, leads)));
    // The first three kinds hold the data.
    all.take(if is_slow() { usize::MAX } else { 24 }).step_by(if is_slow() { 1 } else { step })
}

fn below(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    named.map(|entry| entry.path()).collect()
}

/// The directories with the damaged files of repairs.
pub(crate) fn kept(data_dir: &Path) -> Vec<PathBuf> {
    below(&data_dir.join("member"), "damaged-")
}

/// The files of the store whose names contain a text, the largest first.
pub(crate) fn store_files(data_dir: &Path, kind: &str) -> Vec<PathBuf> {
    let stores = below(&data_dir.join("member"), "state");
    let mut files: Vec<_> = stores.iter().flat_map(|store| below(store, "")).collect();
    files.retain(|path| path.file_name().unwrap().to_string_lossy().contains(kind));
    files.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).map_or(0, |found| found.len())));
    files
}

/// Flips a bit of the largest table of a stopped member.
pub(crate) fn flip_table(data_dir: &Path) {
    Harm::Flip.apply(&store_files(data_dir, ".sst")[0]);
}

/// Flips a bit of the value with [`MARK`] in place, if a table has it.
pub(crate) fn flip_marked(data_dir: &Path) -> Option<()> {
    store_files(data_dir, ".sst").iter().find_map(|path| {
        let bytes = fs::read(path).ok()?;
        let at = bytes.windows(MARK.len()).position(|window| window == MARK.as_bytes())?;
        let table = fs::File::options().write(true).open(path).ok()?;
        table.write_all_at(&[bytes[at] ^ 1], at as u64).ok()
    })
}
