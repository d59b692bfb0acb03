//! `history` and `undo` on each kind of member, and beside the last release and stock etcd.

use kat::embed::{self, Archive, Options, Store};
use kat::state::StateStore as _;

use super::bucket::Bucket;
use super::{Operator, at, etcdctl, keys_of};
use crate::cluster::Cluster;
use crate::support::process::peer;
use crate::support::server::{Program, Server, connect};
use crate::support::wait::{block_on, in_time, until};

#[test]
fn a_deletion_is_traced_to_its_user_and_undone_after_a_compaction() {
    let operator = Operator::new();
    let member = operator.member(Program::Kat).start();
    operator.settle(&member);
    for line in
        ["put /app/a 1", "put /app/b 2", "put /app/c 3", "user add root:pw", "user add alice:pw"]
    {
        etcdctl(&member, line);
    }
    etcdctl(&member, "auth enable");
    let root = |line: &str| etcdctl(&member, &format!("--user root:pw {line}"));
    root("user grant-role alice root");
    etcdctl(&member, "--user alice:pw del /app/ --prefix --prev-kv");
    root("put /app/c later");
    root("compact 6 --physical");
    let run = |line: &str| operator.run(&format!("{line} --user root:pw {}", at(&member)));
    let history = run("history /app/ --prefix --since 2h --client alice");
    assert!(
        history.lines().count() == 3 && history.contains("delete /app/, 3 keys  alice 127.0.0.1"),
        "{history}"
    );
    let plan = run("undo --revision 5");
    assert!(
        plan.contains(
            "2 keys come back; 1 was changed since and is skipped. Repeat with --confirm\nAsked"
        ),
        "{plan}"
    );
    assert_eq!(root("get /app/ --prefix --print-value-only"), "later\n");
    assert!(run("undo --revision 5 --confirm").contains("2 keys came back"));
    assert_eq!(root("get /app/ --prefix --print-value-only"), "1\n2\nlater\n");
    assert!(run("undo --revision 5 --confirm").contains("There is nothing to undo"));
    assert!(run("history /app/a --limit 1").contains("(undo)"));
    assert!(run("undo /app/ --prefix --to 3").contains("Repeat with --to 3 --until 7 --confirm"));
}

#[test]
fn without_an_archive_the_store_has_the_history_and_watchers_see_an_undo() {
    let mut operator = Operator::new();
    operator.set("KAT_ARCHIVE", "");
    let member = Server::kat();
    ["put a 1", "put a \u{1b}[2J", "put \u{1b}[2J 3"]
        .iter()
        .for_each(|line| drop(etcdctl(&member, line)));
    let history = operator.run(&format!("history '' --prefix --diff {}", at(&member)));
    assert!(
        history.contains("unknown")
            && history.contains("There is no archive")
            && !history.contains('\u{1b}')
    );
    assert!(operator.refused(&format!("undo a --to 1h {}", at(&member)), 6).contains("no times"));
    block_on(async {
        let mut client = connect(&member.endpoint()).await;
        let mut watch = client.watch("a", None).await.unwrap();
        assert!(watch.message().await.unwrap().unwrap().created());
        operator.run(&format!("undo --revision 3 --confirm {}", at(&member)));
        let seen = in_time("the event", watch.message()).await.unwrap().unwrap();
        assert_eq!(seen.events()[0].kv().unwrap().value(), b"1");
    });
    etcdctl(&member, "compact 5");
    assert!(
        operator
            .refused(&format!("undo --revision 4 {}", at(&member)), 6)
            .contains("neither the store")
    );
}

#[test]
fn an_embedded_store_archives_its_last_write_and_is_not_created_again() {
    let operator = Operator::new();
    let path = |name: &str| operator.folder.path(name);
    let archive = Archive::new(path("archive").display().to_string()).key_file(path("archive.key"));
    let options = Options { listen: Some("127.0.0.1:0".parse().unwrap()), ..Options::default() };
    let start =
        |data: &str| Store::builder(path(data), options.clone()).archive(archive.clone()).start();
    block_on(async {
        for value in [b"1", b"2"] {
            let store = start("data").await.unwrap();
            let endpoint = format!("--endpoints={}", store.address().unwrap());
            operator.run(&format!("archive verify {endpoint}"));
            store.state().put("a", value).await.unwrap();
            assert!(
                operator.run(&format!("history a {endpoint}")).contains("put a   (the member)")
            );
            operator.run(&format!("archive verify {endpoint}"));
            store.stop().await;
        }
        assert_eq!(start("empty").await.err().map(|it| it.exit()), Some(8));
        let keyless = embed::Server::builder("a", path("other")).archive(Archive::new("s3://b"));
        assert_eq!(keyless.start().await.err().map(|it| it.exit()), Some(2));
    });
    operator.run("archive restore --to restored.db");
    assert_eq!(keys_of(&path("restored.db"))[&b"a"[..]].0, b"2");
}

#[test]
fn a_stop_uploads_the_last_writes_or_warns() {
    let Some(bucket) = Bucket::start("minio") else { return };
    let operator = Operator::with_bucket(&bucket);
    let mut cluster = operator.cluster(&[Program::Kat; 3]);
    let leader = cluster.leader();
    operator.settle(&cluster[leader]);
    etcdctl(&cluster[leader], "put a 1");
    (leader..leader + 3).for_each(|at| _ = cluster[at % 3].terminate());
    let has_warned = |it: &Server| it.whole_log().contains("archive_incomplete");
    // On a busy machine the upload may take too long.
    let is_uploaded = operator.json("archive restore --dry-run")["keys"] == 1;
    assert!(is_uploaded || has_warned(&cluster[leader]));
    let mut alone = operator.member(Program::Kat);
    alone = alone.variables(&[("KAT_ARCHIVE", &format!("{}-2", super::bucket::URL))]);
    let mut alone = alone.start();
    etcdctl(&alone, "put a 2");
    operator.settle(&alone);
    drop(bucket);
    // It has no revision.
    etcdctl(&alone, "role add reader");
    assert!(operator.run(&format!("history a {}", at(&alone))).contains("put a"));
    alone.terminate();
    assert!(has_warned(&alone));
}

#[test]
fn a_cluster_that_has_shrunk_to_one_member_keeps_its_timeline() {
    let operator = Operator::new();
    let mut cluster = operator.cluster(&[Program::Kat; 2]);
    let (own, ids) = (cluster.leader(), cluster.ids());
    let before = operator.settle(&cluster[own]);
    let remove = format!("member remove {:x} {}", ids[1 - own], at(&cluster[own]));
    until("the member is removed", || {
        let mut command = operator.folder.command(peer("etcdctl"));
        command.args(remove.split(' ')).output().unwrap().status.success().then_some(())
    });
    operator.settle(&cluster[own]);
    cluster[own].kill();
    cluster[own].start_again();
    assert_eq!(
        operator.settle(&cluster[own])["summary"]["timeline"],
        before["summary"]["timeline"]
    );
}

/// Lets the first member lead, which has no archive, and writes through it and through the second.
fn write_beside(other: Program) -> Option<(Operator, Cluster, Bucket, String)> {
    let bucket = Bucket::start("minio")?;
    let operator = Operator::with_bucket(&bucket);
    let mut cluster = operator.cluster(&[other; 3]);
    for member in &mut cluster[1..] {
        member.terminate();
        member.start_again_as(Program::Kat);
    }
    let (leader, id) = (cluster.leader(), cluster.ids()[0]);
    etcdctl(&cluster[leader], &format!("move-leader {id:x}"));
    operator.settle(&cluster[1]);
    etcdctl(&cluster[0], "put /old 1");
    etcdctl(&cluster[1], "put /new 2");
    operator.settle(&cluster[2]);
    operator.run(&format!("undo --revision 3 --confirm {}", at(&cluster[2])));
    assert_eq!(etcdctl(&cluster[0], "get / --prefix"), "/old\n1\n");
    assert!(operator.run(&format!("archive verify {}", at(&cluster[1]))).contains("1 keys"));
    let history = operator.run("history / --prefix");
    Some((operator, cluster, bucket, history))
}

#[test]
fn a_follower_of_stock_etcd_writes_the_archive_without_times() {
    let Some((.., history)) = write_beside(Program::Etcd) else { return };
    assert_eq!(history.matches("unknown  ").count(), 3, "{history}");
    assert!(history.contains("during a migration"), "{history}");
}
