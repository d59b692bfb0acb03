//! Random writes, leases, compactions, kills of the leader and outages of the bucket, and then
//! restores of random revisions and times against a model.

use std::collections::BTreeMap;
use std::fs;

use etcd_client::{Client, DeleteOptions, GetOptions, PutOptions};
use jiff::Timestamp;
use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use serde_json::Value;

use super::bucket::Bucket;
use super::{Keys, Operator, at, keys_of};
use crate::seed::seed;
use crate::support::server::{Program, connect};
use crate::support::wait::{block_on, until, until_async};

const ROUNDS: usize = 8;
const WRITES: usize = 40;
const POINTS: usize = 100;

#[derive(Default)]
struct Model {
    states: BTreeMap<i64, Keys>,
    /// A time between two writes, and the revision then.
    times: Vec<(Timestamp, i64)>,
    leases: Vec<i64>,
}

impl Model {
    /// Makes one request, and records the state after it.
    async fn step(&mut self, client: &Client, dice: &mut TestRng) {
        let (mut writer, key) =
            (client.clone(), format!("/{}/{}", dice.random_range(0..4), dice.random_range(0..8)));
        let (value, revision) =
            (dice.random::<u64>().to_string(), self.states.keys().next_back().copied());
        let outcome = match (dice.random_range(0..24), self.leases.last().copied()) {
            (0, _) => writer.compact(revision.unwrap_or(1), None).await.map(drop),
            (1, _) => {
                writer.delete(&key[..3], Some(DeleteOptions::new().with_prefix())).await.map(drop)
            }
            (2 | 3, _) => writer.lease_grant(3600, None).await.map(|it| self.leases.push(it.id())),
            (4, Some(_)) => writer.lease_revoke(self.leases.remove(0)).await.map(drop),
            (5..=9, Some(lease)) => {
                writer.put(key, value, Some(PutOptions::new().with_lease(lease))).await.map(drop)
            }
            _ => writer.put(key, value, None).await.map(drop),
        };
        let get =
            async || client.clone().get("/", Some(GetOptions::new().with_prefix())).await.ok();
        let all = until_async("the cluster serves", get).await;
        let keys = all.kvs().iter().map(|kv| (kv.key().into(), (kv.value().into(), kv.lease())));
        let revision = all.header().unwrap().revision();
        self.states.insert(revision, keys.collect());
        // Times in the archive are whole milliseconds.
        let time = Timestamp::now();
        while Timestamp::now().as_millisecond() == time.as_millisecond() {}
        self.times.extend(outcome.ok().map(|()| (time, revision)));
    }
}

#[test]
fn random_restore_points_equal_a_model_or_lie_in_a_reported_gap() {
    let Some(mut bucket) = Bucket::start("minio") else { return };
    let (operator, mut model) = (Operator::with_bucket(&bucket), Model::default());
    let mut cluster = operator.cluster(&[Program::Kat; 3]);
    let mut dice = TestRng::from_seed(RngAlgorithm::XorShift, &[seed(33).to_le_bytes()[0]; 16]);
    operator.settle(&cluster[0]);
    for round in 0..ROUNDS {
        let (leader, is_down) = (cluster.leader(), [1, 2, 5].contains(&round));
        if is_down {
            bucket.kill();
        } else {
            bucket.resume();
        }
        block_on(async {
            let client = connect(&cluster[round % 3].endpoint()).await;
            for _ in 0..WRITES {
                Box::pin(model.step(&client, &mut dice)).await;
            }
        });
        // After a stop no member replays its log, so round 5 can leave a gap.
        let killed = if round == 5 { vec![0, 1, 2] } else { vec![leader] };
        for &member in &killed {
            if round == 5 {
                _ = cluster[member].terminate();
            } else {
                cluster[member].kill();
            }
        }
        killed.iter().for_each(|&member| cluster[member].spawn_again_with(&[]));
        until("a raft leader is known", || Some(cluster.leader()));
        if !is_down {
            operator.settle(&cluster[0]);
        }
    }
    let status = operator.settle(&cluster[0]);
    assert_eq!(status["others"], serde_json::json!([]), "there is one timeline");
    assert!(
        operator
            .run(&format!("archive verify --all {}", at(&cluster[1])))
            .contains("equal to the cluster")
    );
    drop(cluster);
    let restored = (0..POINTS).filter(|point| {
        let (time, revision) = model.times[dice.random_range(0..model.times.len())];
        check(&operator, &model, &status["summary"], (point % 2 == 0).then_some(time), revision)
    });
    assert!(restored.count() > POINTS / 2, "{status}");
}

/// Restores a time or else a revision; false if the status says that it is in a gap.
fn check(
    operator: &Operator,
    model: &Model,
    summary: &Value,
    time: Option<Timestamp>,
    revision: i64,
) -> bool {
    let (flag, unit, wanted) = match time {
        Some(time) => (format!("--at {time}"), "Millis", time.as_millisecond()),
        None => (format!("--revision {revision}"), "Revision", revision),
    };
    let end = |span: &Value, end: &str| span[format!("{end}{unit}")].as_i64().unwrap();
    let mut spans = summary["spans"].as_array().unwrap().iter();
    let line = format!("archive restore {flag} --to point.db");
    if !spans.any(|span| (end(span, "from")..=end(span, "to")).contains(&wanted)) {
        assert!(operator.refused(&line, 6).contains("in a gap"));
        return false;
    }
    let (said, path) = (operator.json(&line), operator.folder.path("point.db"));
    let chosen = said["revision"].as_i64().unwrap();
    assert!(chosen == revision || said["exact"] == false && chosen < revision, "{line}: {said}");
    assert_eq!(Some(&keys_of(&path)), model.states.get(&chosen), "{line}: {said}");
    fs::remove_file(path).unwrap();
    true
}
