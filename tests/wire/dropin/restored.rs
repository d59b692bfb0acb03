//! `kat-agent etcd` on the data directories that `etcdutl snapshot restore` makes. Those on which
//! etcd has served are in `migration/`.

use std::process::Command;

use etcd_client::{GetOptions, PutOptions};

use super::{Program, Server, block_on, connect, kat, peer, value};
use crate::support::power::VolatileDisk;
use crate::support::wait::until;

/// Runs a stock program, which must succeed.
fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(peer(program)).args(arguments).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {said}");
}

#[test]
fn a_directory_that_etcdutl_has_restored_is_taken_over() {
    let etcd = Server::etcd();
    let lease = block_on(async {
        let mut client = connect(&etcd.endpoint()).await;
        let lease = client.lease_grant(600, None).await.unwrap().id();
        client.put("leased", "1", Some(PutOptions::new().with_lease(lease))).await.unwrap();
        for count in 0..50 {
            client.put("k", format!("v{count}"), None).await.unwrap();
        }
        lease
    });
    let (file, endpoint) = (etcd.path("file").display().to_string(), etcd.endpoint());
    run("etcdctl", &["--endpoints", &endpoint, "snapshot", "save", &file]);

    let builder = kat(&[]);
    let data = builder.path("data").display().to_string();
    let name = "--initial-cluster=wire=http://127.0.0.1:380";
    let url = "--initial-advertise-peer-urls=http://127.0.0.1:380";
    let mut arguments = vec!["snapshot", "restore", &file, "--data-dir", &data];
    arguments.extend(["--name=wire", name, url, "--bump-revision=1000", "--mark-compacted"]);
    run("etcdutl", &arguments);
    let mut server = builder.start();
    // The row at the raised revision is no key.
    let du = crate::du::du(&server, "");
    assert!(du["total"]["keys"] == 2 && du["total"]["growthBytes"] == 0, "{du}");
    assert_eq!(du["rows"].as_array().unwrap().len(), 2, "{du}");
    for _ in 0..2 {
        block_on(async {
            let mut client = connect(&server.endpoint()).await;
            assert_eq!(value(&mut client, "k").await, "v49");
            let found = client.get("leased", None).await.unwrap();
            assert_eq!(found.kvs()[0].lease(), lease);
            assert!(found.header().unwrap().revision() > 1000);
            let old = GetOptions::new().with_revision(5);
            assert!(client.get("k", Some(old)).await.is_err(), "it is compacted");
            client.put("new", "1", None).await.unwrap();
        });
        server.start_again();
    }
    let is_gone = |name: &str| !builder.path("data/member").join(name).exists();
    let are_gone = || is_gone("snap.imported") && is_gone("wal.imported");
    until("the restored files are removed", || are_gone().then_some(()));
}

#[test]
fn members_that_were_restored_together_form_a_cluster() {
    let etcd = Server::etcd();
    block_on(async { connect(&etcd.endpoint()).await.put("k", "v", None).await.unwrap() });
    let (file, endpoint) = (etcd.path("file").display().to_string(), etcd.endpoint());
    run("etcdctl", &["--endpoints", &endpoint, "snapshot", "save", &file]);
    let builders = ["a", "b", "c"].map(|name| (name, Server::builder(Program::Kat)));
    let url = |at: usize| builders[at].1.url(super::PEER);
    let cluster = format!("a={},b={},c={}", url(0), url(1), url(2));
    let servers: Vec<Server> = builders
        .iter()
        .map(|(name, builder)| {
            let (data, url) =
                (builder.path("data").display().to_string(), builder.url(super::PEER));
            let arguments = ["snapshot", "restore", &file, "--data-dir", &data, "--name", name];
            let flags = ["--initial-cluster", &cluster, "--initial-advertise-peer-urls", &url];
            run("etcdutl", &[&arguments[..], &flags[..]].concat());
            let name = format!("--name={name}");
            builder.clone().flags(&[&name, "--initial-advertise-peer-urls=PEER_URL"]).spawn()
        })
        .collect();
    block_on(async {
        for server in &servers {
            let mut client = connect(&server.endpoint()).await;
            super::until_async("the cluster has a leader", async || {
                client.clone().put("new", "1", None).await.ok()
            })
            .await;
            assert_eq!(value(&mut client, "k").await, "v");
            assert_eq!(client.member_list().await.unwrap().members().len(), 3);
        }
    });
}

/// Saves a snapshot in which `k` is `old`, changes that key, and copies the restored snapshot over
/// the directory of the killed member.
fn copy_restore_over(server: &mut Server) {
    let [file, restored] = ["file", "restored"].map(|it| server.path(it).display().to_string());
    for words in [["put", "k", "old"], ["snapshot", "save", &file], ["put", "k", "new"]] {
        run("etcdctl", &[&["--endpoints", &server.endpoint()][..], &words].concat());
    }
    run("etcdutl", &["snapshot", "restore", &file, "--data-dir", &restored]);
    server.kill();
    shell(server, "cp -a restored/. data && rm -r restored");
}

fn shell(server: &Server, line: &str) {
    let status = Command::new("sh").args(["-ec", line]).current_dir(server.path("")).status();
    assert!(status.unwrap().success(), "{line}");
}

fn value_after_start(server: &mut Server) -> String {
    server.start_again();
    block_on(async { value(&mut connect(&server.endpoint()).await, "k").await })
}

#[test]
fn an_only_member_takes_a_copied_restore_and_keeps_its_old_store() {
    let mut server = kat(&[]).start();
    let interrupted = "cd data/member; mkdir -p replaced.new/member; mv log replaced.new/member";
    for crash in [":", interrupted] {
        copy_restore_over(&mut server);
        shell(&server, crash);
        assert_eq!(value_after_start(&mut server), "old");

        let aside = server.path(server.line("store_set_aside")["path"].as_str().unwrap());
        let mut former = kat(&[&format!("--data-dir={}", aside.display())]).start();
        assert_eq!(value_after_start(&mut former), "new");
    }
}

#[test]
fn a_half_copied_restore_replaces_nothing() {
    let mut server = kat(&[]).start();
    copy_restore_over(&mut server);
    shell(&server, "truncate -s 9000 data/member/snap/db");
    server.spawn_again_with(&[]);
    assert!(!server.end().success() && server.log().contains("copy the restored directory here"));
    shell(&server, "rm -r data/member/snap data/member/wal");
    assert_eq!(value_after_start(&mut server), "new");
}

#[test]
fn a_member_with_a_peer_says_how_to_finish_or_undo_a_copied_restore() {
    let mut server = kat(&[]).start();
    let add = ["member", "add", "b", "--learner", "--peer-urls=http://127.0.0.1:1"];
    run("etcdctl", &[&["--endpoints", &server.endpoint()][..], &add].concat());
    for (command, expected) in [(1, "new"), (0, "old")] {
        copy_restore_over(&mut server);
        server.spawn_again_with(&[]);
        assert!(!server.end().success());

        let fix = server.line("To finish the restore")["fix"].as_str().unwrap().to_owned();
        shell(&server, fix.lines().filter(|it| it.starts_with("mkdir")).nth(command).unwrap());
        assert_eq!(value_after_start(&mut server), expected);
    }
}

#[test]
fn the_old_store_is_set_aside_durably_before_a_copied_restore_is_taken_over() {
    let mut server = kat(&[]).start();
    copy_restore_over(&mut server);

    let disk = VolatileDisk::watching(&server.path(""), &["data"]);
    disk.expect_order(&["create member/replaced-*", "create member/import"]);
    disk.member(server.setup()).start().kill();
    disk.cut_power();
}
