//! Damaged, missing and swapped objects, wrong keys, and a disk that is short of space.

use std::fs;

use super::site::Site;
use crate::names::ObjectKind;
use crate::verify::{ExpectedState, against};
use crate::{Archive, Fault, Key, Moment, Settings, fuzz, new_key};

/// An archive with two bases, and three objects of changes after the second.
fn site(is_encrypted: bool) -> Site {
    let mut site = Site::new();
    if !is_encrypted {
        fs::remove_dir_all(site.folder.path().join("archive")).unwrap();
        let settings = Settings { key: Key::None, ..site.archive.settings.clone() };
        site.archive = Archive::open(&settings, Default::default()).unwrap();
        site.writer = site.another_writer(false);
        site.turn();
    }
    for value in ["1", "2", "3", "4"] {
        site.put("/a", value);
        if value == "1" {
            site.compact();
            site.forget();
        }
        site.turn();
    }
    site
}

#[test]
fn no_flipped_or_truncated_object_is_restored_wrongly() {
    for site in [site(true), site(false)] {
        let newest = |kind| site.files(kind).pop().unwrap();
        for path in
            [newest(ObjectKind::Base), newest(ObjectKind::State), newest(ObjectKind::Changes)]
        {
            let bytes = fs::read(&path).unwrap();
            for at in (0..bytes.len()).step_by(bytes.len() / 12).chain([bytes.len() - 1]) {
                let mut flipped = bytes.clone();
                flipped[at] ^= 4;
                for (damaged, is_cut) in [(&flipped[..], false), (&bytes[..at], true)] {
                    fs::write(&path, damaged).unwrap();
                    match site.restore(None) {
                        // zstd has bits without a meaning.
                        Ok(snapshot) => assert!(!is_cut && snapshot.keys == site.keys()),
                        Err(why) => {
                            assert!(matches!(why.fault, Fault::Damaged | Fault::Key), "{why}");
                        }
                    }
                }
            }
            fs::write(&path, bytes).unwrap();
        }
    }
}

#[test]
fn a_swapped_object_is_named() {
    for kind in [ObjectKind::Base, ObjectKind::State, ObjectKind::Changes] {
        let site = site(true);
        let files = site.files(kind);
        fs::copy(&files[0], files.last().unwrap()).unwrap();
        assert!(site.restore(None).unwrap_err().what.contains("another object"), "{kind:?}");
    }
}

#[test]
fn a_missing_object_is_an_error_until_the_writer_has_replaced_it() {
    let mut site = site(true);
    let changes = site.files(ObjectKind::Changes);
    fs::remove_file(&changes[changes.len() - 2]).unwrap();
    let why = site.restore(None).unwrap_err();
    assert!(why.fault == Fault::Damaged && why.fix.contains("--revision 3"), "{why:?}");
    assert_eq!(site.restore(Some(Moment::Revision(3))).unwrap().keys[&b"/a"[..]].0, b"2");
    site.turn();
    assert_eq!(site.restore(None).unwrap().keys, site.keys());
    fs::remove_dir_all(site.folder.path().join("archive")).unwrap();
    site.turn();
    assert_eq!(site.restore(None).unwrap().keys, site.keys());
}

#[test]
fn a_missing_object_without_revisions_is_noticed_too() {
    let mut site = site(true);
    site.grant(7, 777);
    site.turn();
    let lost = site.files(ObjectKind::Changes).pop().unwrap();
    site.put("/a", "5");
    site.turn();
    fs::remove_file(lost).unwrap();
    assert!(site.restore(None).unwrap_err().what.contains("is missing"));
}

#[test]
fn a_wrong_key_stops_the_writer_and_a_second_key_rotates() {
    let mut site = site(true);
    let path = site.folder.path().join("key");
    let (old, new) = (fs::read_to_string(&path).unwrap(), new_key().unwrap());
    fs::write(&path, &new).unwrap();
    assert_eq!(site.restore(None).unwrap_err().fault, Fault::Key);
    let mut next = site.another_writer(false);
    assert_eq!(next.survey(true).and_then(|()| next.turn(true)).unwrap_err().fault, Fault::Key);
    // As an editor on Windows saves it.
    fs::write(&path, format!("\u{feff}{new}\n{old}").replace('\n', " \r\n")).unwrap();
    site.put("/a", "5");
    site.turn();
    assert_eq!(site.restore(None).unwrap().keys, site.keys());
    fs::write(&path, old).unwrap();
    assert_eq!(site.restore(None).unwrap_err().fault, Fault::Key);
}

#[test]
fn a_replaced_key_ends_the_offer_of_older_states_until_it_is_back() {
    let mut site = site(true);
    let path = site.folder.path().join("key");
    let (old, new) = (fs::read_to_string(&path).unwrap(), new_key().unwrap());
    fs::write(&path, &new).unwrap();
    let revision = site.put("/a", "5");
    site.turn();
    let summary = site.timeline().summary();
    assert_eq!((summary.spans[0].from_revision, summary.damaged, summary.gaps()), (revision, 2, 1));
    assert_eq!(site.restore(None).unwrap().keys, site.keys());
    fs::write(&path, format!("{new}{old}")).unwrap();
    assert_eq!(site.restore(Some(Moment::Revision(3))).unwrap().keys[&b"/a"[..]].0, b"2");
    let (reader, timeline) = (site.replica.reader(), site.timeline().name);
    let expected = ExpectedState { reader, before: &reader.cut(), timeline: &timeline, revision };
    against(&site.archive, &expected, &site.scratch(), true).unwrap();
    assert_eq!(site.timeline().summary().spans[0].from_revision, 1);
}

#[test]
fn the_wrong_key_of_one_member_marks_nothing() {
    let site = site(true);
    let path = site.folder.path().join("other");
    fs::write(&path, new_key().unwrap()).unwrap();
    let mut archive = site.archive.clone();
    archive.settings.key = Key::File(path);
    let (reader, timeline, revision) = (site.replica.reader(), site.timeline(), site.revision());
    let expected =
        ExpectedState { reader, before: &reader.cut(), timeline: &timeline.name, revision };
    assert_eq!(against(&archive, &expected, &site.scratch(), true).unwrap_err().fault, Fault::Key);
    assert_eq!(site.timeline().summary(), timeline.summary());
}

#[test]
fn a_member_without_a_quorum_begins_only_a_base_that_a_restore_needs() {
    let mut site = site(true);
    let path = site.folder.path().join("key");
    fs::write(&path, new_key().unwrap() + &fs::read_to_string(&path).unwrap()).unwrap();
    for is_lost in [false, true] {
        if is_lost {
            fs::remove_dir_all(site.folder.path().join("archive")).unwrap();
        }
        assert!(site.writer.survey(true).and_then(|()| site.writer.turn(false)).is_err());
        assert_eq!(site.writer.is_writing_base(), is_lost);
    }
}

#[test]
fn temporary_files_leave_the_reserve_to_the_store() {
    let site = site(true);
    let scratch = crate::Scratch { reserve: u64::MAX, ..site.scratch() };
    let refused = crate::verify::alone(&site.archive, &Default::default(), &scratch, false);
    assert_eq!(refused.unwrap_err().fault, Fault::Full);
}

#[test]
fn the_seeds_of_the_fuzzer_are_read() {
    for seed in fuzz::seeds() {
        (1..=seed.len()).rev().step_by(7).for_each(|length| fuzz::run(&seed[..length]));
    }
}

#[test]
fn with_a_key_an_object_without_encryption_is_refused() {
    let mut site = site(false);
    let settings = Settings {
        key: Key::File(site.folder.path().join("key")),
        ..site.archive.settings.clone()
    };
    site.archive = Archive::open(&settings, Default::default()).unwrap();
    assert!(site.restore(None).unwrap_err().what.contains("is not encrypted"));
    site.writer = site.another_writer(false);
    site.turn();
    assert_eq!(site.restore(None).unwrap().keys, site.keys());
    // A wrong key does not continue the timeline without encryption a second time.
    fs::write(site.folder.path().join("key"), new_key().unwrap()).unwrap();
    let mut next = site.another_writer(false);
    assert_eq!(next.survey(true).and_then(|()| next.turn(true)).unwrap_err().fault, Fault::Key);
}

#[test]
fn an_object_of_very_many_empty_keys_is_refused_before_it_is_decoded() {
    let keys = [0x32, 0].repeat(crate::objects::OBJECT_FIELDS_MAX);
    let mut object = Vec::new();
    prost::encoding::bytes::encode(3, &keys, &mut object);
    let name = Site::new().timeline().entries.first().unwrap().name.clone();
    assert!(
        crate::objects::parse_and_validate_object(&name, object.into())
            .unwrap_err()
            .what
            .contains("too large")
    );
}
