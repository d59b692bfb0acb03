//! Tests of the counting: exact for few clients, bounded and still right about the heaviest for
//! many.

use super::super::counts::Address;
use super::super::subject::WATCH_OP_NAME;
use super::super::tables::UNSAMPLED_ENTRIES_MAX;
use super::*;

const CALL_WORK: u64 = 15_000;
use kat_core::store::group_of;

fn client(number: u32) -> Client {
    Client { name: None, address: Address::Ip(number.to_be_bytes().into()) }
}

fn call(load: &Load, second: u64, number: u32, op: &'static str, key: &str, work: u64) {
    let record = CallRecord {
        client: &client(number),
        port: 1,
        op,
        group: Some(group_of(key.as_bytes())),
        key: Some(key.as_bytes()),
        is_prefix: false,
        counts: &Counts { calls: 1, bytes_in: 100, work, ..Counts::default() },
        micros: Some(1000),
    };
    load.count_record(&record, load.began + Duration::from_secs(second));
}

fn report(load: &Load, by: LoadGrouping, second: u64) -> LoadReport {
    let mut report = load.report_at(by, load.began + Duration::from_secs(second));
    report.entries.sort_by_key(|entry| std::cmp::Reverse(entry.counts.work));
    report
}

#[test]
fn few_clients_are_counted_exactly_on_all_threads() {
    let load = Load::new(Instant::now());
    std::thread::scope(|threads| {
        for number in 0..20 {
            let load = &load;
            let put = move |at: u64| call(load, at / 10, number, "put", "/app/x", CALL_WORK);
            threads.spawn(move || (0..500).for_each(put));
        }
    });
    for (by, entries) in
        [(LoadGrouping::Prefix, 20), (LoadGrouping::Client, 20), (LoadGrouping::Key, 1)]
    {
        let report = report(&load, by, 50);
        let calls: u64 = report.entries.iter().map(|entry| entry.counts.calls).sum();
        assert_eq!((calls, report.entries.len(), report.is_estimate), (10_000, entries, false));
    }
    assert!(report(&load, LoadGrouping::Watch, 50).entries.is_empty());
}

#[test]
fn a_load_fades_and_is_gone_after_a_minute() {
    let load = Load::new(Instant::now());
    (0..100).for_each(|_| call(&load, 1, 1, "put", "/old/x", CALL_WORK));
    (0..30).for_each(|_| call(&load, 31, 2, "put", "/new/x", CALL_WORK));
    let seen = |second| {
        let entries = report(&load, LoadGrouping::Prefix, second).entries.into_iter();
        entries.map(|it| format!("{} {}", it.key.unwrap(), it.counts.calls)).collect::<Vec<_>>()
    };
    assert_eq!(seen(32), ["/new/ 30", "/old/ 100"]);
    assert_eq!(seen(61), ["/new/ 30"]);
    assert!(seen(91).is_empty());
    assert_eq!(report(&load, LoadGrouping::Prefix, 3599).seconds, 59.0);
}

#[test]
fn memory_is_bounded_and_the_heaviest_is_found_among_any_number() {
    let load = Load::new(Instant::now());
    for at in 0..100_000 {
        let second = u64::from(at) / 1400;
        let op = if at % 3 == 0 { WATCH_OP_NAME } else { "get" };
        call(&load, second, 100 + at, op, &format!("/{at}/{at}/x"), CALL_WORK);
        if at % 10 == 0 {
            // One client with a prefix for each call, and one prefix with a client for each call.
            call(&load, second, 1, "put", &format!("/{at}/own/x"), 2 * CALL_WORK);
            call(&load, second, 200_000 + at, "get", "/hot/x", CALL_WORK);
        }
        let current = load.shards[SHARD.with(|shard| *shard)].0.lock();
        assert!(
            current
                .tables
                .all()
                .iter()
                .all(|table| table.entries.len() <= 2 * UNSAMPLED_ENTRIES_MAX)
        );
    }
    let [clients, prefixes, keys] = [LoadGrouping::Client, LoadGrouping::Prefix, LoadGrouping::Key]
        .map(|by| {
            let report = report(&load, by, 71);
            assert!(
                report.is_estimate && report.entries.len() <= 2 * UNSAMPLED_ENTRIES_MAX,
                "{by:?}"
            );
            // 7,900 calls of each were in the last minute; an estimate is never too high.
            assert!(
                (4000..=7900).contains(&report.entries[0].counts.calls),
                "{:?}",
                report.entries[0]
            );
            report.entries[0].clone()
        });
    assert_eq!(clients.client, client(1));
    assert_eq!((prefixes.key.unwrap(), keys.key.unwrap()), ("/hot/".into(), "/hot/x".into()));
    let steps = load.steps.lock();
    assert!(steps.len() <= STEP_WEIGHT_PERCENTS.len());
    assert!(
        steps
            .values()
            .flat_map(LoadTables::all)
            .all(|table| table.entries.capacity() <= 2 * UNSAMPLED_ENTRIES_MAX)
    );
}

#[test]
fn one_heavy_call_gets_an_entry_in_a_full_table() {
    let load = Load::new(Instant::now());
    (0..5000).for_each(|at| call(&load, 1, 100 + at, "get", &format!("/{at}/x"), CALL_WORK));
    call(&load, 1, 1, "list", "/all/", 20_000_000);
    let first = report(&load, LoadGrouping::Client, 2).entries.remove(0);
    assert_eq!((first.client, first.key.as_deref()), (client(1), Some("/all/")));
}

#[test]
fn the_writer_of_a_prefix_is_the_client_with_the_most_bytes() {
    let load = Load::new(Instant::now());
    (0..9).for_each(|_| call(&load, 0, 1, "get", "/a/x", CALL_WORK));
    (0..3).for_each(|_| call(&load, 0, 2, "put", "/a/x", CALL_WORK));
    (0..5).for_each(|_| call(&load, 0, 3, "txn", "/b/x", CALL_WORK));
    let writer = |prefix: &str| {
        load.writer(prefix.as_bytes()).map(|it| format!("{} {}", it.prefix, it.client))
    };
    assert_eq!(writer("").unwrap(), "/b/ 0.0.0.3");
    assert_eq!(writer("/a/deeper/").unwrap(), "/a/ 0.0.0.2");
    assert_eq!(writer("/c/"), None);
    assert_eq!(load.busiest_prefix_and_client().unwrap().client, "0.0.0.1");
}
