//! Months of running, in fast motion: nothing grows with time or with restarts.

use std::fs;
use std::net::TcpStream;
use std::path::Path;

use etcd_client::{GetOptions, MemberAddOptions, PutOptions, WatchOptions};

use super::kat;
use crate::support::metrics::Metrics;
use crate::support::server::{CLIENT, EXTRA, Server, connect};
use crate::support::wait::{block_on, in_time, until};

/// Each entry causes a flush, which otherwise takes 30 s of a quiet member.
const FLUSHES: [&str; 2] = ["--snapshot-count=1", "--snapshot-catchup-entries=5"];

/// What a member takes of its machine.
#[derive(Debug)]
struct Footprint {
    files: usize,
    descriptors: usize,
    memory: u64,
    series: usize,
}

impl Footprint {
    fn of(server: &Server) -> Footprint {
        let metrics = server.metrics().unwrap();
        Footprint {
            files: count_files(&server.path("data")),
            descriptors: fs::read_dir(format!("/proc/{}/fd", server.id())).unwrap().count(),
            memory: server.reset_memory_peak(),
            series: metrics.samples().filter(|it| it.name.starts_with("etcd_network_")).count(),
        }
    }
}

fn count_files(directory: &Path) -> usize {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.map(|path| if path.is_dir() { count_files(&path) } else { 1 }).sum()
}

/// A day: a client connects, writes, watches, holds a lease, and goes away. With `compacts`, the
/// history of the days before is compacted. Each month a learner is added and removed.
async fn live_day(server: &Server, day: u32, compacts: bool) {
    let mut client = connect(&server.endpoint()).await;
    let _watch = client.watch("", Some(WatchOptions::new().with_all_keys())).await.unwrap();
    let lease = client.lease_grant(600, None).await.unwrap().id();
    let leased = Some(PutOptions::new().with_lease(lease));
    client.put(format!("session/{day}"), "open", leased).await.unwrap();
    let put = client.put("leader", "x".repeat(200), None).await.unwrap();
    client.lease_revoke(lease).await.unwrap();
    if compacts {
        client.compact(put.header().unwrap().revision(), None).await.unwrap();
    }
    if day.is_multiple_of(30) {
        let learner = Some(MemberAddOptions::new().with_is_learner());
        // As in etcd, the same URL in the same second would give the id of the removed learner.
        let url = format!("http://127.0.0.{}:{}", 1 + day / 30, server.port(EXTRA));
        let added = client.member_add([url], learner).await.unwrap();
        client.member_remove(added.member().unwrap().id()).await.unwrap();
    }
}

#[test]
fn a_year_leaves_no_more_files_descriptors_or_memory_than_a_month() {
    let mut server = kat(&FLUSHES).flags(&["--strict-reconfig-check=false"]).start();
    let live = |server: &Server, days: std::ops::Range<u32>| {
        // Only the last quarter has compactions: their deletions make RocksDB merge tables itself.
        days.for_each(|day| block_on(in_time("a day", live_day(server, day, day > 270))));
    };
    for day in (0..30).step_by(2) {
        live(&server, day..day + 2);
        if day % 4 == 0 {
            server.terminate();
        }
        server.start_again();
    }
    live(&server, 30..59);
    let month = Footprint::of(&server);
    for days in [59..269, 269..359] {
        live(&server, days);
        // The flusher and the connections may need a moment.
        let mut last = None;
        let is_bounded = (0..200).any(|_| {
            let now = last.insert(Footprint::of(&server));
            now.files <= 110
                && now.descriptors <= month.descriptors + 70
                && now.memory <= month.memory + (32 << 20)
                && now.series <= month.series + 25
        });
        assert!(is_bounded, "{last:?} after {month:?}");
    }
}

/// Starts a member again and again, and lets it live for one put, until a revision is compacted.
fn compacts_between_restarts(flags: &[&str]) {
    let mut server = kat(flags).start();
    until("the first revision is compacted", || {
        let is_compacted = block_on(async {
            let mut client = connect(&server.endpoint()).await;
            for _ in 0..20 {
                client.put("key", "value", None).await.unwrap();
            }
            let found = client.get("key", Some(GetOptions::new().with_revision(2))).await;
            found.is_err_and(|why| why.to_string().contains("compacted"))
        });
        server.terminate();
        server.start_again();
        is_compacted.then_some(())
    });
}

#[test]
fn a_member_that_restarts_all_the_time_compacts_in_both_modes() {
    compacts_between_restarts(&["--auto-compaction-retention=3s"]);
    compacts_between_restarts(&[
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=5",
    ]);
}

#[test]
fn the_alert_on_open_files_fires_when_clients_have_to_wait() {
    let mut server = kat(&["--listen-metrics-urls=EXTRA_URL"]).files_max(256).start();
    let share = |server: &Server| {
        let metrics = Metrics::scrape(([127, 0, 0, 1], server.port(EXTRA))).unwrap();
        let value = |name| metrics.value(name).unwrap();
        1.0 - value("kat_client_connections_free") / value("kat_client_connections_max")
    };
    assert!(share(&server) < 0.5);
    let address = ("127.0.0.1", server.port(CLIENT));
    let _leaked: Vec<_> = (0..100).map(|_| TcpStream::connect(address).unwrap()).collect();
    server.wait_for("connection limit reached");
    assert!(share(&server) > 0.8);
}
