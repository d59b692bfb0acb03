//! Members whose stores are damaged fetch new ones from the others, over mutual TLS.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;

use super::founding::{Written, check_all, followers, write_while};
use super::replacing::set_role;
use super::{Cluster, READY, found_on};
use crate::advice::paste_forget;
use crate::migration;
use crate::support::disk::{CrashingDisk, SmallDisk};
use crate::support::harm::{MARK, cases, flip_marked, flip_table, kept, store_files};
use crate::support::process::{Folder, free_ports};
use crate::support::server::{PEER, Program, Server, connect, value};
use crate::support::slow::is_slow;
use crate::support::wait::{block_on, until};

pub(crate) const REPAIRED: &str = "repair_finished";

/// Three members with a marked key in their stores. They flush after a few entries.
pub(super) fn start() -> Cluster {
    start_as(Program::Kat)
}

pub(crate) fn start_as(program: Program) -> Cluster {
    start_with(program, "--snapshot-count=20")
}

fn start_with(program: Program, flag: &str) -> Cluster {
    let folder = Folder::new();
    let member = |at: usize| {
        let builder = Server::builder(program).folder(&folder).peer_tls();
        builder.default_flag(&format!("--data-dir=m{at}")).ready_when(READY)
    };
    let members: Vec<_> = (0..3).map(member).collect();
    members[0].certificates().server(1);
    let flags = [
        "--peer-cert-file=server.pem",
        "--peer-key-file=server.key",
        "--peer-trusted-ca-file=ca.pem",
        "--peer-client-cert-auth",
        flag,
    ];
    let cluster = Cluster::found(Program::Kat, &found_on(members, &flags));
    block_on(async {
        let mut client = connect(&cluster[0].endpoint()).await;
        client.put("marked", format!("{MARK:2000}"), None).await.unwrap();
        for number in 0..30 {
            client.put(format!("key/{number}"), "value", None).await.unwrap();
        }
    });
    cluster
}

fn data_dir(member: &Server) -> PathBuf {
    member.path(member.setup().value("data-dir").unwrap())
}

/// Stops a member cleanly. On a busy machine it may exit with a table that is not in use yet.
pub(super) fn stop(member: &mut Server) {
    until("the member stops cleanly", || {
        member.terminate();
        if !member.log().contains("the store is not flushed") {
            return Some(());
        }
        member.start_again();
        None
    });
}

pub(crate) fn stop_and_damage(member: &mut Server) {
    stop(member);
    flip_table(&data_dir(member));
}

fn status_of(member: &Server, path: &str) -> String {
    member.http_get(path).unwrap_or_default().chars().skip(9).take(3).collect()
}

/// Reads the whole store, and so finds any damage in its keys.
fn hash(member: &Server) -> Option<(i64, u32)> {
    block_on(async {
        let mut client = etcd_client::Client::connect([member.endpoint()], None).await.ok()?;
        let hashed = client.hash_kv(0).await.ok()?;
        Some((hashed.header()?.revision(), hashed.hash()))
    })
}

/// Checks that all members are ready under their old ids, with equal stores and all writes.
fn check_healthy(cluster: &Cluster, ids: &[u64], written: &[Written]) {
    until("all members are ready with equal hashes", || {
        let is_ready = |member: &Server| status_of(member, "/readyz") == "200";
        let hashes = cluster.iter().map(|it| hash(it).filter(|_| is_ready(it)));
        let hashes = hashes.collect::<Option<Vec<_>>>()?;
        hashes.iter().all(|hash| *hash == hashes[0]).then_some(())
    });
    assert_eq!(cluster.ids(), ids);
    for member in cluster.iter() {
        block_on(async {
            check_all(&member.endpoint(), written).await;
            let mut client = connect(&member.endpoint()).await;
            assert!(value(&mut client, "marked").await.starts_with(MARK));
        });
    }
}

#[test]
fn each_kind_of_file_is_repaired_on_a_follower_and_on_the_leader() {
    let mut cluster = start();
    let ids = cluster.ids();
    for (kind, harm, leads) in cases(9) {
        let at = (cluster.leader() + usize::from(!leads)) % 3;
        let data = data_dir(&cluster[at]);
        let written = write_while(&followers(&cluster, at), || {
            stop(&mut cluster[at]);
            harm.apply(&store_files(&data, kind)[0]);
            fs::remove_file(data.join("member/repairs.json")).ok();
            cluster[at].start_again();
        });
        // The start needs no other file, and a shorter manifest may name an older store.
        let is_needed = [".sst", "CURRENT"].contains(&kind);
        assert!(!is_needed || cluster[at].log().contains(REPAIRED), "{kind} {harm:?}");
        assert!(written.iter().all(|client| client.failures.is_empty()), "{kind} {harm:?}");
        check_healthy(&cluster, &ids, &written);
    }
}

#[test]
fn stores_are_repaired_from_and_by_the_last_release() {
    repair_from_and_by(Program::Previous);
}

fn repair_from_and_by(old: Program) {
    let mut cluster = start_as(old);
    let ids = cluster.ids();
    for (damaged, others) in [(Program::Kat, old), (old, Program::Kat)] {
        for (at, program) in [damaged, others, others].into_iter().enumerate() {
            cluster[at].start_again_as(program);
        }
        stop_and_damage(&mut cluster[0]);
        cluster[0].start_again();
        assert!(cluster[0].log().contains(REPAIRED), "{damaged:?}");
        check_healthy(&cluster, &ids, &[]);
    }
}

#[test]
fn a_running_leader_that_reads_damage_repairs_itself_and_reports_it() {
    let mut cluster = start();
    let (ids, at) = (cluster.ids(), cluster.leader());
    let data = data_dir(&cluster[at]);
    let written = write_while(&followers(&cluster, at), || {
        // A merge of tables may replace the damaged one, or read it first.
        until("the damage is read", || {
            if !cluster[at].log().contains("damaged_data") {
                flip_marked(&data);
                hash(&cluster[at]);
                return None;
            }
            Some(())
        });
        cluster[at].wait_for(REPAIRED);
    });
    check_healthy(&cluster, &ids, &written);
    let place = cluster[at].line(REPAIRED)["kept"].as_str().unwrap().to_owned();
    assert_eq!(kept(&data), [cluster[at].path(&place)]);
    assert!(cluster[at].path(&place).join("member/state/CURRENT").exists());
    let metrics = cluster[at].metrics().unwrap();
    assert_eq!(metrics.integer("kat_repairs_last_day"), Some(1), "{metrics}");
    assert!(!metrics.to_string().contains("CORRUPT"));
}

#[test]
fn two_damaged_members_of_three_are_repaired_one_after_the_other() {
    let mut cluster = start();
    let ids = cluster.ids();
    let written = write_while(&followers(&cluster, 0), || {});
    cluster[..2].iter_mut().for_each(stop);
    // Without its store and without the flags, the member still knows its peers.
    fs::remove_dir_all(data_dir(&cluster[0]).join("member/state")).unwrap();
    cluster[0].spawn_again_with(&["--initial-cluster=m0=PEER_URL"]);
    flip_table(&data_dir(&cluster[1]));
    cluster[1].spawn_again_with(&[]);
    check_healthy(&cluster, &ids, &written);
    let time = |at: usize, event| cluster[at].line(event)["ts"].as_str().unwrap().to_owned();
    let mut turns = [0, 1].map(|at| (time(at, "store_fetching"), time(at, "store_fetched")));
    turns.sort();
    assert!(turns[0].1 <= turns[1].0, "{turns:?}");
}

#[test]
fn a_source_that_finds_damage_keeps_the_quorum_and_is_repaired_next() {
    // Without flushes, no merge of tables reads the damage first.
    let mut cluster = start_with(Program::Kat, "--snapshot-count=100000");
    let (ids, leader, first) = (cluster.ids(), 0, 1);
    stop(&mut cluster[leader]);
    cluster[leader].start_again();
    set_role(&cluster.iter().map(Server::endpoint).collect::<Vec<_>>(), leader, true);
    stop_and_damage(&mut cluster[first]);
    flip_marked(&data_dir(&cluster[leader])).unwrap();
    cluster[first].start_again();
    assert!(cluster[first].log().contains("repair_retry"), "the leader is the first source");
    let log = cluster[leader].wait_for(REPAIRED);
    let (serving, _) = log.split_once("closing etcd server").unwrap();
    assert!(!serving.contains("damaged_data"), "it has crashed: {log}");
    assert!(serving.contains(r#""is_leader":false"#), "it has not handed over: {log}");
    let time = |at: usize, event| cluster[at].line(event)["ts"].as_str().unwrap().to_owned();
    assert!(time(first, REPAIRED) <= time(leader, "closing etcd server"));
    check_healthy(&cluster, &ids, &[]);
}

#[test]
fn without_a_majority_the_member_is_alive_is_not_ready_and_changes_nothing() {
    let mut cluster = start();
    let (ids, data) = (cluster.ids(), data_dir(&cluster[0]));
    stop_and_damage(&mut cluster[0]);
    for member in &mut cluster[1..] {
        member.terminate();
    }
    let files = store_files(&data, "");
    cluster[0].spawn_again_with(&[]);
    cluster[0].wait_for("only 1 of 3 voters answer");
    let probes = ["/livez", "/health?serializable=true", "/readyz", "/health"];
    assert_eq!(probes.map(|path| status_of(&cluster[0], path)), ["200", "200", "503", "503"]);
    assert_eq!(cluster[0].metric("kat_repair_active"), Some(1));
    assert!(store_files(&data, "") == files && !data.join("member/repairs.json").exists());
    cluster[0].signal(Signal::TERM);
    cluster[0].end();
    cluster[0].spawn_again_with(&[]);
    if is_slow() {
        assert_eq!(cluster[0].end().code(), Some(11));
        assert!(cluster[0].log().contains("it is not repaired: only 1 of 3 voters answer"));
        cluster[0].spawn_again_with(&[]);
    }
    // One other member is enough, although it has no quorum itself.
    cluster[1].spawn_again_with(&[]);
    cluster[0].wait_for(READY);
    cluster[2].start_again();
    check_healthy(&cluster, &ids, &[]);
}

#[test]
fn a_member_stays_down_after_two_repairs_in_a_day_or_if_repairs_are_off() {
    let mut cluster = start();
    stop_and_damage(&mut cluster[0]);
    let (exit, log) = cluster[0].setup().clone().variables(&[("KAT_REPAIR", "off")]).refused();
    assert!(exit == 11 && !log.contains("repair_started"), "{log}");
    for _repair in 0..2 {
        cluster[0].start_again();
        assert!(cluster[0].log().contains(REPAIRED));
        stop_and_damage(&mut cluster[0]);
    }
    let (exit, log) = cluster[0].setup().refused();
    assert!(exit == 11 && log.contains("after 2 repairs in a day"), "{log}");
    paste_forget(&log);
    cluster[0].start_again();
}

#[test]
fn a_repair_that_is_killed_at_any_step_resumes_and_counts_once() {
    let (mut cluster, disk) = (start(), CrashingDisk::new());
    let (ids, data) = (cluster.ids(), data_dir(&cluster[0]));
    let written = write_while(&followers(&cluster, 0), || {});
    for step in (1..).step_by(if is_slow() { 1 } else { 7 }) {
        stop_and_damage(&mut cluster[0]);
        fs::remove_file(data.join("member/repairs.json")).ok();
        let variables = disk.variables(step);
        disk.count();
        let variables = variables.each_ref().map(|(name, value)| (*name, value.as_str()));
        let mut crashing = cluster[0].setup().clone().variables(&variables).spawn();
        let is_repaired = until("the member is killed or repaired", || {
            let (has_ended, is_repaired) =
                (crashing.has_ended(), crashing.log().contains(REPAIRED));
            (has_ended || is_repaired).then_some(is_repaired)
        });
        drop(crashing);
        cluster[0].start_again();
        let record = fs::read_to_string(data.join("member/repairs.json")).unwrap();
        assert_eq!(record.matches("began").count(), 1, "step {step}: {record}");
        assert!(!record.contains("null") && !data.join("member/damage.json").exists(), "{record}");
        if is_repaired {
            assert!(step > 1);
            break;
        }
    }
    check_healthy(&cluster, &ids, &written);
}

#[test]
fn a_service_outlasts_failed_transfers() {
    let mut cluster = start();
    stop_and_damage(&mut cluster[0]);
    // The sources refuse a caller that does not answer at its peer URL.
    let elsewhere = format!("--listen-peer-urls=https://127.0.0.1:{}", free_ports::<1>()[0]);
    let socket = cluster[0].path("notify").display().to_string();
    let setup = cluster[0].setup().clone().flags(&[&elsewhere]);
    let mut service = setup.variables(&[("NOTIFY_SOCKET", &socket)]).spawn();
    until("six transfers have failed", || {
        assert!(!service.has_ended(), "{}", service.log());
        (service.log().matches("repair_retry").count() >= 6).then_some(())
    });
}

#[test]
fn without_room_the_damaged_store_goes_only_while_two_others_are_intact() {
    let mut cluster = start();
    let Some(disk) = SmallDisk::mount(cluster[0].path("disk")) else { return };
    let (ids, data) = (cluster.ids(), data_dir(&cluster[0]));
    stop_and_damage(&mut cluster[0]);
    let copy = Command::new("cp").arg("-a").args([&data, &disk.path("m0")]).status();
    assert!(copy.unwrap().success());
    fs::remove_dir_all(&data).unwrap();
    std::os::unix::fs::symlink(disk.path("m0"), &data).unwrap();
    fs::write(data.join("member/state/ballast"), vec![1; 100 << 20]).unwrap();
    disk.fill_up_to(40 << 10);
    cluster[2].terminate();
    let (exit, log) = cluster[0].setup().refused();
    assert!(exit == 14 && log.contains("no room to repair the store"), "{log}");
    assert!(data.join("member/state/ballast").exists());
    cluster[2].start_again();
    cluster[0].start_again();
    assert!(cluster[0].log().contains("damaged_store_deleted") && kept(&data).is_empty());
    check_healthy(&cluster, &ids, &[]);
}

#[test]
fn nothing_is_repaired_during_a_migration() {
    let mut cluster = migration::start(Program::Etcd, 3, |builder| builder);
    migration::swap(&mut cluster[0], Program::Kat);
    stop_and_damage(&mut cluster[0]);
    let (exit, log) = cluster[0].setup().refused();
    assert!(exit == 11 && log.contains("the migration from etcd is not finished"), "{log}");
    assert!(!log.contains("repair_started"), "{log}");
}

#[test]
fn a_stranger_on_the_peer_port_gets_no_store() {
    let cluster = Cluster::start(Program::Kat, 2, &[]);
    let body = format!(r#"{{"member":{},"secret":"guessed"}}"#, cluster.ids()[1]);
    let request =
        format!("POST /kat/store HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", cluster[0].port(PEER))).unwrap();
    std::io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    assert!(response.starts_with("HTTP/1.0 403"), "{response}");
}
