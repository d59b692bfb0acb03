//! Old entries reach a lagging follower through reads of the disk that raft does not wait for.

use raft::GetEntriesContext;

use super::cluster::{Cluster, new_log};
use crate::consensus::fetch::EntryFetchCache;
use crate::consensus::rows::ENTRIES_FAMILY;
use crate::consensus::{LogWrite, persist};
use crate::engine::{Batch, Engine};

/// The memory that an entry counts for besides its data, in bytes.
const OVERHEAD: usize = 48;

/// Returns a log with the entries 2 to 20, each of which counts for `bytes`.
fn log(bytes: usize) -> std::sync::Arc<dyn Engine> {
    let data = bytes::Bytes::from(vec![1; bytes - OVERHEAD]);
    let entry = |index| raft::eraftpb::Entry { index, data: data.clone(), ..Default::default() };
    let engine = new_log(1);
    persist(&*engine, vec![LogWrite { entries: (2..=20).map(entry).collect(), ..<_>::default() }]);
    engine
}

fn request(cache: &mut EntryFetchCache, low: u64, high: u64) {
    cache.request_entries(low, high, GetEntriesContext::empty(true));
}

fn fetch(cache: &mut EntryFetchCache, engine: &dyn Engine, low: u64, high: u64) {
    request(cache, low, high);
    for fetch in cache.take_requests() {
        cache.insert(fetch.read(engine));
    }
}

fn cached(cache: &EntryFetchCache, low: u64, high: u64, bytes_max: u64) -> Option<Vec<u64>> {
    Some(cache.get(low, high, bytes_max)?.iter().map(|entry| entry.index).collect())
}

#[test]
fn the_cache_returns_the_requested_part_of_a_read() {
    let mut cache = EntryFetchCache::default();
    fetch(&mut cache, &*log(100), 5, 10);

    assert_eq!(cached(&cache, 5, 99, u64::MAX), Some(vec![5, 6, 7, 8, 9]));
    assert_eq!(cached(&cache, 7, 9, u64::MAX), Some(vec![7, 8]));
    assert_eq!(cached(&cache, 6, 99, 300), Some(vec![6, 7, 8]));
    assert_eq!(cached(&cache, 6, 99, 299), Some(vec![6, 7]));
    assert_eq!(cached(&cache, 9, 99, 0), Some(vec![9]), "at least one entry");
    assert_eq!([4, 10].map(|low| cached(&cache, low, 99, u64::MAX)), [None, None]);
}

#[test]
fn a_read_stops_at_its_size_limit_and_at_a_missing_entry() {
    let engine = log(1 << 20);
    let mut batch = Batch::default();
    batch.delete(ENTRIES_FAMILY, &12_u64.to_be_bytes());
    engine.write(batch);

    let mut cache = EntryFetchCache::default();
    fetch(&mut cache, &*engine, 2, 20);
    fetch(&mut cache, &*engine, 10, 20);
    assert_eq!(cached(&cache, 2, 99, u64::MAX), Some(vec![2, 3, 4, 5]));
    assert_eq!(cached(&cache, 10, 99, u64::MAX), Some(vec![10, 11]));
}

#[test]
fn the_fifth_read_evicts_the_first() {
    let engine = log(100);
    let mut cache = EntryFetchCache::default();
    for low in 2..=6 {
        assert_eq!(cached(&cache, 2, 99, 0).is_some(), low > 2);
        fetch(&mut cache, &*engine, low, low + 1);
    }
    assert_eq!([2, 3].map(|low| cached(&cache, low, 99, 0)), [None, Some(vec![3])]);
}

#[test]
fn a_read_is_not_repeated_while_it_runs_and_is_dropped_if_the_log_changes() {
    let engine = log(100);
    let mut cache = EntryFetchCache::default();
    request(&mut cache, 5, 10);
    let running = cache.take_requests().remove(0);
    request(&mut cache, 5, 10);
    assert!(cache.take_requests().is_empty());

    cache.clear();
    request(&mut cache, 12, 15);
    cache.insert(running.read(&*engine));
    assert_eq!(cached(&cache, 5, 99, 0), None);
}

#[test]
fn a_follower_gets_the_entries_that_have_left_the_leaders_memory() {
    let mut cluster = Cluster::new(3);
    cluster.isolated = vec![3];
    for number in 1..=12 {
        cluster.propose(&vec![number; 600 << 10]);
    }
    cluster.core(1).on_unreachable(kat_proto::ids::MemberId(3));

    cluster.isolated.clear();
    cluster.tick(1, 2);
    let expected = cluster.member(1).applied.clone();
    assert_eq!(expected.len(), 13);
    assert!(cluster.member(3).applied == expected);
}
