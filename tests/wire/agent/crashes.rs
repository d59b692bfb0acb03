//! Agents that are killed at any moment keep all acknowledged writes, and refuse damaged
//! data.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use etcd_client::{Client, GetOptions};
use rustix::process::Signal;
use tokio::sync::mpsc::{Sender, channel};

use super::{Host, UID, block_on, value};

const CRASHES: u32 = 50;
const WRITERS: u32 = 8;
/// How long an agent may take from its start to its first answer.
const BACK_WITHIN: Duration = Duration::from_secs(10);

/// Puts until the store fails, and reports each acknowledged put.
async fn write(mut client: Client, writer: u32, round: u32, tell: Sender<(String, String)>) {
    for count in 0.. {
        let (key, value) = (format!("load/{writer}/{}", count % 100), format!("{round}/{count}"));
        if client.put(key.as_str(), value.as_str(), None).await.is_err() {
            return;
        }
        tell.send((key, value)).await.unwrap();
    }
}

/// An acknowledged value must exist, or a later one; values without an answer may exist.
fn check(found: &BTreeMap<String, String>, acknowledged: &BTreeMap<String, String>) {
    let order = |value: &str| -> Vec<u32> {
        value.split('/').map(|part| part.parse().expect("a number")).collect()
    };
    for (key, value) in acknowledged {
        let held = found.get(key).unwrap_or_else(|| panic!("{key}={value} is lost"));
        assert!(order(held) >= order(value), "{key}: {held} is older than {value}");
    }
}

/// Fails if a future takes too long.
async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(BACK_WITHIN, work).await.expect("a put is answered, or fails, soon")
}

async fn all(client: &mut Client) -> BTreeMap<String, String> {
    let found = client.get("load/", Some(GetOptions::new().with_prefix())).await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    found.kvs().iter().map(|kv| (text(kv.key()), text(kv.value()))).collect()
}

#[test]
fn what_was_acknowledged_survives_every_crash() {
    let host = Host::new("home");
    let mut agent = host.init();
    let uid = host.record()["uid"].as_str().unwrap().to_owned();
    let mut acknowledged = BTreeMap::new();
    for round in 0..CRASHES {
        let begin = Instant::now();
        block_on(async {
            let mut client = host.client().await;
            check(&all(&mut client).await, &acknowledged);
            assert_eq!(value(&mut client, UID).await, uid);
            let (tell, mut told) = channel(1024);
            for writer in 0..WRITERS {
                tokio::spawn(write(client.clone(), writer, round, tell.clone()));
            }
            drop(tell);
            // The agent is killed at another moment in each round.
            for _ in 0..100 + 37 * round % 400 {
                acknowledged.extend(soon(told.recv()).await);
            }
            agent.signal(Signal::KILL);
            while let Some(written) = soon(told.recv()).await {
                acknowledged.extend([written]);
            }
        });
        agent.end();
        let down = Instant::now();
        agent = host.start("crash.log", &["run"]);
        agent.wait_for("Successfully initialized etcd");
        assert!(down.elapsed() < BACK_WITHIN, "round {round}: {:?}", down.elapsed());
        assert!(begin.elapsed() < 3 * BACK_WITHIN, "round {round}: {:?}", begin.elapsed());
    }
    assert!(acknowledged.len() > 100, "{} keys are not much of a load", acknowledged.len());
    block_on(async { check(&all(&mut host.client().await).await, &acknowledged) });
    agent.stop();
}

#[test]
fn a_node_that_crashed_while_it_led_leads_again_at_once() {
    let host = Host::new("home");
    let mut agent = host.init();
    super::until("the key is recorded", || host.record().get("electionKey").map(drop));
    let not_text = &b"/kat/leader_election/\xff"[..];
    block_on(async { host.client().await.put(not_text, "", None).await.unwrap() });
    agent.kill();
    let begin = Instant::now();
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Became leader: node-a");
    assert!(begin.elapsed() < Duration::from_secs(5), "it waited for its own lease");
    agent.stop();
}

/// The file of the raft log that is being written.
fn last_segment(host: &Host) -> PathBuf {
    host.data_dir().join("member/log/segment-0000000001.open")
}

/// The length of a segment without the space that is allocated ahead.
fn written(segment: &[u8]) -> usize {
    segment.iter().rposition(|byte| *byte != 0).unwrap() + 1
}

#[test]
fn a_damaged_log_is_refused_and_not_repaired() {
    let host = Host::new("home");
    let mut agent = host.init();
    block_on(async {
        let mut client = host.client().await;
        for count in 0..200 {
            client.put(format!("k{count}"), "v".repeat(200), None).await.unwrap();
        }
    });
    agent.kill();
    let log = &last_segment(&host);
    let mut bytes = fs::read(log).unwrap();
    let middle = written(&bytes) / 2;
    bytes[middle..middle + 8].iter_mut().for_each(|byte| *byte ^= 0xff);
    fs::write(log, &bytes).unwrap();

    for _ in 0..2 {
        let (exit, said) = host.refused(&["run"]);
        assert_eq!(exit, 11, "{said}");
        assert!(said.contains("damaged") && said.contains("member/log"), "{said}");
        assert_eq!(fs::read(log).unwrap(), bytes, "nothing was overwritten");
    }
}

#[test]
fn an_incomplete_last_record_is_dropped() {
    let host = Host::new("home");
    let mut agent = host.init();
    block_on(async {
        let mut client = host.client().await;
        for count in 0..50 {
            client.put(format!("k{count}"), "v", None).await.unwrap();
        }
    });
    agent.kill();
    // As after a power failure during a write.
    let log = &last_segment(&host);
    let mut bytes = fs::read(log).unwrap();
    bytes.truncate(written(&bytes));
    bytes.extend_from_slice(&[0x5a; 5]);
    fs::write(log, &bytes).unwrap();
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Became leader: node-a");
    block_on(async { assert_eq!(value(&mut host.client().await, "k49").await, "v") });
    agent.stop();
}
