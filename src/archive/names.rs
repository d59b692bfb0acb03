//! [`Name`]: the name of an object, which says what it holds.
//!
//! ```text
//! TIMELINE/changes-FROM-TO-INDEX-TIME.zst    revisions FROM to TO; none if FROM is TO + 1
//! TIMELINE/base-REVISION-INDEX-TIME.db.zst   an etcd snapshot
//! TIMELINE/state-REVISION-INDEX-TIME.zst     its leases and users; written last, it commits a base
//! TIMELINE/files-REVISION-INDEX-TIME.zst     the CA and the revocations
//! TIMELINE/verified-REVISION-INDEX-TIME.zst  a restore from the base at INDEX was right; or failed
//! TIMELINE/origin-REVISION-NUMBER-TIME.zst   it continues timeline NUMBER, which ended at REVISION
//! TIMELINE/outlived-1-NUMBER-TIME.zst        its cluster still ran after timeline NUMBER had begun
//! TIMELINE/damaged-NAME                      a member could not read the object NAME
//! ```
//!
//! The last three are marks: marker objects whose names say all that readers need. An encrypted
//! object's name ends in `.age`. A timeline's name is `NUMBER-CLUSTER-HISTORY`. INDEX is a raft
//! index, and TIME is in UTC. An origin's NUMBER is 0 if its timeline has no predecessor.
//!
//! Each object is one zstd frame. An encrypted archive wraps that frame in the `age` format, and
//! only such an archive has `files`. Every object except a base holds the message `Object` of
//! `proto/kat/archive.proto`, and is at most 256 MiB. `changes` also has the changes of leases and
//! users up to INDEX.
//!
//! To restore a revision, take the last base at or before it, and apply the later `changes`, sorted
//! by TO and then INDEX. Objects from two members may overlap.

use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

const NAME_TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
const DAMAGE_MARKER_PREFIX: &str = "damaged-";
/// The exclusive upper bound of a valid revision. As in the store, it leaves room to add to a
/// revision without overflow.
pub(crate) const REVISION_MAX: i64 = i64::MAX / 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ObjectKind {
    Base,
    State,
    Changes,
    Files,
    Verified,
    Failed,
    Origin,
    Outlived,
}

const OBJECT_KIND_NAMES: [(ObjectKind, &str); 8] = [
    (ObjectKind::Base, "base"),
    (ObjectKind::State, "state"),
    (ObjectKind::Changes, "changes"),
    (ObjectKind::Files, "files"),
    (ObjectKind::Verified, "verified"),
    (ObjectKind::Failed, "failed"),
    (ObjectKind::Origin, "origin"),
    (ObjectKind::Outlived, "outlived"),
];

/// The parsed name of an archive object. Names sort in the order in which a restore applies
/// objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    pub(crate) timeline: Arc<str>,
    /// The last revision that the object covers.
    pub(crate) to: i64,
    /// The raft index at which leases and users were read.
    pub(crate) index: u64,
    /// The object's time, in Unix milliseconds. None of its revisions is later, apart from clock
    /// skew.
    pub time: i64,
    pub(crate) kind: ObjectKind,
    /// The first revision of an object with changes. For other kinds it is `to + 1`.
    pub(crate) from: i64,
    pub(crate) is_encrypted: bool,
    /// Whether this names the object's damage marker, instead of the object itself.
    pub(crate) is_damage: bool,
}

/// An archive object's name, and its stored size in bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub name: Name,
    pub bytes: u64,
}

impl Entry {
    /// Appends this entry to a listing. Entries of one timeline share the allocation of its name.
    pub(crate) fn append_to_listing(mut self, entries: &mut Vec<Entry>) {
        if let Some(last) = entries.last().filter(|it| it.name.timeline == self.name.timeline) {
            self.name.timeline = Arc::clone(&last.name.timeline);
        }
        entries.push(self);
    }
}

impl Name {
    /// Parses an object's name. Returns `None` for any file that is not an archive object.
    pub fn parse(text: &str) -> Option<Name> {
        let (timeline, file) =
            text.split_once('/').filter(|(timeline, _)| parse_timeline_name(timeline).is_some())?;
        let is_damage = file.starts_with(DAMAGE_MARKER_PREFIX);
        let file = file.trim_start_matches(DAMAGE_MARKER_PREFIX);

        // `Z` ends the time, and only the suffix follows it.
        let mut parts = file.split_inclusive('Z').next()?.split('-');
        let word = parts.next()?;
        let (kind, _) = OBJECT_KIND_NAMES.into_iter().find(|(_, name)| *name == word)?;
        let mut revision =
            || parts.next()?.parse().ok().filter(|number| (1..REVISION_MAX).contains(number));
        let from = if kind == ObjectKind::Changes { Some(revision()?) } else { None };
        let to = revision()?;
        // Only changes have a first revision. Other kinds get an empty range.
        let from = from.unwrap_or(to + 1);

        let index = parts.next()?.parse().ok()?;
        let time = DateTime::strptime(NAME_TIME_FORMAT, parts.next()?)
            .ok()?
            .to_zoned_datetime(TimeZone::UTC)
            .ok()?;
        let time = time.timestamp().as_millisecond();

        let is_encrypted = text.ends_with(".age");
        let name = Name {
            timeline: timeline.into(),
            to,
            index,
            time,
            kind,
            from,
            is_encrypted,
            is_damage,
        };
        // Formatting the name again checks the parts that were not parsed, such as the suffix.
        (from <= to + 1 && name.to_string() == text).then_some(name)
    }

    pub(crate) fn with_kind(&self, kind: ObjectKind) -> Name {
        Name { kind, ..self.clone() }
    }

    /// Returns the name of the marker object that records this object as unreadable. A base
    /// snapshot and its state object share one marker.
    pub(crate) fn damage_marker(&self) -> Name {
        let kind = if self.kind == ObjectKind::State { ObjectKind::Base } else { self.kind };
        Name { kind, is_damage: true, ..self.clone() }
    }

    pub(crate) fn is_marker(&self) -> bool {
        self.is_damage || self.kind >= ObjectKind::Origin
    }

    /// Returns whether the object contains the changes of `revision`.
    pub(crate) fn contains_revision(&self, revision: i64) -> bool {
        (self.from..=self.to).contains(&revision)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Name { timeline, to, index, kind, from, .. } = self;
        let damaged = if self.is_damage { DAMAGE_MARKER_PREFIX } else { "" };
        write!(f, "{timeline}/{damaged}{}-", OBJECT_KIND_NAMES[*kind as usize].1)?;
        if *kind == ObjectKind::Changes {
            write!(f, "{from:012}-")?;
        }
        let time =
            Timestamp::from_millisecond(self.time).unwrap_or_default().strftime(NAME_TIME_FORMAT);
        let database = if *kind == ObjectKind::Base { ".db" } else { "" };
        let age = if self.is_encrypted { ".age" } else { "" };
        write!(f, "{to:012}-{index}-{time}{database}.zst{age}")
    }
}

/// Formats a timeline's name. Members that begin a timeline at the same time choose the same name.
pub(crate) fn timeline_name(number: u32, cluster: u64, history: u32) -> Arc<str> {
    format!("{number:04}-{cluster:016x}-{history:08x}").into()
}

/// Parses a timeline's name into its number and its cluster ID.
pub(crate) fn parse_timeline_name(timeline: &str) -> Option<(u32, u64)> {
    let mut parts = timeline.split('-');
    let number = parts.next()?.parse().ok().filter(|number| *number < u32::MAX)?;
    let cluster = u64::from_str_radix(parts.next()?, 16).ok()?;
    let history = u32::from_str_radix(parts.next()?, 16).ok()?;
    (*timeline_name(number, cluster, history) == *timeline).then_some((number, cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_names_are_read() {
        let of = |file: &str| Name::parse(&format!("0001-0000000000000ca7-00000000/{file}"));
        let changes = "changes-000000000002-000000000009-14-20261226T140735.120Z.zst.age";
        let name = of(changes).unwrap();
        assert_eq!((name.from, name.to, name.index, name.time % 1000), (2, 9, 14, 120));
        assert!(of("base-000000000009-14-20261226T140735.000Z.db.zst").is_some());
        assert_eq!(of(&format!("damaged-{changes}")), Some(name.damage_marker()));
        let others =
            [format!("{changes}.part"), format!("._{changes}"), changes.replace("02-", "11-")];
        assert!(others.iter().all(|other| of(other).is_none()));
        assert_eq!(Name::parse(&format!("../{changes}")), None);
    }
}
