//! The fuzz target `archive`: any bytes as an object, a name, a setting, a key file or a time.
//!
//! The first byte chooses the reader. An object that is accepted is also restored, so that no
//! content reaches an assertion of the snapshot's writer.

use std::io;

use bytes::Bytes;
use prost::Message as _;
use tokio_util::sync::CancellationToken;

use crate::codec::Codec;
use crate::kubernetes::{ObjectMetadata, resource_in_namespace};
use crate::names::{Name, ObjectKind, timeline_name};
use crate::objects::{Archive, decode_object};
use crate::{
    HistoryReader, ListingDepth, Moment, RestoreTarget, Scratch, Settings, credentials, history,
    verify,
};
use kat_core::engine::bolt;
use kat_proto::kat::archive::{Accounts, Lease, Object, Revision, Row, State};
use kat_proto::mvccpb::KeyValue;

/// Feeds one fuzz input to the parser that its first byte selects. Any panic is a bug.
pub fn run(data: &[u8]) {
    let Some((choice, data)) = data.split_first() else { return };
    let text = String::from_utf8_lossy(data);
    match choice % 4 {
        0 => {
            if let Ok(object) = Object::decode(Bytes::copy_from_slice(data)) {
                verify_archive_with_object(object);
            }
        }
        1 => {
            let name = Name::parse(&text);
            assert!(name.is_none_or(|name| name.to_string() == text));
            drop((Moment::parse(&text), Settings::parse([&text, &text, &text, ""])));
        }
        2 => drop((Codec::parse(&text), credentials::parse_credentials(&text, "default"))),
        _ => {
            let codec = Codec::of(&crate::Key::None).expect("no key is needed");
            drop((
                decode_object(&codec, &sample_changes_name(), data),
                ObjectMetadata::parse(data),
                resource_in_namespace(data, "a"),
            ));
        }
    }
}

fn sample_changes_name() -> Name {
    let timeline = timeline_name(1, 1, 1);
    let kind = ObjectKind::Changes;
    Name {
        timeline,
        to: 5,
        index: 9,
        time: 2000,
        kind,
        from: 2,
        is_encrypted: false,
        is_damage: false,
    }
}

/// Builds an archive of an empty base and this object, and reads it with verify and history.
fn verify_archive_with_object(object: Object) {
    let folder = tempfile::tempdir().expect("there is a temporary directory");
    let settings = Settings::parse([&folder.path().to_string_lossy(), "", "", ""]);
    let settings = settings.ok().flatten().expect("the path is absolute");
    let archive = Archive::open(&settings, CancellationToken::new()).expect("it needs no key");

    let base =
        Name { to: 1, index: 1, time: 1000, kind: ObjectKind::Base, ..sample_changes_name() };
    let empty = |file: &mut bolt::Writer<'_>| file.bucket(b"key", |_| io::Result::Ok(()));
    let written =
        archive.write_base(base.clone(), &mut |sink| bolt::write(empty, |_| sink).map(drop));
    let state = Object { base_sha256: written.expect("the disk works").1, ..Object::default() };
    archive.write_object(base.with_kind(ObjectKind::State), state).expect("the disk works");
    archive.write_object(sample_changes_name(), object).expect("the disk works");

    let scratch = Scratch { directory: folder.path().to_owned(), reserve: 0 };
    for moment in [None, Some(Moment::Time(1500))] {
        verify::alone(&archive, &RestoreTarget { moment, timeline: None }, &scratch, false).ok();
    }

    let past = HistoryReader::of_archive(archive, (None, ListingDepth::All), scratch)
        .expect("it has a timeline");
    let arguments = history::Arguments { prefix: true, diff: true, limit: 9, ..Default::default() };
    history::history(&past, &arguments).ok();
}

/// Returns the fuzzer's seed inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    let kv = KeyValue {
        key: "a".into(),
        value: "1".into(),
        version: 2,
        lease: 7,
        ..KeyValue::default()
    };
    let revision = |revision| Revision {
        revision,
        millis: 1600,
        keys: vec![kv.clone()],
        ..Revision::default()
    };
    let users = vec![Row { key: "u".into(), value: Bytes::new() }];
    let accounts = Some(Accounts { users, ..Accounts::default() });
    let state =
        Some(State { granted: vec![Lease { id: 7, ttl: 9 }], accounts, ..State::default() });
    let object = Object { revisions: vec![revision(2), revision(4)], state, ..Object::default() };

    let texts = [
        (1, sample_changes_name().to_string()),
        (1, "2026-12-26 14:02:00".to_owned()),
        (1, "s3://bucket/prefix".to_owned()),
        (2, "[default]\naws_access_key_id=a\naws_secret_access_key=b".to_owned()),
        (3, r#"{"metadata":{"uid":"u","ownerReferences":[]}}"#.to_owned()),
    ];
    let inputs = texts.into_iter().map(|(choice, text)| (choice, text.into_bytes()));
    let inputs = inputs.chain([(0, object.encode_to_vec())]);
    inputs.map(|(choice, data)| [&[choice], &data[..]].concat()).collect()
}
