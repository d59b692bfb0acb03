//! The ends of an embedded member, after each of which the process opens its directory again.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures::StreamExt as _;
use kat::embed::{self, Options};
use kat::state::{Error, EtcdStore, LostReason, Revision, StateStore as _};
use tokio::time::timeout;

use super::replicated::{member, serving};
use crate::support::process::{Folder, free_ports};
use crate::support::wait::{block_on, in_time};

/// Checks that the earlier rounds have written, and writes.
async fn count(state: &EtcdStore, round: u8) {
    assert_eq!(state.get("count").await.unwrap().map_or(0, |kv| kv.value[0]), round);
    state.put("count", &[round + 1]).await.unwrap();
}

#[tokio::test]
async fn a_store_opens_again_beside_its_old_clients() {
    let (folder, [port], mut old) = (Folder::new(), free_ports(), Vec::new());
    let options = Options { listen: Some(([127, 0, 0, 1], port).into()), ..Options::default() };
    let start = || embed::start(folder.path("data"), options.clone());
    for round in 0..6 {
        drop(timeout(Duration::from_millis(1 << round), start()).await);
        let store = start().await.unwrap();
        let (state, watch) = (store.state(), store.client().watch("count", None).await.unwrap());
        count(&state, round).await;
        match round % 3 {
            0 => store.stop().await,
            1 => drop(store),
            _ => continue,
        }
        old.push((state, watch));
    }
    for (state, _) in old {
        assert!(state.get("count").await.unwrap_err().is_unavailable());
    }
}

#[test]
fn a_member_opens_again_after_its_drop_or_that_of_its_runtime() {
    let folder = Folder::new();
    let (builder, _) = member("a", &folder.path("server"), "http");
    for round in [0, 2] {
        block_on(async {
            for round in [round, round + 1] {
                let store = embed::start(folder.path("store"), Options::default()).await.unwrap();
                count(&store.state(), round).await;
                count(&serving(builder.clone()).await.state(), round).await;
            }
        });
    }
}

#[test]
fn a_stop_ends_the_watches_and_the_leadership_of_the_host() {
    let folder = Folder::new();
    let (builder, _) = member("a", &folder.path("data"), "http");
    block_on(async {
        for _ in 0..2 {
            let server = serving(builder.clone()).await;
            let mut watch = server.state().watch("a", Revision(0)).await.unwrap();
            let won = in_time("the last one has resigned", server.state().campaign("a", 600)).await;
            server.stop().await.unwrap();
            assert_eq!(won.unwrap().lost_reason(), Some(LostReason::Shutdown));
            assert_eq!(watch.next().await, Some(Err(Error::Closed)));
        }
    });
}

#[tokio::test]
async fn temporary_stores_are_apart() {
    let first = embed::temporary().await.unwrap().state();
    count(&first, 0).await;
    count(&embed::temporary().await.unwrap().state(), 0).await;
    count(&first, 1).await;
}

#[test]
fn the_scheduler_survives_its_kills_and_leaves_no_directory() {
    let (folder, kat) = (Folder::new(), Path::new(env!("CARGO_BIN_EXE_kat-agent")));
    let mut example = Command::new(kat.with_file_name("examples/scheduler"));
    let output = example.env("TMPDIR", folder.path("")).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    for line in ["s1 leads", "s2 leads", "/jobs/ w1 ", "/jobs/ w2 "] {
        assert!(text.contains(line), "{text}");
    }
    assert_eq!(fs::read_dir(folder.path("")).unwrap().count(), 0);
}
