//! Verifies an archive: restores a snapshot, reads it as an import does, and compares it with the
//! store.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;

use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::choice::{RestorePoint, RestoreTarget};
use crate::damage;
use crate::error::{Error, Fault, Result};
use crate::moment::Moment;
use crate::names::{Name, ObjectKind};
use crate::objects::Archive;
use crate::past::{all_keys_range, scan_store};
use crate::restore::{RestoreSummary, files, restore};
use crate::room::Scratch;
use crate::timeline::Timeline;
use kat_core::engine::bolt;
use kat_core::store::{KeyVersion, Reader, UnversionedState, examine_snapshot};
use kat_proto::kat::archive::{Accounts, Lease, Row};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifyReport {
    #[serde(flatten)]
    pub restored: RestoreSummary,
    /// Whether the snapshot was compared with a store.
    pub compared: bool,
    /// Whether all other objects of the timeline were read too.
    pub all: bool,
    /// A higher revision that the cluster reached, but that the archive lacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_until: Option<i64>,
}

/// The state of a member that the newest state of the archive must equal.
pub struct ExpectedState<'a> {
    pub reader: &'a Reader,
    /// The member's leases and users, as read before the last upload.
    pub before: &'a UnversionedState,
    pub timeline: &'a str,
    /// The revision of the last upload.
    pub revision: i64,
}

/// An order-independent checksum and count of key-values.
struct KeysChecksum {
    hasher: RandomState,
    total: u64,
    keys: u64,
}

impl KeysChecksum {
    fn add(&mut self, kv: KeyVersion<'_>) {
        let fields = (kv.key, kv.value, kv.create_revision, kv.version, kv.lease);
        self.total = self.total.wrapping_add(self.hasher.hash_one(fields));
        self.keys += 1;
    }
}

/// Verifies that the wanted state can be restored, without comparing it with a cluster.
///
/// # Errors
/// Fails if the state cannot be restored.
pub fn alone(
    archive: &Archive,
    wanted: &RestoreTarget,
    scratch: &Scratch,
    all: bool,
) -> Result<VerifyReport> {
    let timelines = archive.timelines()?;
    let point = wanted.find(archive, &timelines)?;
    let (restored, _) =
        restore_and_scan_snapshot(archive, &timelines, point, scratch, &mut |_| {})?;
    if all {
        verify_all_objects(archive, &mut point.timeline.clone())?;
    }
    Ok(VerifyReport { restored, compared: false, all, lost_until: point.lost_until })
}

/// Verifies the newest state against a member, and records the result in the archive.
///
/// # Errors
/// Fails if the state cannot be restored, or differs from the store. The fault is `Interrupted` if
/// a compaction or a change of the users prevents the comparison.
pub fn against(
    archive: &Archive,
    expected: &ExpectedState<'_>,
    scratch: &Scratch,
    all: bool,
) -> Result<VerifyReport> {
    // Read the store first: a compaction may remove the revision at any time.
    let live = checksum_store_keys(archive, expected)?;
    let timelines = archive.timelines()?;
    let timeline = timelines.iter().find(|timeline| *timeline.name == *expected.timeline);
    let gone =
        || Fault::Damaged.error("the objects of this cluster are gone", "check who deletes them");
    let timeline = timeline.ok_or_else(gone)?;

    // A wrong key on one member does not mean that the archive is damaged.
    if let Err(why) = archive.check_access(timeline)
        && why.fault == Fault::Key
    {
        return Err(why);
    }

    let mut checked = timeline.clone();
    let mut outcome =
        compare_restore_with_store(archive, &timelines, timeline, expected, live, scratch);
    // The damage marker for the object that made the restore fail, if the error names one.
    let blamed =
        outcome.as_ref().err().and_then(|why| why.object.as_deref().map(Name::damage_marker));
    if all {
        outcome = verify_all_objects(archive, &mut checked).and(outcome);
    } else if blamed.is_some() {
        damage::probe(archive, &mut checked).ok();
    }
    checked.marks.extend(blamed);
    let recorded = damage::sync_damage_markers(archive, &timeline.marks, &checked);

    let kind = match &outcome {
        Ok(_) => ObjectKind::Verified,
        Err(why) if matches!(why.fault, Fault::Damaged | Fault::Key | Fault::Denied) => {
            ObjectKind::Failed
        }
        // Not recorded as a failed verification, because a new base would not help.
        Err(why) => return Err(why.clone()),
    };

    // The marker's index lets it sort after the base, and after an earlier result for this
    // revision.
    let base = timeline.complete_bases().rfind(|base| base.name.to <= expected.revision);
    let earlier = timeline.last_verification().filter(|check| check.to == expected.revision);
    let index = base.map(|base| base.name.index).max(earlier.map(|check| check.index)).unwrap_or(0);
    let name = archive.new_object_name(&timeline.name, kind, expected.revision, index);
    let recorded = archive.write_marker(timeline.with_time_after_equal_names(name)).and(recorded);

    // The verification's own failure matters more than a failure to record it.
    let restored = outcome?;
    recorded?;
    Ok(VerifyReport { restored, compared: true, all, lost_until: None })
}

fn comparison_interrupted_error() -> Error {
    let what = "a compaction or a change of the users has overtaken the comparison";
    Fault::Interrupted.error(what, "try again")
}

fn checksum_store_keys(archive: &Archive, expected: &ExpectedState<'_>) -> Result<KeysChecksum> {
    let mut live = KeysChecksum { hasher: RandomState::new(), total: 0, keys: 0 };
    let is_read = scan_store(expected.reader, &all_keys_range(), expected.revision, &mut |kv| {
        live.add(KeyVersion {
            key: &kv.key,
            value: &kv.value,
            create_revision: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
        });
        archive.check_not_cancelled()
    })?;
    if is_read { Ok(live) } else { Err(comparison_interrupted_error()) }
}

/// Restores the expected revision, and compares its keys, leases and users with the store's. `live`
/// is the checksum of the store's keys.
fn compare_restore_with_store(
    archive: &Archive,
    timelines: &[Timeline],
    timeline: &Timeline,
    expected: &ExpectedState<'_>,
    live: KeysChecksum,
    scratch: &Scratch,
) -> Result<RestoreSummary> {
    let &ExpectedState { reader, before, revision, .. } = expected;
    // Read after the listing, so the archive's leases and users lie between `before` and `after`.
    let after = reader.cut();
    if before.accounts != after.accounts {
        return Err(comparison_interrupted_error());
    }

    // The hasher has a random seed, so both checksums must share it.
    let mut archived = KeysChecksum { hasher: live.hasher, total: 0, keys: 0 };
    let differs = |what: &str| {
        let what = format!("the archive differs from the store at revision {revision}: {what}");
        Fault::Damaged.error(what, "a new base follows; verify again, and run kat-agent scrub")
    };
    let wanted = RestoreTarget {
        moment: Some(Moment::Revision(revision)),
        timeline: Some(timeline.name.to_string()),
    };
    let point = wanted.find(archive, timelines).map_err(|_gap| differs("an object is missing"))?;
    let (restored, file) =
        restore_and_scan_snapshot(archive, timelines, point, scratch, &mut |kv| archived.add(kv))?;
    if (archived.keys, archived.total) != (live.keys, live.total) {
        return Err(differs(&format!(
            "its {} keys are not the store's {}",
            archived.keys, live.keys
        )));
    }

    // Leases have no revisions, so all of them can be compared only if no entry was applied
    // meanwhile.
    let (leases, accounts) =
        read_leases_and_auth(&file).map_err(|why| scratch.write_error(&why))?;
    let mut lasting = before.leases.iter().filter(|(id, ttl)| after.leases.get(id) == Some(ttl));
    let is_still = before.index == after.index;
    if !lasting.all(|(id, ttl)| leases.get(id) == Some(ttl)) || (is_still && leases != after.leases)
    {
        return Err(differs("it has other leases"));
    }
    if accounts == after.accounts {
        Ok(restored)
    } else {
        Err(differs("it has other users or roles"))
    }
}

fn restore_and_scan_snapshot(
    archive: &Archive,
    timelines: &[Timeline],
    point: RestorePoint<'_>,
    scratch: &Scratch,
    visit: &mut dyn FnMut(KeyVersion<'_>),
) -> Result<(RestoreSummary, File)> {
    let mut file = scratch.create_temporary_file()?;
    let restored = restore(archive, timelines, point, scratch, &mut file)?;
    let file = scratch.flush_into_file(file)?;
    examine_snapshot(&file, visit)
        .map_err(|why| Error::damaged_object(format!("of revision {}", point.revision), why))?;
    files(archive, point.timeline)?;
    Ok((restored, file))
}

pub(crate) fn read_leases_and_auth(file: &File) -> io::Result<(BTreeMap<i64, i64>, Accounts)> {
    let mut leases = BTreeMap::new();
    let mut accounts = Accounts::default();
    bolt::each_row(file, &[], |bucket, key, value| {
        let row = || Row { key: key.to_vec().into(), value: value.to_vec().into() };
        match bucket {
            b"auth" => accounts.auth.push(row()),
            b"authRoles" => accounts.roles.push(row()),
            b"authUsers" => accounts.users.push(row()),
            b"lease" => {
                let lease = Lease::decode(value)?;
                leases.insert(lease.id, lease.ttl);
            }
            _ => {}
        }
        Ok(())
    })?;
    Ok((leases, accounts))
}

/// Reads every object that some restorable state needs, and marks the damaged ones in memory.
fn verify_all_objects(archive: &Archive, timeline: &mut Timeline) -> Result<()> {
    let Some(why) = damage::find_damaged_objects(archive, timeline)? else { return Ok(()) };
    // The oldest objects may have expired meanwhile.
    let now = archive.timelines()?.into_iter().find(|listed| listed.name == timeline.name);
    let Some(shorter) = now.filter(|now| now.entries.first() != timeline.entries.first()) else {
        return Err(why);
    };
    *timeline = shorter;
    damage::find_damaged_objects(archive, timeline)?.map_or(Ok(()), Err)
}
