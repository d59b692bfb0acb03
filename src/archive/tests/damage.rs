//! Damaged, missing and swapped objects, wrong keys, and a disk that is short of space.

use std::{fs, io};

use prost::Message as _;

use super::fixture::Fixture;
use crate::codec::Codec;
use crate::names::{Entry, ObjectKind};
use crate::objects::{OBJECT_BYTES_MAX, decode_object, parse_and_validate_object};
use crate::restore::COPIED_BUCKETS_BYTES_MAX;
use crate::verify::{ExpectedState, against};
use crate::{Archive, Fault, Key, Moment, RestoreTarget, Settings, fuzz, new_key, restore};
use kat_core::engine::bolt;
use kat_proto::kat::archive::Object;

/// An archive with two bases, and three objects of changes after the second.
fn fixture(is_encrypted: bool) -> Fixture {
    let mut fixture = Fixture::new();
    if !is_encrypted {
        fs::remove_dir_all(fixture.folder.path().join("archive")).unwrap();
        let settings = Settings { key: Key::None, ..fixture.archive.settings.clone() };
        fixture.archive = Archive::open(&settings, Default::default()).unwrap();
        fixture.writer = fixture.another_writer(false);
        fixture.turn();
    }
    for value in ["1", "2", "3", "4"] {
        fixture.put("/a", value);
        if value == "1" {
            fixture.compact();
            fixture.forget();
        }
        fixture.turn();
    }
    fixture
}

#[test]
fn no_flipped_or_truncated_object_is_restored_wrongly() {
    for fixture in [fixture(true), fixture(false)] {
        let newest = |kind| fixture.files(kind).pop().unwrap();
        for path in
            [newest(ObjectKind::Base), newest(ObjectKind::State), newest(ObjectKind::Changes)]
        {
            let bytes = fs::read(&path).unwrap();
            for at in (0..bytes.len()).step_by(bytes.len() / 12).chain([bytes.len() - 1]) {
                let mut flipped = bytes.clone();
                flipped[at] ^= 4;
                for (damaged, is_cut) in [(&flipped[..], false), (&bytes[..at], true)] {
                    fs::write(&path, damaged).unwrap();
                    match fixture.restore(None) {
                        // zstd has bits without a meaning.
                        Ok(snapshot) => assert!(!is_cut && snapshot.keys == fixture.keys()),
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
        let fixture = fixture(true);
        let files = fixture.files(kind);
        fs::copy(&files[0], files.last().unwrap()).unwrap();
        assert!(fixture.restore(None).unwrap_err().what.contains("another object"), "{kind:?}");
    }
}

#[test]
fn a_missing_object_is_an_error_until_the_writer_has_replaced_it() {
    let mut fixture = fixture(true);
    let changes = fixture.files(ObjectKind::Changes);
    fs::remove_file(&changes[changes.len() - 2]).unwrap();
    let why = fixture.restore(None).unwrap_err();
    assert!(why.fault == Fault::Damaged && why.fix.contains("--revision 3"), "{why:?}");
    assert_eq!(fixture.restore(Some(Moment::Revision(3))).unwrap().keys[&b"/a"[..]].0, b"2");
    fixture.turn();
    assert_eq!(fixture.restore(None).unwrap().keys, fixture.keys());
    fs::remove_dir_all(fixture.folder.path().join("archive")).unwrap();
    fixture.turn();
    assert_eq!(fixture.restore(None).unwrap().keys, fixture.keys());
}

#[test]
fn a_missing_object_without_revisions_is_noticed_too() {
    let mut fixture = fixture(true);
    fixture.grant(7, 777);
    fixture.turn();
    let lost = fixture.files(ObjectKind::Changes).pop().unwrap();
    fixture.put("/a", "5");
    fixture.turn();
    fs::remove_file(lost).unwrap();
    assert!(fixture.restore(None).unwrap_err().what.contains("is missing"));
}

#[test]
fn a_wrong_key_stops_the_writer_and_a_second_key_rotates() {
    let mut fixture = fixture(true);
    let path = fixture.folder.path().join("key");
    let old = fs::read_to_string(&path).unwrap();
    let new = new_key().unwrap();
    fs::write(&path, &new).unwrap();
    assert_eq!(fixture.restore(None).unwrap_err().fault, Fault::Key);
    let mut next = fixture.another_writer(false);
    assert_eq!(next.survey(true).and_then(|()| next.turn(true)).unwrap_err().fault, Fault::Key);
    // As an editor on Windows saves it.
    fs::write(&path, format!("\u{feff}{new}\n{old}").replace('\n', " \r\n")).unwrap();
    fixture.put("/a", "5");
    fixture.turn();
    assert_eq!(fixture.restore(None).unwrap().keys, fixture.keys());
    fs::write(&path, old).unwrap();
    assert_eq!(fixture.restore(None).unwrap_err().fault, Fault::Key);
}

#[test]
fn a_replaced_key_ends_the_offer_of_older_states_until_it_is_back() {
    let mut fixture = fixture(true);
    let path = fixture.folder.path().join("key");
    let old = fs::read_to_string(&path).unwrap();
    let new = new_key().unwrap();
    fs::write(&path, &new).unwrap();
    let revision = fixture.put("/a", "5");
    fixture.turn();
    let summary = fixture.timeline().summary();
    assert_eq!((summary.spans[0].from_revision, summary.damaged, summary.gaps()), (revision, 2, 1));
    assert_eq!(fixture.restore(None).unwrap().keys, fixture.keys());
    fs::write(&path, format!("{new}{old}")).unwrap();
    assert_eq!(fixture.restore(Some(Moment::Revision(3))).unwrap().keys[&b"/a"[..]].0, b"2");
    let reader = fixture.replica.reader();
    let timeline = fixture.timeline().name;
    let expected = ExpectedState { reader, before: &reader.cut(), timeline: &timeline, revision };
    against(&fixture.archive, &expected, &fixture.scratch(), true).unwrap();
    assert_eq!(fixture.timeline().summary().spans[0].from_revision, 1);
}

#[test]
fn the_wrong_key_of_one_member_marks_nothing() {
    let fixture = fixture(true);
    let path = fixture.folder.path().join("other");
    fs::write(&path, new_key().unwrap()).unwrap();
    let mut archive = fixture.archive.clone();
    archive.settings.key = Key::File(path);
    let reader = fixture.replica.reader();
    let timeline = fixture.timeline();
    let revision = fixture.revision();
    let expected =
        ExpectedState { reader, before: &reader.cut(), timeline: &timeline.name, revision };
    assert_eq!(
        against(&archive, &expected, &fixture.scratch(), true).unwrap_err().fault,
        Fault::Key
    );
    assert_eq!(fixture.timeline().summary(), timeline.summary());
}

#[test]
fn a_member_without_a_quorum_begins_only_a_base_that_a_restore_needs() {
    let mut fixture = fixture(true);
    let path = fixture.folder.path().join("key");
    fs::write(&path, new_key().unwrap() + &fs::read_to_string(&path).unwrap()).unwrap();
    for is_lost in [false, true] {
        if is_lost {
            fs::remove_dir_all(fixture.folder.path().join("archive")).unwrap();
        }
        assert!(fixture.writer.survey(true).and_then(|()| fixture.writer.turn(false)).is_err());
        assert_eq!(fixture.writer.is_writing_base(), is_lost);
    }
}

#[test]
fn temporary_files_leave_the_reserve_to_the_store() {
    let fixture = fixture(true);
    let scratch = crate::Scratch { reserve: u64::MAX, ..fixture.scratch() };
    let refused = crate::verify::alone(&fixture.archive, &Default::default(), &scratch, false);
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
    let mut fixture = fixture(false);
    let settings = Settings {
        key: Key::File(fixture.folder.path().join("key")),
        ..fixture.archive.settings.clone()
    };
    fixture.archive = Archive::open(&settings, Default::default()).unwrap();
    assert!(fixture.restore(None).unwrap_err().what.contains("is not encrypted"));
    fixture.writer = fixture.another_writer(false);
    fixture.turn();
    assert_eq!(fixture.restore(None).unwrap().keys, fixture.keys());
    // A wrong key does not continue the timeline without encryption a second time.
    fs::write(fixture.folder.path().join("key"), new_key().unwrap()).unwrap();
    let mut next = fixture.another_writer(false);
    assert_eq!(next.survey(true).and_then(|()| next.turn(true)).unwrap_err().fault, Fault::Key);
}

#[test]
fn an_object_of_very_many_empty_keys_is_refused_before_it_is_decoded() {
    let keys = [0x32, 0].repeat(crate::objects::OBJECT_FIELDS_MAX);
    let mut object = Vec::new();
    prost::encoding::bytes::encode(3, &keys, &mut object);
    let name = Fixture::new().timeline().entries.first().unwrap().name.clone();
    assert!(
        parse_and_validate_object(&name, object.into()).unwrap_err().what.contains("too large")
    );
}

fn newest_entry(fixture: &Fixture, kind: ObjectKind) -> Entry {
    fixture.timeline().objects_of_kind(kind).next_back().unwrap().clone()
}

#[test]
fn an_object_that_is_listed_as_too_large_is_refused_before_its_download() {
    let fixture = Fixture::new();
    let entry = newest_entry(&fixture, ObjectKind::State);
    let read = |bytes| fixture.archive.read_object(&Entry { bytes, ..entry.clone() });
    read(2 * OBJECT_BYTES_MAX).unwrap();

    let why = read(2 * OBJECT_BYTES_MAX + 1).unwrap_err();
    assert!(why.fault == Fault::Damaged && why.what.ends_with("it is too large"), "{why}");
    assert_eq!(why.object.as_deref(), Some(&entry.name));
}

#[test]
fn an_object_that_decompresses_beyond_the_limit_is_refused() {
    let mut name = newest_entry(&Fixture::new(), ObjectKind::State).name;
    name.is_encrypted = false;
    let codec = Codec::of(&Key::None).unwrap();
    let frame = |plain: &[u8]| {
        let mut frame = Vec::new();
        codec.encode(&mut frame, &mut |sink| sink.write_all(plain)).unwrap();
        frame
    };
    let object = Object { name: name.to_string(), ..Object::default() };
    let valid = frame(&object.encode_to_vec());
    assert_eq!(decode_object(&codec, &name, &valid), Ok(object));

    // zstd decompresses consecutive frames as one stream.
    let padding = frame(&vec![0; 1 << 20]).repeat(usize::try_from(OBJECT_BYTES_MAX >> 20).unwrap());
    let why = decode_object(&codec, &name, &[valid, padding].concat()).unwrap_err();
    assert!(why.fault == Fault::Damaged && why.what.ends_with("it is too large"), "{why}");
}

#[test]
fn an_object_of_a_newer_format_is_refused_and_does_not_count_as_damage() {
    let fixture = Fixture::new();
    let entry = newest_entry(&fixture, ObjectKind::State);
    let object = fixture.archive.read_object(&entry).unwrap();
    let parse = |format| {
        let plain = Object { format, ..object.clone() }.encode_to_vec();
        parse_and_validate_object(&entry.name, plain.into())
    };
    parse(object.format).unwrap();

    let why = parse(object.format + 1).unwrap_err();
    assert!(why.fault == Fault::Usage && why.what.contains("a newer release"), "{why}");
}

/// Replaces the only base of an archive by one whose list of members has `bytes` bytes.
fn replace_base(fixture: &Fixture, bytes: usize) {
    let base = newest_entry(fixture, ObjectKind::Base);
    let state = newest_entry(fixture, ObjectKind::State);
    let object = fixture.archive.read_object(&state).unwrap();
    fixture.archive.storage.delete(&[base.name.clone(), state.name.clone()]).unwrap();

    let rows = vec![0; bytes];
    let fill = |file: &mut bolt::Writer<'_>| {
        file.bucket(b"members", |file| {
            // The key takes one byte of each row.
            (0..).zip(rows.chunks(1 << 20)).try_for_each(|(key, row)| file.put(&[key], &row[1..]))
        })
    };
    let written =
        fixture.archive.write_base(base.name, &mut |sink| bolt::write(fill, |_| sink).map(drop));
    let (_, base_sha256) = written.unwrap();
    fixture.archive.write_object(state.name, Object { base_sha256, ..object }).unwrap();
}

#[test]
fn a_base_with_too_large_a_list_of_members_is_not_restored() {
    let fixture = Fixture::new();
    let restore_with = |bytes| {
        replace_base(&fixture, bytes);
        let all = fixture.archive.timelines().unwrap();
        let point = RestoreTarget::default().find(&fixture.archive, &all).unwrap();
        restore(&fixture.archive, &all, point, &fixture.scratch(), &mut io::sink())
    };
    restore_with(COPIED_BUCKETS_BYTES_MAX).unwrap();

    let why = restore_with(COPIED_BUCKETS_BYTES_MAX + 1).unwrap_err();
    assert_eq!(why.fault, Fault::Damaged);
    assert!(why.what.ends_with("its list of members is too large"), "{why}");
}
