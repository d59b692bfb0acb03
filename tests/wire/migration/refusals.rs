//! Directories and clusters that kat does not take over or give back. Each refusal names its
//! cause, and changes no file.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;
use std::thread;

use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::downgrade_request::DowngradeAction;
use kat_proto::etcdserverpb::{AlarmRequest, AlarmType, DowngradeRequest};
use prost::Message as _;
use rustix::process::Signal;

use super::OLDER;
use super::api::{ask, put};
use super::commands::{Migrate, assert_takeover_refused};
use super::files::{copy, path, replace, replace_in_database, restore, unchanged_by};
use super::members::{add_learner, await_metric, id, member, serve, start_alone};
use super::state::{State, enable_auth, fill};
use super::wal::Wal;
use crate::support::disk::SmallDisk;
use crate::support::process::await_free;
use crate::support::server::{Builder, PEER, Program, Server};
use crate::support::wait::{POLL_INTERVAL, until};

/// The field of a put in an `InternalRaftRequest`, and one that no version of etcd has.
const PUT: u32 = 4;
const UNKNOWN: u32 = 1999;

/// Stops etcd, whose database then has all entries, and returns its flags.
fn stop(mut etcd: Server) -> Builder {
    etcd.terminate();
    etcd.setup().clone()
}

/// A stopped etcd with some data.
fn stopped(stock: Program) -> Builder {
    let etcd = start_alone(stock, &[]);
    fill(&etcd);
    stop(etcd)
}

#[test]
fn a_running_member_is_refused() {
    let mut etcd = start_alone(Program::Etcd, &[]);
    fill(&etcd);
    let directory = format!("--data-dir={}", etcd.path("data").display());
    let other = member(Program::Kat).default_flag(&directory);
    // It keeps its locks, and changes no file itself.
    etcd.signal(Signal::STOP);
    until("etcd stands still", || {
        fs::read_to_string(format!("/proc/{}/stat", etcd.id())).ok()?.find(") T ")
    });
    assert_takeover_refused(&other, "etcd is running");
    etcd.signal(Signal::CONT);
    let expected = State::of(&etcd);
    etcd.kill();

    let kat = serve(etcd.setup(), Program::Kat);
    Migrate::back(kat.setup()).refused("error");
    assert!(path(kat.setup(), "snap/.touch").is_dir(), "the directory is still kat's");
    expected.assert_at(&kat, "after a refused way back");
}

#[test]
fn a_damaged_wal_is_refused_and_a_torn_tail_is_not() {
    let etcd = stopped(Program::Etcd);
    let intact = copy(&etcd, "intact");
    let change = |change: &dyn Fn(&mut Wal)| {
        restore(&etcd, &intact);
        change(&mut Wal::open(&etcd));
    };
    let tear = |wal: &mut Wal| {
        wal.append_request(PUT, &put("whole", "value").encode_to_vec());
        wal.append_request(PUT, &put("torn", &"x".repeat(4096)).encode_to_vec());
        wal.bytes.truncate(wal.bytes.len() - 2048);
    };
    change(&|wal| {
        replace(&mut wal.bytes, "leased/2", "leased/9");
        wal.save();
    });
    assert_takeover_refused(&etcd, "WAL is damaged");
    change(&|wal| {
        tear(wal);
        wal.cut();
        wal.save();
    });
    assert_takeover_refused(&etcd, "WAL is damaged");

    // The end of the last record is zeros, or is not in the file. Both are in a second file.
    for zeros in [1 << 20, 0] {
        change(&|wal| {
            wal.cut();
            tear(wal);
            wal.save_with(zeros);
        });
        unchanged_by(&etcd, || Migrate::check(&etcd).json());
        let kat = serve(&etcd, Program::Kat);
        let found = ["leased/2", "whole", "torn"].map(|key| ask(&kat, key, |api| api.read(key)));
        assert_eq!(found.map(|kv| kv.is_some()), [true, true, false], "{zeros} zeros");
    }
}

#[test]
fn an_entry_that_kat_cannot_read_is_refused() {
    let etcd = stopped(Program::Etcd);
    let intact = copy(&etcd, "intact");
    // The key of the put is longer than the message.
    for (field, message, is_committed) in [(UNKNOWN, &[][..], true), (PUT, &[0x0a, 0x7f, 1], false)]
    {
        restore(&etcd, &intact);
        let mut wal = Wal::open(&etcd);
        wal.append_request(field, message);
        if is_committed {
            wal.commit();
        }
        wal.save();
        assert_takeover_refused(&etcd, "cannot read entry");
    }
}

/// These are the files of an etcd that was killed while it installed a snapshot of its leader.
#[test]
fn a_received_database_is_needed_and_used() {
    let etcd = stopped(OLDER);
    let old = copy(&etcd, "old");
    let running = serve(&etcd, OLDER);
    // The last entry is a write, so the database is as of that entry.
    let revision = ask(&running, "a key is written", |api| api.write("last", "value"));
    stop(running);
    let mut wal = Wal::open(&etcd);
    wal.append_snapshot();
    wal.save();
    fs::rename(path(&etcd, "snap/db"), etcd.path("received")).unwrap();
    fs::rename(path(&old, "snap/db"), path(&etcd, "snap/db")).unwrap();
    assert_takeover_refused(&etcd, ".snap.db is missing");

    let received = path(&etcd, &format!("snap/{:016x}.snap.db", wal.last_index));
    fs::rename(etcd.path("received"), received).unwrap();
    let reference = State::of(&serve(&copy(&etcd, "copy"), OLDER));
    assert_eq!(reference.revision, revision);
    reference.assert_at(&serve(&etcd, Program::Kat), "with the received database");
}

#[test]
fn v2_data_is_refused_in_the_wal_and_in_a_snapshot() {
    let etcd = start_alone(OLDER, &["--enable-v2=true"]);
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    let mut response = String::new();
    let mut stream = etcd.http_begin("PUT /v2/keys/old", form, "value=1").unwrap();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    ask(&etcd, "a key is written", |api| api.write("new", "value"));
    let etcd = stop(etcd);
    assert_takeover_refused(&etcd, "v2 data");

    let running = serve(&etcd, OLDER);
    fill(&running);
    assert_takeover_refused(&stop(running), "v2 data");
}

#[test]
fn a_newer_version_an_alarm_and_a_downgrade_are_refused() {
    let running = start_alone(Program::Etcd, &[]);
    fill(&running);
    // etcd records the version of its storage some time after its start.
    until("etcd has a storage version", || running.http_get("/version")?.find(r#""storage":"3.7"#));
    let etcd = stop(running);
    let intact = copy(&etcd, "intact");
    replace_in_database(&etcd, "3.7.0", "3.8.0");
    assert_takeover_refused(&etcd, "is not supported");

    restore(&etcd, &intact);
    let running = serve(&etcd, Program::Etcd);
    let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Nospace.into());
    let request = AlarmRequest { action, alarm, member_id: id(&running) };
    ask(&running, "an alarm is raised", |api| api.alarm(request));
    assert_takeover_refused(&stop(running), "alarm");

    restore(&etcd, &intact);
    let running = serve(&etcd, Program::Etcd);
    let request =
        DowngradeRequest { action: DowngradeAction::Enable.into(), version: "3.6.0".into() };
    ask(&running, "a downgrade is enabled", |api| api.downgrade(request.clone()));
    assert_takeover_refused(&stop(running), "downgrade");
}

/// Answers every request as `/version` of an etcd does, for as long as the test holds the listener.
fn serve_version(port: u16, version: &'static str) -> (Arc<TcpListener>, thread::JoinHandle<()>) {
    let listener = Arc::new(TcpListener::bind(("127.0.0.1", port)).unwrap());
    listener.set_nonblocking(true).unwrap();
    let shared = Arc::clone(&listener);
    let thread = thread::spawn(move || {
        let body = format!(r#"{{"etcdserver":"{version}","etcdcluster":"{}.0"}}"#, &version[..3]);
        let head =
            format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}", body.len());
        while Arc::strong_count(&shared) > 1 {
            let Ok((mut stream, _)) = shared.accept() else {
                thread::park_timeout(POLL_INTERVAL);
                continue;
            };
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            write!(stream, "{head}\r\n\r\n{body}").ok();
        }
    });
    (listener, thread)
}

#[test]
fn a_running_member_of_an_older_release_is_refused() {
    let running = [start_alone(OLDER, &[])];
    let (_, learner) = add_learner(&running[0], &running, member(OLDER));
    let refuse_beside = |etcd: &Builder, version| {
        let (listener, thread) = serve_version(learner.port(PEER), version);
        println!("the other member runs etcd {version}");
        assert_takeover_refused(etcd, "is not supported");
        drop(listener);
        thread.join().unwrap();
        await_free(learner.port(PEER));
    };
    let [running] = running;
    let etcd = stop(running);
    refuse_beside(&etcd, "3.4.23");
    refuse_beside(&etcd, "3.5.15");

    let running = serve(&etcd, OLDER);
    enable_auth(&running);
    stop(running);
    refuse_beside(&etcd, "3.5.29");
    // A member that is stopped is no obstacle. It looks like one that needs a certificate.
    let report = unchanged_by(&etcd, || Migrate::check(&etcd).text());
    assert!(report.contains("does not answer") && report.contains("--peer-cert-file"), "{report}");
}

#[test]
fn a_disk_with_too_little_space_is_refused() {
    let etcd = start_alone(Program::Etcd, &[]);
    let Some(disk) = SmallDisk::mount(etcd.path("disk")) else { return };
    for key in 0..8 {
        ask(&etcd, "a value is written", |api| api.write(&format!("{key}"), &"x".repeat(1 << 19)));
    }
    let expected = State::of(&etcd);
    let etcd = stop(etcd);
    let small = etcd.clone().default_flag("--data-dir=disk/data");
    restore(&small, &etcd);
    disk.fill_up_to(1 << 20);
    assert_takeover_refused(&small, "free space");
    disk.make_room();
    expected.assert_at(&serve(&small, Program::Kat), "with enough space");
}

#[test]
fn a_cluster_that_kat_bootstrapped_has_no_way_back() {
    let mut kat = serve(&member(Program::Kat), Program::Kat);
    await_metric(&kat, "kat_migration_compatible", |value| value == 0);
    let cluster_id = State::of(&kat).cluster_id;
    Migrate::finish(kat.setup(), None, cluster_id).json();
    kat.terminate();
    unchanged_by(kat.setup(), || Migrate::back(kat.setup()).refused("no way back"));
}
