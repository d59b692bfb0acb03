//! Layers around a snapshot: whole, damaged, and built to exhaust a limit.

#[path = "../../../../tests/support/skip.rs"]
mod skip;

use std::os::unix::fs::FileExt as _;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::*;
use crate::rng::Rng;
use kat_core::engine::bolt::{self, Writer};

fn database() -> Vec<u8> {
    let fill = |file: &mut Writer<'_>| file.bucket(b"key", |file| file.put(b"a", b"1"));
    bolt::write(fill, |_| Vec::new()).unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn tar(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, bytes) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        builder.append_data(&mut header, name, *bytes).unwrap();
    }
    builder.into_inner().unwrap()
}

fn zip(name: &str, bytes: &[u8]) -> Vec<u8> {
    let mut output = Vec::new();
    let mut archive = rawzip::ZipArchiveWriter::new(&mut output);
    let (mut entry, config) = archive.new_file(name).start().unwrap();
    let mut writer = config.wrap(&mut entry);
    writer.write_all(bytes).unwrap();
    let (_, descriptor) = writer.finish().unwrap();
    entry.finish(descriptor).unwrap();
    archive.finish().unwrap();
    output
}

fn unpack(mut input: impl Read) -> Result<(Vec<u8>, Option<String>), UnpackError> {
    let directories = [std::env::temp_dir()];
    let progress = Progress::default();
    let UnpackedSnapshot { file, name } =
        Unpacker::new(&directories, &progress).unpack_stream(&mut input, 0)?;
    let mut bytes = vec![0; usize::try_from(file.metadata().unwrap().len()).unwrap()];
    file.read_exact_at(&mut bytes, 0).unwrap();
    Ok((bytes, name))
}

#[test]
fn the_one_snapshot_is_found_in_any_layers() {
    let database = database();
    let (front, back) = database.split_at(100);
    let archive = tar(&[("._a.db", b"macOS"), ("x/a.db", &database), ("log.gz", &gzip(b"text"))]);
    for (input, name) in [
        (database.clone(), None),
        ([gzip(front), gzip(back), vec![0; 600]].concat(), None),
        (gzip(&gzip(&database)), None),
        (gzip(&archive), Some("x/a.db")),
        (zip("b", &database), Some("b")),
        (zip("c.tgz", &gzip(&archive)), Some("x/a.db")),
    ] {
        let (bytes, found) = unpack(&*input).unwrap();
        assert!(bytes == database && found.as_deref() == name, "{name:?}: {found:?}");
    }
    let two = tar(&[("a", &database), ("b", &gzip(&database))]);
    assert!(matches!(unpack(&*two), Err(UnpackError::Ambiguous(names)) if names == ["a", "b"]));
    assert!(matches!(unpack(&*tar(&[("a", b"text")])), Err(UnpackError::NoSnapshot)));
}

#[test]
fn endless_inputs_end_with_an_error() {
    assert!(matches!(unpack(io::repeat(0)), Err(UnpackError::NoSnapshot)));
    let deep = (0..=NESTING_DEPTH_MAX).fold(database(), |bytes, _| gzip(&bytes));
    assert!(matches!(unpack(&*deep), Err(UnpackError::Unsupported(_))));
    let error = |input: &[u8]| format!("{:?}", unpack(input.chain(io::repeat(b'a'))).unwrap_err());
    assert!(error(&database()).contains("far longer"));
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::GNULongName);
    header.set_size(1 << 40);
    header.set_cksum();
    assert!(error(header.as_bytes()).contains("a header is too long"));
}

#[test]
fn a_damaged_layer_never_yields_other_bytes() {
    let database = database();
    let inputs = [gzip(&database), gzip(&tar(&[("a", &database)])), zip("a", &gzip(&database))];
    let mut rng = Rng::new(crate::seed::seed(21));
    for round in 0..3000 {
        let mut input = inputs[round % inputs.len()].clone();
        let at = rng.place(input.len());
        match rng.place(4) {
            0 => input.truncate(at),
            _ => input[at] ^= 1 << rng.place(8),
        }
        if let Ok((bytes, _)) = unpack(&*input) {
            assert!(bytes == database, "round {round}");
        }
    }
}

#[test]
fn a_tar_archive_that_ends_within_an_entry_after_the_snapshot_is_refused() {
    let database = database();
    let archive = tar(&[("a.db", &database), ("log", &[b'a'; 100_000])]);
    // Two blocks of zeros mark the end of an archive, and may be missing.
    let entries = &archive[..archive.len() - 1024];
    assert!(unpack(entries).unwrap().0 == database);

    // The missing part could have held a second snapshot.
    for missing in [1, 1000] {
        let failed = unpack(&entries[..entries.len() - missing]).err();
        assert!(format!("{failed:?}").contains("the archive is cut off"), "{missing}: {failed:?}");
    }
}

/// A database in which there are more holes than one header can list.
fn database_with_holes() -> Vec<u8> {
    let value = [[7; 4096], [0; 4096], [0; 4096]].concat().repeat(60);
    let fill = |file: &mut Writer<'_>| file.bucket(b"key", |file| file.put(b"a", &value));
    [bolt::write(fill, |_| Vec::new()).unwrap(), vec![0; 16384]].concat()
}

#[test]
fn archives_are_read_as_their_programs_write_them() {
    let folder = tempfile::tempdir().unwrap();
    let database = database_with_holes();
    let long = format!("{}/s.db", "d".repeat(120));
    std::fs::write(folder.path().join("whole"), &database).unwrap();
    let shell = |line: &str| {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", line]).env("LONG", &long).current_dir(folder.path()).output().unwrap()
    };
    let prepare = "mkdir ${LONG%/*} && cp --sparse=always whole s.db && cp s.db $LONG && \
                   ln s.db link && ln -s $LONG soft && truncate -s 20G hole && echo a >text";
    assert!(shell(prepare).status.success());
    for (line, name) in [
        ("tar -c --format=v7 text s.db", "s.db"),
        ("tar -c --format=ustar $LONG", &long),
        ("tar -cS --format=oldgnu s.db link", "s.db"),
        ("tar -cS --format=gnu -V label soft hole ${LONG%/*}", &long),
        ("tar -c -g increments ${LONG%/*}", &long),
        ("tar -c --format=posix -V label --pax-option='comment:=a\n\nb' $LONG", &long),
        ("tar -cS --format=posix hole whole text", "whole"),
        ("bsdtar -cf - --no-read-sparse s.db link soft", "s.db"),
        ("bsdtar -czf - --format=pax hole whole", "whole"),
        ("bsdtar -cf - --format=zip text s.db", "s.db"),
        ("pax -w text $LONG", &long),
        ("pax -w -x tar text s.db", "s.db"),
    ] {
        let output = shell(line);
        if output.status.code() == Some(127) {
            skip::skip(format!("no program for {line}"));
            continue;
        }
        let (bytes, found) =
            unpack(&*output.stdout).unwrap_or_else(|why| panic!("{line}: {why:?}"));
        assert!(bytes == database && found.as_deref() == Some(name), "{line}: {found:?}");
        let unpadded = output.stdout.iter().rposition(|byte| *byte != 0).unwrap();
        let half = &output.stdout[..unpadded / 2];
        assert!(matches!(unpack(half), Err(UnpackError::Read(_))), "{line}");
    }
    for version in ["0.0", "0.1", "1.0"] {
        let line = format!("tar -cS --format=posix --sparse-version={version} whole s.db");
        let failed = format!("{:?}", unpack(&*shell(&line).stdout).err());
        assert!(failed.contains("a sparse file in the pax format"), "{version}: {failed}");
    }
    assert!(shell("tar -cM -L 600 -f one -f two -f three whole").status.success());
    let later = File::open(folder.path().join("two")).unwrap();
    assert!(matches!(unpack(later), Err(UnpackError::Unsupported(_))));
}
