//! [`SortedObjectSet`]: the objects of a timeline, in their order.
//!
//! A week has 120,960 objects for each writer, and the writer, its listing thread and a
//! verification each hold a timeline. So the entries of a listing are in one vector, which all
//! clones share. New objects arrive at or near the end, and only those belong to one clone.

use std::iter::Chain;
use std::slice::Iter;
use std::sync::Arc;

use crate::names::Entry;

/// A sorted set of archive objects that is cheap to clone. It consists of the first `kept` entries
/// of the shared `listed`, followed by `later`.
#[derive(Clone, Debug, Default)]
pub(crate) struct SortedObjectSet {
    listed: Arc<Vec<Entry>>,
    kept: usize,
    later: Vec<Entry>,
}

impl SortedObjectSet {
    /// Creates the set from entries that are sorted and distinct.
    pub(crate) fn from_sorted(mut listed: Vec<Entry>) -> SortedObjectSet {
        listed.shrink_to_fit();
        SortedObjectSet { kept: listed.len(), listed: listed.into(), later: Vec::new() }
    }

    fn shared_and_own_slices(&self) -> [&[Entry]; 2] {
        [&self.listed[..self.kept], &self.later]
    }

    pub(crate) fn iter(&self) -> Chain<Iter<'_, Entry>, Iter<'_, Entry>> {
        let [listed, later] = self.shared_and_own_slices();
        listed.iter().chain(later)
    }

    pub(crate) fn len(&self) -> usize {
        self.kept + self.later.len()
    }

    pub(crate) fn first(&self) -> Option<&Entry> {
        self.iter().next()
    }

    pub(crate) fn last(&self) -> Option<&Entry> {
        self.iter().next_back()
    }

    /// Returns the first entry that is greater than or equal to `entry`.
    pub(crate) fn first_at_or_after(&self, entry: &Entry) -> Option<&Entry> {
        self.shared_and_own_slices()
            .into_iter()
            .find_map(|part| part.get(part.partition_point(|it| it < entry)))
    }

    pub(crate) fn contains(&self, entry: &Entry) -> bool {
        self.first_at_or_after(entry) == Some(entry)
    }

    /// Returns the entries that another set lacks.
    pub(crate) fn difference<'a>(
        &'a self,
        other: &'a SortedObjectSet,
    ) -> impl Iterator<Item = &'a Entry> {
        let mut others = other.iter().peekable();
        self.iter().filter(move |entry| {
            while others.next_if(|it| it < entry).is_some() {}
            others.peek() != Some(entry)
        })
    }

    pub(crate) fn insert(&mut self, entry: Entry) {
        let kept = self.shared_and_own_slices()[0].partition_point(|it| *it < entry);
        self.later.splice(..0, self.listed[kept..self.kept].iter().cloned());
        self.kept = kept;
        if let Err(at) = self.later.binary_search(&entry) {
            self.later.insert(at, entry);
        }
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(&Entry) -> bool) {
        self.later.retain(&is_kept);
        if !self.shared_and_own_slices()[0].iter().all(&is_kept) {
            let listed = Arc::make_mut(&mut self.listed);
            listed.truncate(self.kept);
            listed.retain(is_kept);
            self.kept = listed.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::timeline::tests::timeline;

    #[test]
    fn clones_share_their_listing_and_change_like_sets() {
        let words = Vec::from_iter((2..40).map(|at| format!("{at}-{at}")));
        let all = Vec::from_iter(timeline(&words.join(" ")).entries.iter().cloned());
        let listed = SortedObjectSet::from_sorted(all.iter().step_by(2).cloned().collect());
        let mut entries = listed.clone();
        let mut model = BTreeSet::from_iter(listed.iter());
        for at in [37, 35, 36, 21, 21, 22, 1] {
            entries.insert(all[at].clone());
            model.insert(&all[at]);
            assert!(entries.iter().eq(model.iter().copied()));
            assert!(all.iter().all(|it| entries.contains(it) == model.contains(it)));
        }
        assert!(Arc::ptr_eq(&entries.listed, &listed.listed));
        assert!(entries.difference(&listed).eq([1, 21, 35, 37].map(|at| &all[at])));
        entries.retain(|it| *it > all[34]);
        assert!(entries.iter().eq(&all[35..]) && listed.len() == 19);
    }
}
