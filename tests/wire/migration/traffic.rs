//! [`Traffic`]: clients that write, watch and keep a lease alive while members are swapped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use jiff::Timestamp;
use kat_proto::etcdserverpb::RangeRequest;
use parking_lot::Mutex;
use tonic::Status;

use super::api::{Api, ask, get, revision_of};
use crate::support::server::Server;
use crate::support::wait::until;

/// The pause between two writes of a client.
const PAUSE: Duration = Duration::from_millis(10);
/// The pause after an error, and between two renewals of the lease.
const RETRY: Duration = Duration::from_millis(100);

/// The lease that is kept alive, and its key.
const LEASE: i64 = 77;
const LEASE_SECONDS: i64 = 10;
const LEASED: &str = "kept alive";

/// The records of the clients.
#[derive(Default)]
struct Shared {
    is_over: AtomicBool,
    /// The revision of each acknowledged write.
    written: Mutex<BTreeMap<String, i64>>,
    /// Revision and key of each event, in the order of their arrival.
    events: Mutex<Vec<(i64, String)>>,
}

/// Running clients, which end with the value.
pub(super) struct Traffic {
    shared: Arc<Shared>,
    endpoints: Vec<String>,
    /// The number of acknowledged writes at each member.
    counts: Vec<Arc<AtomicUsize>>,
    /// The first revision that is watched, if there is a watcher.
    watched: Option<i64>,
    threads: Vec<JoinHandle<()>>,
}

impl Traffic {
    /// Starts a writer at each member. Each write has a key of its own, with this prefix.
    pub(super) fn write(members: &[Server], prefix: &'static str) -> Traffic {
        let mut traffic = Traffic {
            shared: Arc::default(),
            endpoints: members.iter().map(Server::endpoint).collect(),
            counts: members.iter().map(|_| Arc::default()).collect(),
            watched: None,
            threads: Vec::new(),
        };
        for (at, member) in members.iter().enumerate() {
            let (count, mut number) = (Arc::clone(&traffic.counts[at]), 0);
            traffic.spawn(vec![member.endpoint()], move |api, shared| {
                number += 1;
                let key = format!("{prefix}/{at}/{number}");
                let revision = api.write(&key, "value")?;
                shared.written.lock().insert(key, revision);
                count.fetch_add(1, Ordering::SeqCst);
                thread::park_timeout(PAUSE);
                Ok(())
            });
        }
        traffic
    }

    /// Starts writers, a watcher of all keys and the holder of a lease. The last two continue at
    /// another member when theirs fails.
    pub(super) fn write_watch_and_renew(members: &[Server]) -> Traffic {
        ask(&members[0], "a lease is granted", |api| {
            api.write_leased(LEASED, LEASE, LEASE_SECONDS)
        });
        let first = ask(&members[0], "the revision is read", Api::header).revision + 1;
        let mut traffic = Traffic::write(members, "rolling");
        traffic.watched = Some(first);
        let mut last = (Timestamp::now(), LEASE_SECONDS);
        traffic.spawn(traffic.endpoints.clone(), move |api, _| {
            thread::park_timeout(RETRY);
            let (renewed, now) = (api.keep_alive(LEASE), Timestamp::now());
            // If the lease expires, these lines show whether the client or the cluster was late.
            let ttl = renewed.inspect_err(|why| println!("{now} a renewal fails: {why}"))?;
            if ttl != last.1 || now.duration_since(last.0).as_secs() >= 2 {
                println!("{now} the lease has {ttl} s; the last response came at {}", last.0);
            }
            last = (now, ttl);
            Ok(())
        });
        traffic.spawn(traffic.endpoints.clone(), move |api, shared| {
            let next = shared.events.lock().last().map_or(first, |(revision, _)| revision + 1);
            let mut watch = api.watch(next)?;
            while !shared.is_over.load(Ordering::SeqCst) {
                let events = watch.events()?;
                shared.events.lock().extend(events.iter().map(|event| {
                    let key = &event.kv.as_ref().expect("an event has a key").key;
                    (revision_of(event), String::from_utf8_lossy(key).into_owned())
                }));
            }
            Ok(())
        });
        traffic
    }

    /// Starts a client that repeats a step. After an error it logs in at the next endpoint.
    fn spawn(
        &mut self,
        endpoints: Vec<String>,
        mut step: impl FnMut(&Api, &Shared) -> Result<(), Status> + Send + 'static,
    ) {
        let shared = Arc::clone(&self.shared);
        self.threads.push(thread::spawn(move || {
            let goes_on = || !shared.is_over.load(Ordering::SeqCst);
            for endpoint in endpoints.iter().cycle().take_while(|_| goes_on()) {
                if let Ok(api) = Api::root(endpoint) {
                    while goes_on() && step(&api, &shared).is_ok() {}
                }
                thread::park_timeout(RETRY);
            }
        }));
    }

    /// Waits until each member has acknowledged so many more writes.
    pub(super) fn await_writes(&self, more: usize) {
        let before: Vec<_> = self.counts.iter().map(|it| it.load(Ordering::SeqCst)).collect();
        for ((count, before), endpoint) in self.counts.iter().zip(before).zip(&self.endpoints) {
            let has_written = || (count.load(Ordering::SeqCst) >= before + more).then_some(());
            until(&format!("{endpoint} acknowledges writes"), has_written);
        }
    }

    /// Waits until the watcher has every write that is acknowledged now, and returns the revision
    /// of the last.
    pub(super) fn await_events(&self) -> i64 {
        let last = *self.shared.written.lock().values().max().expect("clients have written");
        until("the watcher has all events", || {
            self.shared.events.lock().last().filter(|(revision, _)| *revision >= last).map(drop)
        });
        last
    }

    /// Ends the clients, and returns the revision of each acknowledged write.
    pub(super) fn end(&mut self) -> BTreeMap<String, i64> {
        self.shared.is_over.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
        self.shared.written.lock().clone()
    }

    /// Ends the clients. Fails unless the lease lives, no write is lost, and the watcher has
    /// received every revision once and in order.
    pub(super) fn check(mut self, member: &Server) {
        let last = self.await_events();
        let leased = ask(member, "the leased key is read", |api| api.read(LEASED));
        assert!(leased.is_some(), "the lease has expired although it was renewed");
        let written = self.end();
        assert_kept(member, &written);
        let (events, mut seen) = (self.shared.events.lock(), BTreeSet::new());
        let mut before = self.watched.expect("there is a watcher") - 1;
        for (revision, key) in events.iter() {
            assert!([before, before + 1].contains(revision), "event {revision} follows {before}");
            assert!(seen.insert((*revision, key)), "event {revision} of {key} came twice");
            before = *revision;
        }
        for (key, revision) in written.iter().filter(|(_, revision)| **revision <= last) {
            assert!(seen.contains(&(*revision, key)), "no event {revision} of {key}");
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
    }
}

/// Fails unless a member has each acknowledged write, at its revision.
pub(super) fn assert_kept(member: &Server, written: &BTreeMap<String, i64>) {
    let all = RangeRequest { range_end: "\0".into(), ..get("\0") };
    let kvs = ask(member, "all keys are read", |api| api.range(all.clone())).kvs;
    let found: BTreeMap<_, _> = kvs.iter().map(|kv| (&kv.key[..], kv.mod_revision)).collect();
    for (key, revision) in written {
        assert_eq!(found.get(key.as_bytes()), Some(revision), "{key} at {}", member.endpoint());
    }
}
