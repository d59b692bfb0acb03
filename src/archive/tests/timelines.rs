//! Which timeline a member writes, and which one a restore takes.

use std::fs;

use super::site::{Site, instant};
use crate::lineage::{self, HistoryRelation};
use crate::names::{Name, ObjectKind};
use crate::undo::{Target, plan};
use crate::{Fault, Moment, RestoreTarget, Timeline, new_key};
use kat_proto::kat::archive::Lineage;

/// A member with the ids and the run of another one, as on a copy of its disk.
fn copy_of(site: &Site) -> Site {
    let copy = Site::with(&site.folder);
    copy.replica.adopt_history(site.replica.history().unwrap());
    copy
}

fn with_three_writes() -> Site {
    let mut site = Site::new();
    (0..3).for_each(|_| _ = site.put("/a", "first"));
    site.turn();
    site
}

#[test]
fn a_cluster_that_began_empty_writes_nothing_beside_another_one() {
    let mut site = with_three_writes();
    site.compact();
    site.writer = site.another_writer(false);
    site.turn();
    let objects = site.timeline().entries.len();
    for (count, fault) in [(0, Fault::Unsafe), (3, Fault::Unsafe), (9, Fault::Key)] {
        let mut other = Site::with(&site.folder);
        (0..count).for_each(|_| _ = other.put("/a", "other"));
        if fault == Fault::Key {
            fs::write(site.folder.path().join("key"), new_key().unwrap()).unwrap();
        }
        let turn = other.writer.survey(true).and_then(|()| other.writer.turn(true));
        assert_eq!(turn.unwrap_err().fault, fault);
    }
    let all = site.archive.timelines().unwrap();
    assert_eq!((all.len(), all[0].entries.len()), (1, objects));
}

#[test]
fn after_a_disk_was_rolled_back_a_restore_lists_both_timelines() {
    let site = with_three_writes();
    let mut older = copy_of(&site);
    older.turn();
    let why = site.restore(None).unwrap_err();
    assert_eq!(why.fault, Fault::Usage);
    assert!(why.fix.contains("1 keys at revision 4") && why.fix.contains("0 keys at revision 1"));
    assert_eq!(site.restore(Some(Moment::Revision(4))).unwrap().keys, site.keys());
}

#[test]
fn a_forced_member_replaces_its_timeline_unless_the_old_cluster_runs_on() {
    let mut site = with_three_writes();
    let mut forced = copy_of(&site);
    forced.writer = forced.another_writer(true);
    forced.turn();
    forced.writer.resign();
    forced.turn();
    assert_eq!(forced.timeline().summary().continues, Some(1));
    let newest = site.restore(None).unwrap();
    assert!(newest.keys == forced.keys() && newest.raised > site.revision());
    let why = plan(&forced.past(), &Target::Revision(4), None).err().unwrap();
    assert!(why.what.contains("timeline 0001-") && why.fix.contains("--timeline 1"), "{why:?}");
    // It has no write that would show it.
    site.turn();
    assert!(site.restore(None).unwrap_err().what.contains("several timelines"));
}

#[test]
fn a_copy_that_writes_to_the_same_timeline_is_noticed_and_never_mixed_in() {
    let mut site = with_three_writes();
    let mut copy = copy_of(&site);
    (0..3).for_each(|_| _ = copy.put("/a", "first"));
    copy.turn();
    for (site, value) in [(&mut site, "real"), (&mut copy, "copy")] {
        (0..2).for_each(|_| _ = site.put(&format!("/{value}"), value));
        site.writer.turn(true).unwrap();
    }
    assert!(site.restore(None).unwrap_err().what.contains("two clusters have written revision 5"));
    for site in [&mut site, &mut copy] {
        let turn = site.writer.survey(true).and_then(|()| site.writer.turn(true));
        assert!(turn.unwrap_err().what.contains("another cluster writes"));
        site.turn();
    }
    let all = site.archive.timelines().unwrap();
    assert!(all[0].summary().spans.iter().all(|span| span.to_revision < 5));
    assert!(all.len() == 3 && RestoreTarget::default().find(&site.archive, &all).is_err());
}

#[test]
fn a_restore_says_that_the_cluster_was_further() {
    let mut site = with_three_writes();
    site.put("/a", "last");
    site.turn();
    fs::remove_file(site.files(ObjectKind::Changes).pop().unwrap()).unwrap();
    site.writer.survey(true).unwrap();
    let all = site.archive.timelines().unwrap();
    let point = RestoreTarget::default().find(&site.archive, &all).unwrap();
    assert_eq!((point.revision, point.lost_until), (4, Some(5)));
}

#[test]
fn a_member_continues_its_own_timeline_and_not_that_of_a_forced_copy() {
    let mut site = with_three_writes();
    let mut copy = copy_of(&site);
    copy.put("/a", "copy");
    copy.writer = copy.another_writer(true);
    copy.turn();
    site.compact();
    site.writer = site.another_writer(false);
    site.turn();
    assert_eq!(site.writer.timeline().map(Timeline::number), Some(1));
}

#[test]
fn neither_a_migrated_cluster_nor_a_recovered_clone_is_taken_for_the_own() {
    let site = with_three_writes();
    let own = lineage::member_lineage(&site.replica, 4);
    let migrated = Lineage { history: Vec::new(), ..own.clone() };
    assert!(lineage::compare_with_lineage(&site.replica, &own, 4) == HistoryRelation::Same);
    assert!(lineage::compare_with_lineage(&site.replica, &migrated, 9) == HistoryRelation::Foreign);
    // A clone on which the others were removed.
    let clone = Lineage { cluster: 9, removed: own.voters.clone(), ..own };
    assert!(matches!(
        lineage::compare_with_lineage(&site.replica, &clone, 4),
        HistoryRelation::Diverged(_)
    ));
}

#[test]
fn a_restore_with_the_same_ids_is_recognized_however_far_it_has_raised_the_revision() {
    let old = with_three_writes().restored(0);
    let archived = lineage::member_lineage(&old.replica, 4);
    for skipped in [5, 1_000_000_000] {
        let new = old.restored(skipped);
        let raised = new.revision();
        let own = lineage::member_lineage(&new.replica, raised);
        (0..9).for_each(|_| _ = new.put("/a", "later"));
        new.compact();
        assert!(
            lineage::compare_with_lineage(&new.replica, &archived, 4) == HistoryRelation::Foreign
        );
        assert!(lineage::compare_with_lineage(&new.replica, &own, raised) == HistoryRelation::Same);
    }
}

#[test]
fn a_boot_with_an_old_clock_makes_no_time_ambiguous_unless_clients_write() {
    for (key, is_clear) in [(None, true), (Some("/kat/leader"), true), (Some("/a"), false)] {
        let mut site = with_three_writes();
        let time = instant();
        site.put("/a", "later");
        site.turn();
        site.writer = site.another_writer(false);
        key.inspect(|key| _ = site.put(key, "at the boot"));
        site.turn();
        let timeline = site.timeline();
        let mut turned = site.timeline();
        let boot = timeline.entries.last().unwrap();
        // The same object, as the old clock would have named it.
        let name = Name { time: boot.name.time - 200 * 86_400_000, ..boot.name.clone() };
        turned.remove_objects(std::slice::from_ref(&boot.name));
        turned.add_object(
            site.archive.write_object(name, site.archive.read_object(boot).unwrap()).unwrap(),
        );
        let point = crate::choice::restore_point_at_time(&site.archive, &turned, time);
        assert_eq!(point.map(|it| it.revision).ok(), is_clear.then_some(4), "{key:?}");
    }
}
