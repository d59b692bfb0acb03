//! Drop-in members that lose their raft log, with `KAT_REPAIR=replace` and mutual TLS between them.
//! `agent/replacing.rs` has the same for nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, GetOptions, Member};
use rustix::process::Signal;

use super::{Cluster, READY, found_on, refusal};
use crate::support::disk::noise;
use crate::support::harm::{Harm, MARK, flip_marked};
use crate::support::power::VolatileDisk;
use crate::support::process::Folder;
use crate::support::server::{Builder, PEER, Program, Server, connect, value};
use crate::support::slow::is_slow;
use crate::support::wait::{block_on, until, until_async};

const REPLACE: [(&str, &str); 1] = [("KAT_REPAIR", "replace")];
const PEER_TLS: [&str; 4] = [
    "--peer-cert-file=server.pem",
    "--peer-key-file=server.key",
    "--peer-trusted-ca-file=ca.pem",
    "--peer-client-cert-auth",
];
const BOOTSTRAPPED: &str = "has already been bootstrapped";

/// What happens to the last segment of a raft log, or to the whole directory.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Loss {
    Flipped,
    Zeroed,
    Cut,
    Deleted,
    Emptied,
}

/// The losses of one cluster, each with the member and whether it leads. No member has more than
/// two. The second round has the other roles. Without `KAT_SLOW=1` there are only two losses: the
/// simulator covers the roles and the steps.
pub(crate) fn losses(round: usize) -> impl Iterator<Item = (Loss, usize, bool)> {
    let all = [Loss::Flipped, Loss::Zeroed, Loss::Cut, Loss::Deleted, Loss::Emptied];
    all.into_iter()
        .enumerate()
        .filter(|(_, loss)| is_slow() || [Loss::Zeroed, Loss::Emptied].contains(loss))
        .map(move |(at, loss)| (loss, at % 3, (at + round).is_multiple_of(2)))
}

pub(crate) fn rounds() -> std::ops::Range<usize> {
    0..if is_slow() { 2 } else { 1 }
}

/// Lets the member at an endpoint lead, or the next one.
pub(crate) fn set_role(endpoints: &[String], at: usize, leads: bool) {
    let to = id(&endpoints[if leads { at } else { (at + 1) % endpoints.len() }]);
    block_on(Box::pin(until_async("the raft leadership moves", async || {
        for endpoint in endpoints {
            connect(endpoint).await.move_leader(to).await.ok();
        }
        (connect(&endpoints[at]).await.status().await.ok()?.leader() == to).then_some(())
    })));
}

pub(crate) fn id(endpoint: &str) -> u64 {
    block_on(async {
        connect(endpoint).await.status().await.unwrap().header().unwrap().member_id()
    })
}

pub(super) fn put(endpoint: &str, key: &str) {
    block_on(async {
        let client = connect(endpoint).await;
        until_async("a write succeeds", async || client.clone().put(key, "x", None).await.ok())
            .await;
    });
}

/// Returns the segment that is being written, and the place of a text in it.
fn find(log: &Path, text: &str) -> Option<(PathBuf, usize)> {
    let paths = fs::read_dir(log).ok()?.flatten().map(|entry| entry.path());
    let is_segment = |path: &PathBuf| path.to_string_lossy().contains("/segment-");
    let path = paths.filter(is_segment).filter(|it| it.extension().unwrap() == "open").max()?;
    let bytes = fs::read(&path).ok()?;
    let written = &bytes[..bytes.len().min(1 << 19)];
    let at = written.windows(text.len()).rposition(|it| it == text.as_bytes())?;
    Some((path, at))
}

/// Kills a member, and destroys a synced entry that its store does not hold.
pub(crate) fn lose(loss: Loss, data_dir: &Path, endpoint: &str, kill: impl FnOnce()) {
    let (log, key) = (data_dir.join("member/log"), format!("lost/{loss:?}"));
    let tables = || {
        let stores = fs::read_dir(data_dir.join("member")).unwrap().flatten();
        let stores = stores.filter(|it| it.file_name().to_string_lossy().starts_with("state"));
        let files = stores.flat_map(|it| fs::read_dir(it.path()).into_iter().flatten().flatten());
        files.map(|it| it.path()).filter(|it| it.extension().is_some_and(|end| end == "sst")).max()
    };
    let (path, at) = until("the entry is only in the log", || {
        let flushed = tables();
        put(endpoint, &key);
        let found = find(&log, &key)?;
        // A turn may have read the position before it is written, so the second one counts.
        for _ in 0..2 {
            fs::remove_file(log.join("durable")).ok();
            let record = || fs::read(log.join("durable")).ok().filter(|it| !it.is_empty());
            until("the record is written", record);
        }
        (tables() == flushed).then_some(found)
    });
    kill();
    let mut bytes = fs::read(&path).unwrap();
    match loss {
        Loss::Flipped => bytes[at] ^= 4,
        Loss::Zeroed => bytes.chunks_mut(4096).nth(at / 4096).unwrap().fill(0),
        Loss::Cut => bytes.truncate(at),
        Loss::Deleted => return fs::remove_file(path).unwrap(),
        Loss::Emptied => return empty(data_dir),
    }
    fs::write(path, bytes).unwrap();
}

/// Deletes everything in a directory but the keys of a node.
fn empty(data_dir: &Path) {
    for entry in fs::read_dir(data_dir).unwrap().flatten().filter(|it| it.file_name() != "pki") {
        fs::remove_file(entry.path()).or_else(|_| fs::remove_dir_all(entry.path())).unwrap();
    }
}

/// Writes through an endpoint while something happens, and returns the acknowledged keys.
pub(crate) fn writing(endpoint: &str, prefix: &str, happen: impl FnOnce()) -> Vec<String> {
    struct Over<'a>(&'a AtomicBool);
    impl Drop for Over<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let is_over = AtomicBool::new(false);
    let write = async || {
        let (mut client, mut keys) = (connect(endpoint).await, Vec::new());
        let mut ticks = tokio::time::interval(Duration::from_millis(40));
        for number in (0..).take_while(|_| !is_over.load(Ordering::SeqCst)) {
            let key = format!("written/{prefix}/{number}");
            keys.extend(client.put(key.clone(), "x", None).await.ok().map(|_| key));
            ticks.tick().await;
        }
        keys
    };
    std::thread::scope(|scope| {
        let (over, writer) = (Over(&is_over), scope.spawn(|| block_on(write())));
        happen();
        drop(over);
        writer.join().unwrap()
    })
}

/// Waits until the members at these endpoints are all voters, and none has a former id. Then each
/// must have the keys, and the same hash.
pub(crate) fn await_whole(endpoints: &[String], former: u64, keys: &[String]) {
    block_on(async {
        let is_whole = |members: &[Member]| {
            members.len() == endpoints.len()
                && members.iter().all(|it| !it.is_learner() && it.id() != former)
        };
        let (mut revision, mut hashes) = (None, Vec::new());
        for endpoint in endpoints {
            let found = Box::pin(until_async("all members vote", async || {
                let mut client = Client::connect([endpoint], None).await.ok()?;
                let found = client.get("written/", Some(GetOptions::new().with_prefix())).await;
                let list = client.member_list().await.ok()?;
                found.ok().filter(|_| is_whole(list.members()))
            }))
            .await;
            let has = |key: &&String| found.kvs().iter().any(|kv| kv.key() == key.as_bytes());
            assert_eq!(keys.iter().find(|key| !has(key)), None, "{endpoint}");
            let revision = *revision.get_or_insert(found.header().unwrap().revision());
            hashes.push(connect(endpoint).await.hash_kv(revision).await.unwrap().hash());
        }
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    });
}

/// Members that share their certificates, each with its own data directory.
fn founders(count: usize, variables: &[(&str, &str)]) -> Vec<Builder> {
    let folder = Folder::new();
    let member = |at| {
        let builder = Server::builder(Program::Kat).folder(&folder).peer_tls().flags(&PEER_TLS);
        let builder = builder.default_flag(&format!("--data-dir=m{at}")).variables(variables);
        builder.ready_when(READY)
    };
    let members = found_on((0..count).map(member).collect(), &[]);
    members[0].certificates().server(1);
    members
}

pub(super) fn start(count: usize) -> Cluster {
    Cluster::found(Program::Kat, &founders(count, &REPLACE))
}

pub(super) fn data(member: &Server) -> PathBuf {
    member.path(member.setup().value("data-dir").unwrap())
}

pub(super) fn endpoints(cluster: &Cluster) -> Vec<String> {
    cluster.iter().map(Server::endpoint).collect()
}

/// Kills a member, and moves its data directory away, as if its volume was not mounted.
pub(super) fn unmount(member: &mut Server) {
    member.kill();
    fs::rename(data(member), data(member).with_extension("volume")).unwrap();
}

pub(super) fn mount(member: &mut Server) {
    member.kill();
    fs::remove_dir_all(data(member)).ok();
    fs::rename(data(member).with_extension("volume"), data(member)).unwrap();
}

pub(crate) fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Starts a member that must exit, and returns its log.
pub(super) fn refused(member: &mut Server, exit: i32) -> String {
    member.spawn_again_with(&[]);
    assert_eq!(member.end().code(), Some(exit), "{}", member.log());
    assert!(!member.log().contains(READY), "{}", member.log());
    member.log()
}

#[test]
fn a_member_that_loses_its_log_in_any_way_is_replaced_under_writes() {
    for round in rounds() {
        let mut cluster = start(3);
        let all = endpoints(&cluster);
        for (loss, at, leads) in losses(round) {
            set_role(&all, at, leads);
            let (former, member) = (id(&all[at]), &mut cluster[at]);
            let keys = writing(&all[(at + 1) % 3], &format!("{loss:?}"), || {
                lose(loss, &data(member), &all[at], || member.kill());
                member.start_again();
            });
            await_whole(&all, former, &keys);
        }
    }
}

/// These files hold no entry that the store or a segment lacks, so the member keeps its id.
#[test]
fn damage_to_the_other_files_of_the_log_needs_no_replacement() {
    let mut cluster = start(3);
    let (all, ids) = (endpoints(&cluster), cluster.ids());
    let kinds = [".sealed", "durable"];
    for (kind, harm, leads) in (0..kinds.len() * 8).map(|at| (at / 8, at / 2 % 4, at % 2)) {
        if !is_slow() && (kind % 4, kind % 2) != (harm, leads) {
            continue;
        }
        let (kind, harm, log) =
            (kinds[kind], Harm::ALL[harm], data(&cluster[0]).join("member/log"));
        let file = until(kind, || {
            let files = fs::read_dir(&log).unwrap().flatten();
            let found = files.filter(|it| it.file_name().to_string_lossy().contains(kind));
            let found = found.map(|it| it.path()).max();
            if found.is_none() && kind == ".sealed" {
                let large =
                    async { connect(&all[1]).await.put("large", noise(0, 1 << 20), None).await };
                block_on(large).ok();
            }
            found
        });
        set_role(&all, 0, leads == 1);
        let keys = writing(&all[1], &format!("{kind}/{harm:?}/{leads}"), || {
            cluster[0].terminate();
            harm.apply(&file);
            cluster[0].start_again();
        });
        await_whole(&all, 0, &keys);
    }
    assert_eq!(cluster.ids(), ids);
}

#[test]
fn a_loss_that_looks_like_a_torn_write_is_replaced_and_an_old_copy_is_refused() {
    let mut cluster = start(3);
    let (all, former) = (endpoints(&cluster), cluster.ids()[2]);
    set_role(&all, 0, true);
    cluster[2].terminate();
    let (volume, old) = (data(&cluster[2]), cluster[2].path("old"));
    copy(&volume, &old);
    cluster[2].start_again();
    // The leader has the acknowledgement once it has committed with only this follower.
    cluster[1].signal(Signal::STOP);
    set_role(&[all[0].clone(), all[2].clone()], 0, true);
    put(&all[0], "written/last");
    // The leader must keep a quorum: after a new election it would not know that acknowledgement.
    cluster[1].signal(Signal::CONT);
    block_on(until_async("the other follower has the write", async || {
        connect(&all[1]).await.get("written/last", None).await.ok()
    }));
    unmount(&mut cluster[2]);
    fs::rename(old, &volume).unwrap();
    assert!(refused(&mut cluster[2], 8).contains("is not the last one"));
    mount(&mut cluster[2]);

    let (path, at) = find(&volume.join("member/log"), "written/last").unwrap();
    fs::File::options().write(true).open(path).unwrap().set_len(at as u64).unwrap();
    fs::remove_file(volume.join("member/log/durable")).unwrap();
    cluster[2].start_again();
    assert!(cluster[2].log().contains("torn_write_removed"), "{}", cluster[2].log());
    await_whole(&all, former, &["written/last".to_owned()]);
}

#[test]
fn a_leader_with_a_damaged_store_does_not_send_it_to_a_successor() {
    let mut cluster = start(3);
    let (all, former) = (endpoints(&cluster), cluster.ids()[2]);
    block_on(async { connect(&all[0]).await.put("written/marked", MARK, None).await.unwrap() });
    cluster[0].terminate();
    cluster[0].start_again();
    unmount(&mut cluster[2]);
    flip_marked(&data(&cluster[0])).unwrap();
    let folder = Folder::new();
    let mut scrub = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    assert_eq!(
        scrub.args(["scrub", "--endpoints", &all[0]]).output().unwrap().status.code(),
        Some(11)
    );
    cluster[0].wait_for("no quorum without this member");
    set_role(&all[..2], 0, true);
    cluster[2].start_again();
    cluster[0].wait_for("repair_finished");
    await_whole(&all, former, &["written/marked".to_owned()]);
    assert!(cluster[1].log().contains("replacing_member"), "{}", cluster[1].log());
    assert!(!cluster[0].log().contains("replacing_member"), "{}", cluster[0].log());
}

#[test]
fn a_replacement_resumes_after_kills_with_auth_on_and_the_old_directory_is_refused() {
    let mut cluster = start(3);
    let endpoint = cluster[0].endpoint();
    block_on(async {
        let mut client = connect(&endpoint).await;
        client.put("key", "kept", None).await.unwrap();
        client.user_add("root", "secret", None).await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        client.auth_enable().await.unwrap();
    });
    unmount(&mut cluster[2]);
    for step in ["member_lost", "member_admitted", "added member"] {
        cluster[2].spawn_again_with(&[]);
        // The steps take milliseconds, so an earlier process may have passed this one.
        let has_passed = |log: String| log.contains(step) || log.contains(READY);
        until(step, || has_passed(cluster[2].log()).then_some(()));
    }
    cluster[2].start_again();
    block_on(async {
        let root = ConnectOptions::new().with_user("root", "secret");
        let client = Box::pin(until_async("the new member votes", async || {
            let endpoints = [cluster[2].endpoint()];
            let mut client = Client::connect(endpoints, Some(root.clone())).await.ok()?;
            let list = client.member_list().await.ok()?;
            let votes: Vec<_> = list.members().iter().map(|it| !it.is_learner()).collect();
            (votes == [true; 3]).then_some(client)
        }));
        assert_eq!(value(&mut client.await, "key").await, "kept");
    });
    mount(&mut cluster[2]);
    assert!(refused(&mut cluster[2], 0).contains("removed"));
}

#[test]
fn two_empty_members_of_three_wait_and_never_form_a_cluster() {
    let mut cluster = start(3);
    let (all, former) = (endpoints(&cluster), id(&cluster[2].endpoint()));
    put(&all[0], "written/before");
    cluster[0].kill();
    cluster[1..].iter_mut().for_each(unmount);
    cluster[1..].iter_mut().for_each(|member| member.spawn_again_with(&[]));
    // Each sees the other one, and waits for the member that may have the data.
    cluster[1..].iter_mut().for_each(|member| drop(member.wait_for("waiting for m0:")));
    cluster[0].spawn_again_with(&[]);
    for member in &mut cluster[1..] {
        assert!(!member.wait_for("have no raft leader").contains(READY));
        assert!(member.http_get("/livez").unwrap().starts_with("HTTP/1.1 200"));
        assert!(member.http_get("/readyz").unwrap().starts_with("HTTP/1.1 503"));
        let read = block_on(async { connect(&member.endpoint()).await.get("key", None).await });
        assert!(refusal(read).starts_with("Unavailable: the member serves no clients yet"));
        assert!(!data(member).join("member").exists());
    }
    mount(&mut cluster[1]);
    cluster[1].start_again();
    await_whole(&all, former, &["written/before".to_owned()]);
}

#[test]
fn two_empty_members_of_five_are_replaced() {
    let mut cluster = start(5);
    let (all, ids) = (endpoints(&cluster), cluster.ids());
    let keys = writing(&all[0], "five", || {
        cluster[3..].iter_mut().for_each(unmount);
        cluster[3..].iter_mut().for_each(|member| member.spawn_again_with(&[]));
        cluster[3..].iter_mut().for_each(|member| drop(member.wait_for("member_promoted")));
    });
    ids[3..].iter().for_each(|former| await_whole(&all, *former, &keys));
}

#[test]
fn a_member_of_two_and_a_lone_one_are_refused_as_without_the_setting() {
    let mut cluster = start(2);
    unmount(&mut cluster[1]);
    let log = refused(&mut cluster[1], 1);
    assert!(log.contains(BOOTSTRAPPED) && log.contains("fewer than three voters"), "{log}");
    mount(&mut cluster[1]);
    cluster[1].start_again();
    for mut cluster in [cluster, start(1)] {
        let member = &mut cluster[0];
        lose(Loss::Flipped, &data(member), &member.endpoint(), || member.kill());
        assert!(refused(member, 11).contains("snapshot save"));
    }
}

#[test]
fn a_process_with_the_flags_of_a_member_does_not_take_its_place_from_elsewhere() {
    let mut cluster = start(3);
    let ids = cluster.ids();
    let listen =
        format!("--listen-peer-urls={}", Server::builder(Program::Kat).peer_tls().url(PEER));
    let own = ["--data-dir=copy", "--listen-client-urls=EXTRA_URL", &listen];
    let mut other = cluster[2].setup().clone().flags(&own).spawn();
    other.wait_for("a process answers as member");
    cluster[2].kill();
    other.wait_for("does not reach this process");
    cluster[2].start_again();
    assert_eq!(cluster.ids(), ids);
}

#[test]
fn a_member_that_is_closed_or_down_is_not_replaced_by_a_clone() {
    let mut cluster = start(3);
    let (ids, (host, closed)) = (cluster.ids(), (data(&cluster[2]), cluster[2].url(PEER)));
    cluster[2].kill();
    let unused = || Server::builder(Program::Kat).peer_tls().url(PEER);
    // A process that waits there answers as a member does that fetches its store.
    let standby = cluster[2].setup().clone().flags(&["--data-dir=closed", "--name=other"]);
    let cluster_flag = format!("--initial-cluster=other={closed},silent={}", unused());
    let mut standby = standby.flags(&[&cluster_flag]).spawn();
    standby.wait_for("waiting for silent");
    // The clone knows the id and the peers, and has no log.
    copy(&host, &cluster[2].path("clone"));
    fs::remove_dir_all(cluster[2].path("clone/member/log")).unwrap();
    let url = unused();
    let urls =
        [format!("--listen-peer-urls={url}"), format!("--initial-advertise-peer-urls={url}")];
    let own = ["--data-dir=clone", "--listen-client-urls=EXTRA_URL", &urls[0], &urls[1]];
    let mut clone = cluster[2].setup().clone().flags(&own).spawn();
    clone.wait_for("a process answers as member");
    drop(standby);
    clone.wait_for("does not reach this process");
    cluster[2].start_again();
    assert_eq!(cluster.ids(), ids);
}

#[test]
fn a_caller_with_a_certificate_of_another_authority_removes_no_member() {
    let mut cluster = start(3);
    let ids = cluster.ids();
    cluster[2].kill();
    let stranger = founders(1, &REPLACE).remove(0);
    let files = [("cert", "server.pem"), ("key", "server.key")];
    let files = files
        .map(|(flag, file)| format!("--peer-client-{flag}-file={}", stranger.path(file).display()));
    let mut caller =
        cluster[2].setup().clone().flags(&["--data-dir=new", &files[0], &files[1]]).spawn();
    assert!(!caller.wait_for("waiting for m0, m1").contains("member_admitted"));
    drop(caller);
    cluster[2].start_again();
    assert_eq!(cluster.ids(), ids);
}

/// Empties the directory of the only member of this release, while another one leads.
fn is_refused_by(others: Program, reason: &str) {
    let mut members = founders(3, &REPLACE);
    members.iter_mut().for_each(|member| *member = member.clone().program(others));
    let mut cluster = Cluster::found(others, &members);
    cluster[0].await_versions();
    cluster[2].terminate();
    cluster[2].start_again_as(Program::Kat);
    set_role(&endpoints(&cluster), 0, true);
    unmount(&mut cluster[2]);
    let log = refused(&mut cluster[2], 1);
    assert!(log.contains(BOOTSTRAPPED) && log.contains(reason), "{log}");
}

#[test]
fn no_member_is_replaced_during_a_migration() {
    is_refused_by(Program::Etcd, "runs stock etcd");
}

/// A cluster as kubeadm builds it: the first member names only itself.
pub(super) fn grown(variables: &[(&str, &str)]) -> Cluster {
    let first = found_on(vec![Server::builder(Program::Kat)], &["--strict-reconfig-check=false"]);
    let first = first[0].clone().variables(variables).ready_when(READY);
    let mut cluster = Cluster::found(Program::Kat, &[first]);
    put(&cluster[0].endpoint(), "written/before");
    for _ in 0..2 {
        let member = cluster.add(false).1.ready_when(READY).start();
        cluster.push(member);
    }
    cluster
}

/// Lets the first member serve a new cluster while the others are down, and starts those again.
fn begin_unnoticed(cluster: &mut Cluster) {
    cluster.iter_mut().for_each(|member| member.kill());
    fs::remove_dir_all(data(&cluster[0])).unwrap();
    cluster[0].start_again();
    put(&cluster[0].endpoint(), "meanwhile");
    cluster[1..].iter_mut().for_each(|member| member.spawn_again_with(&[]));
}

#[test]
fn a_first_member_on_a_new_disk_stops_when_its_cluster_calls() {
    let mut cluster = grown(&[("KAT_REPAIR", "off")]);
    begin_unnoticed(&mut cluster);
    assert_eq!(cluster[0].end().code(), Some(8), "{}", cluster[0].log());
    put(&cluster[1].endpoint(), "the others go on");
    // It remembers the call.
    cluster[1..].iter_mut().for_each(|member| member.kill());
    assert!(refused(&mut cluster[0], 8).contains("KAT-E0318"));

    // The operator decides for the new cluster.
    cluster[0].start_again_with(&["--force-new-cluster"]);
    cluster[0].start_again();
    cluster[1].spawn_again_with(&[]);
    cluster[0].wait_for("refused a request on the peer port");
    put(&cluster[0].endpoint(), "forced");
}

#[test]
fn a_first_member_on_a_new_disk_rejoins_and_keeps_what_it_took_meanwhile() {
    let mut cluster = grown(&REPLACE);
    let former = cluster.ids()[0];
    begin_unnoticed(&mut cluster);
    cluster[0].wait_for("member_admitted");
    await_whole(&endpoints(&cluster), former, &["written/before".to_owned()]);
    let kept = cluster[0].line("new_cluster_kept")["path"].as_str().unwrap().to_owned();
    let aside = Server::builder(Program::Kat);
    fs::rename(cluster[0].path(&kept), aside.path("data")).unwrap();
    let aside = aside.start();
    block_on(async { value(&mut connect(&aside.endpoint()).await, "meanwhile").await });
}

#[test]
fn a_first_member_that_was_restored_from_a_snapshot_is_not_stopped() {
    let mut cluster = grown(&REPLACE);
    let run = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(crate::support::process::peer(program));
        let output = command.args(arguments).current_dir(cluster[0].path("")).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    run("etcdctl", &["--endpoints", &cluster[0].endpoint(), "snapshot", "save", "file"]);
    let url = cluster[0].url(PEER);
    let flags =
        [format!("--initial-cluster=m0={url}"), format!("--initial-advertise-peer-urls={url}")];
    run(
        "etcdutl",
        &["snapshot", "restore", "file", "--data-dir=new", "--name=m0", &flags[0], &flags[1]],
    );
    unmount(&mut cluster[0]);
    fs::rename(cluster[0].path("new"), data(&cluster[0])).unwrap();
    cluster[0].start_again();
    cluster[0].wait_for("refused a request on the peer port");
    put(&cluster[0].endpoint(), "restored");
    assert!(!cluster[0].log().contains("old_cluster"));
}

#[test]
fn the_store_of_a_new_cluster_is_set_aside_durably() {
    let mut cluster = grown(&REPLACE);
    cluster[0].kill();
    let disk = VolatileDisk::watching(&cluster[0].path(""), &["data"]);
    disk.expect_order(&["create member/new-cluster-*Z", "create member/new"]);
    // Each later start of the member is on this disk too.
    cluster[0] = disk.member(cluster[0].setup()).spawn();
    begin_unnoticed(&mut cluster);
    cluster[0].wait_for("new_cluster_kept");
    until("the new member exists", || cluster[0].path("data/member/log").exists().then_some(()));
    cluster[0].kill();
    disk.cut_power();
}

#[test]
fn a_member_without_a_data_directory_records_its_replacement_durably() {
    let mut cluster = super::scrubbing::start_with("replace", &[]);
    cluster[2].kill();
    fs::remove_dir_all(data(&cluster[2])).unwrap();

    let disk = VolatileDisk::watching(&cluster[2].path(""), &["data"]);
    disk.expect_order(&["create data", "create data/member", "create member/repairs.*"]);
    disk.member(cluster[2].setup()).spawn().wait_for("member_admitted");
    disk.cut_power();
}
