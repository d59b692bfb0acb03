//! Extreme names and flag values, on which etcd crashes or hangs.

use etcd_client::{CompactionOptions, WatchOptions};

use crate::support::server::{Program, Server, connect};
use crate::support::wait::{block_on, in_time, until_async};

#[test]
fn a_name_that_etcd_cannot_store_is_refused() {
    let server = Server::kat_with(&["--bcrypt-cost=4"]);
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        let (longest, longer) = ("n".repeat(32_768), "n".repeat(32_769));
        client.user_add(&*longest, "secret", None).await.unwrap();
        client.role_add(longest).await.unwrap();
        let user = client.user_add(&*longer, "secret", None).await.unwrap_err();
        for error in [user, client.role_add(longer).await.unwrap_err()] {
            assert!(error.to_string().contains("request is too large"), "{error}");
        }
    });
}

#[test]
fn a_negative_interval_is_refused() {
    for flag in ["corrupt-check-time", "downgrade-check-time"] {
        let (code, log) = Server::quiet(Program::Kat).flags(&[&format!("--{flag}=-1s")]).refused();
        assert_eq!(code, 2, "{log}");
        assert!(log.contains(&format!("invalid value \"-1s\" for flag -{flag}")), "{log}");
    }
}

#[test]
fn a_member_with_extreme_flags_writes_watches_and_compacts() {
    let mut server = Server::kat_with(&[
        "--compaction-batch-limit=-1",
        "--quota-backend-bytes=9223372036854775807",
        "--watch-progress-notify-interval=18446744073709551615s",
        "--compaction-sleep-interval=18446744073709551615s",
    ]);
    block_on(in_time("the member serves", async {
        let mut client = connect(&server.endpoint()).await;
        client.put("a", "1", None).await.unwrap();
        let options = WatchOptions::new().with_progress_notify().with_start_revision(2);
        let mut watch = client.watch("a", Some(options)).await.unwrap();
        while watch.message().await.unwrap().unwrap().events().is_empty() {}
        client.put("a", "2", None).await.unwrap();
        client.compact(3, Some(CompactionOptions::new().with_physical())).await.unwrap();
    }));
    assert!(!server.has_ended(), "{}", server.log());
}

#[test]
fn a_retention_of_nanoseconds_compacts() {
    let server = Server::kat_with(&["--auto-compaction-retention=5ns"]);
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        client.put("a", "1", None).await.unwrap();
        let compacted = async || client.clone().hash_kv(0).await.ok();
        let is_done = async || compacted().await.filter(|it| it.compact_version() == 2);
        until_async("the history is compacted", is_done).await;
    });
}
