//! An archive that shares a small disk with its store, whose values do not compress.
//!
//! Steady updates must never make the archive fall behind. After foreign files, restarts and
//! damaged bases, it must catch up by itself, or after the operator has freed what it asks for.
//! The disk checks that a readable base remains, and that the store keeps half of its reserve.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use kat_archive::{Archive, Entry, Error, Fault, Host, Name, Settings, SkipAhead, Storage, Upload};
use kat_archive::{RestoreTarget, Work, Writer, restore};
use kat_core::engine::Space;
use kat_core::replica::Clock;
use kat_core::store::examine_snapshot;
use parking_lot::Mutex;

use super::cluster::{Cluster, Keys, Machine};
use super::world::{BEGIN, World};
use crate::rng::Rng;
use crate::sum::Sum;

const KEYS: usize = 12;
const VALUE_BYTES: usize = 16 << 10;
const ROUNDS: usize = 6;

struct Disk {
    machine: Arc<Machine>,
    total: u64,
    /// The free bytes that a new object must leave.
    floor: Arc<AtomicU64>,
    files: Mutex<Files>,
}

#[derive(Default)]
struct Files {
    objects: BTreeMap<String, Bytes>,
    damaged: BTreeSet<String>,
    damages_next_base: bool,
    /// The bytes of the store, and of other programs.
    store: u64,
    foreign: u64,
    sum: Sum,
}

struct Put<'a>(&'a Disk, String, Vec<u8>);

struct Run {
    disk: Arc<Disk>,
    archive: Archive,
    cluster: Cluster,
    writer: Option<Writer>,
    has_quorum: bool,
    rng: Rng,
}

/// Runs a seed, and returns what has happened.
pub fn run_on_small_disk(seed: u64) -> Result<Sum, String> {
    let mut run = Run::new(seed);
    run.catch_up().map_err(|why| format!("at the start: {why}"))?;
    for _ in 0..60 {
        run.update().map_err(|why| format!("under steady updates: {why}"))?;
        let writer = run.writer.as_ref().expect("it has taken a turn");
        assert!(writer.is_whole(), "steady updates have left a gap");
    }
    for _ in 0..ROUNDS {
        run.suffer_accidents();
        if run.rng.chance(400) {
            run.disk.files.lock().foreign = 0;
        }
        if let Err(why) = run.catch_up() {
            run.follow(&why).map_err(|why| format!("{why}; {}", run.describe()))?;
            run.catch_up()
                .map_err(|again| format!("after `{}`: {again}; {}", why.fix, run.describe()))?;
        }
        run.check_restore();
    }
    Ok(run.disk.files.lock().sum.clone())
}

#[test]
fn the_newest_changes_stay_until_a_base_can_follow() {
    let mut run = Run::new(1);
    run.catch_up().unwrap();
    let deletions = |run: &Run| run.disk.files.lock().sum.repairs.clone();
    run.has_quorum = false;
    (0..80).for_each(|_| drop(run.update()));
    assert!(deletions(&run).is_empty(), "without a quorum: {}", run.describe());

    let replica = run.cluster.replica(0);
    replica.set_known_damage(replica.store_generation(), Some("a value".to_owned()));
    run.has_quorum = true;
    assert!(run.catch_up().is_err());
    assert!(deletions(&run).is_empty(), "with a damaged store: {}", run.describe());

    replica.set_known_damage(replica.store_generation(), None);
    run.catch_up().unwrap();
    assert!(deletions(&run).contains_key("changes trimmed"));
    run.check_restore();
}

#[test]
fn another_program_that_fills_the_disk_costs_no_object() {
    let mut run = Run::new(1);
    run.catch_up().unwrap();
    (0..KEYS / 2).for_each(|_| run.update().unwrap());
    let objects = |run: &Run| BTreeSet::from_iter(run.disk.files.lock().objects.keys().cloned());
    let before = objects(&run);

    for _ in 0..60 {
        let mut files = run.disk.files.lock();
        files.foreign += files.free(run.disk.total);
        drop(files);
        assert!(run.update().is_err(), "the archive pauses");
    }
    assert_eq!(objects(&run), before);

    run.disk.files.lock().foreign = 0;
    run.catch_up().unwrap();
    run.check_restore();
}

#[test]
fn the_archive_stops_growing_after_its_retention_also_on_a_large_disk() {
    const UPDATES_PER_WEEK: i64 = 28;
    let mut run = Run::on_disk(1, 1000);
    run.catch_up().unwrap();
    let mut week = || {
        let sizes = (0..UPDATES_PER_WEEK).map(|_| {
            run.disk.machine.truth.fetch_add(7 * 86_400_000 / UPDATES_PER_WEEK, Ordering::Relaxed);
            run.update().unwrap();
            (0..3).for_each(|_| run.turn().unwrap());
            run.disk.files.lock().objects.values().map(Bytes::len).sum::<usize>()
        });
        sizes.max().unwrap()
    };
    let peaks = [(); 6].map(|()| week());
    assert!(peaks[5] <= peaks[2] / 4 * 5, "{peaks:?}");
    run.check_restore();
}

impl Run {
    fn new(seed: u64) -> Run {
        Run::on_disk(seed, 1)
    }

    /// Begins a run on a disk of `scale` times the size that the manual asks for.
    fn on_disk(seed: u64, scale: u64) -> Run {
        let (mut rng, truth) = (Rng::new(seed), Arc::new(AtomicI64::new(BEGIN)));
        let mut cluster = Cluster::new(1, &truth, None, rng.fork());
        (0..KEYS).for_each(|key| cluster.overwrite(key, VALUE_BYTES));
        let store = cluster.replica(0).reader().stored_bytes();
        let settings = Settings::parse(["./unused", "", "", ""]).ok().flatten().expect("valid");
        let mut archive = Archive::open(&settings, <_>::default()).expect("it needs no key");
        let disk = Arc::new(Disk {
            machine: Arc::clone(&cluster.machines[0]),
            // The manual asks for six times the store.
            total: scale * store * rng.between(60, 90) / 10,
            floor: Arc::clone(&archive.reserve),
            files: Mutex::new(Files { store: store * rng.between(10, 15) / 10, ..<_>::default() }),
        });
        (archive.storage, archive.host) = (disk.clone(), disk.clone());
        Run { disk, archive, cluster, writer: None, has_quorum: true, rng }
    }

    fn turn(&mut self) -> Result<(), Error> {
        self.disk.machine.truth.fetch_add(5000, Ordering::Relaxed);
        let (archive, replica) = (self.archive.clone(), self.cluster.replica(0));
        let new = || Writer::new(archive, replica, &World::scratch().directory, None, false);
        let writer = self.writer.get_or_insert_with(new);
        writer.survey(false)?;
        let outcome = writer.turn(self.has_quorum);
        if !writer.is_writing_base() {
            return outcome;
        }
        // Only a survey collects a base, so this turn finds one on the disk that is still running.
        outcome.and(writer.turn(self.has_quorum))
    }

    fn update(&mut self) -> Result<(), Error> {
        self.cluster.overwrite(self.rng.place(KEYS), VALUE_BYTES);
        self.turn()
    }

    fn suffer_accidents(&mut self) {
        for _ in 0..self.rng.between(5, 25) {
            let (mut files, total) = (self.disk.files.lock(), self.disk.total);
            match self.rng.place(12) {
                0 | 1 => {
                    let available = files.free(total) + files.foreign;
                    files.foreign = available.saturating_sub(self.rng.between(0, total / 2));
                }
                2 => files.damages_next_base = true,
                3 => self.writer = None,
                _ => {}
            }
            drop(files);
            self.update().ok();
        }
        self.disk.files.lock().damages_next_base = false;
    }

    /// Takes the turns of five minutes, and returns the outcome of the last one.
    fn catch_up(&mut self) -> Result<(), Error> {
        (0..60).for_each(|_| drop(self.turn()));
        self.turn()?;
        let restorable = self.writer.as_ref().and_then(Writer::restorable);
        assert_eq!(restorable, Some(self.cluster.replica(0).reader().revision()));
        Ok(())
    }

    /// Frees exactly the space that an error asks for.
    fn follow(&self, why: &Error) -> Result<(), String> {
        let amount = why.fix.split(' ').nth(1).unwrap_or_default();
        let units = [("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];
        let bytes = units.into_iter().find_map(|(unit, factor)| {
            let number = amount.strip_suffix(unit)?;
            let tenths = if number.contains('.') { 1 } else { 10 };
            Some(number.replace('.', "").parse::<u64>().ok()? * tenths * factor / 10)
        });
        let bytes = bytes.ok_or_else(|| format!("no amount is named: {why:?}"))?;
        let mut files = self.disk.files.lock();
        assert!(files.foreign > 0, "the archive needs help on a disk of its own: {why:?}");
        files.foreign = files.foreign.saturating_sub(bytes);
        files.count("advice followed");
        Ok(())
    }

    fn describe(&self) -> String {
        let (files, total) = (self.disk.files.lock(), self.disk.total);
        let objects: Vec<_> = files.objects.iter().map(|(name, it)| (name, it.len())).collect();
        let store = self.cluster.replica(0).reader().stored_bytes();
        format!("store {store}, {} of {total} free, objects {objects:?}", files.free(total))
    }

    fn check_restore(&self) {
        let all = self.archive.timelines().expect("the disk lists");
        let point = RestoreTarget::default().find(&self.archive, &all).expect("it has caught up");
        let (mut file, mut keys) = (tempfile::tempfile().expect("there is room"), Keys::new());
        if let Err(why) = restore(&self.archive, &all, point, &World::scratch(), &mut file) {
            // The daily verification finds a damaged base that has replaced no other one.
            let damaged = &self.disk.files.lock().damaged;
            return assert!(damaged.iter().any(|name| why.what.contains(name)), "{why}");
        }
        let examined = examine_snapshot(&file, &mut |kv| {
            keys.insert(kv.key.to_vec(), (kv.value.to_vec(), kv.lease));
        });
        examined.expect("a restore writes a whole snapshot");
        assert!(self.cluster.record.values().next_back().is_some_and(|(_, last)| *last == keys));
    }
}

impl Files {
    fn free(&self, total: u64) -> u64 {
        let archived: usize = self.objects.values().map(Bytes::len).sum();
        total.saturating_sub(self.store + self.foreign + archived as u64)
    }

    fn readable_bases(&self) -> usize {
        let is_whole = |name: &&String| {
            let state = name.replace("/base-", "/state-").replace(".db.", ".");
            name.contains("/base-") && self.objects.contains_key(&state)
        };
        self.objects.keys().filter(is_whole).filter(|name| !self.damaged.contains(*name)).count()
    }

    fn count(&mut self, event: &str) {
        *self.sum.repairs.entry(event.to_owned()).or_default() += 1;
    }
}

impl Clock for Disk {
    fn now(&self) -> Duration {
        self.machine.now()
    }

    fn time(&self) -> Duration {
        self.machine.time()
    }
}

impl Host for Disk {
    fn spawn(&self, name: &str, work: Work) -> io::Result<Option<JoinHandle<()>>> {
        self.machine.spawn(name, work)
    }

    fn shared_disk(&self, _: &Path, _: &Path) -> Option<Space> {
        Some(Space { total: self.total, free: self.files.lock().free(self.total) })
    }
}

impl Storage for Disk {
    fn list(&self, _: &mut SkipAhead<'_>) -> Result<Vec<Entry>, Error> {
        let entry = |(name, bytes): (&String, &Bytes)| Entry {
            name: Name::parse(name).expect("the archive has written it"),
            bytes: bytes.len() as u64,
        };
        Ok(self.files.lock().objects.iter().map(entry).collect())
    }

    fn has_objects(&self) -> Result<bool, Error> {
        Ok(!self.files.lock().objects.is_empty())
    }

    fn open(&self, entry: &Entry) -> Result<Box<dyn Read + '_>, Error> {
        Ok(Box::new(io::Cursor::new(self.read_all(&[entry])?.remove(0))))
    }

    fn read_all(&self, entries: &[&Entry]) -> Result<Vec<Bytes>, Error> {
        let files = self.files.lock();
        let read = |entry: &&Entry| files.objects.get(&entry.name.to_string()).cloned();
        let all: Option<_> = entries.iter().map(read).collect();
        all.ok_or_else(|| Fault::Damaged.error("it is gone", ""))
    }

    fn create(&self, name: &Name) -> Result<Box<dyn Upload + '_>, Error> {
        Ok(Box::new(Put(self, name.to_string(), Vec::new())))
    }

    fn delete(&self, names: &[Name]) -> Result<(), Error> {
        let mut files = self.files.lock();
        let (free, bases) = (files.free(self.total), files.readable_bases());
        names.iter().for_each(|name| drop(files.objects.remove(&name.to_string())));
        match files.readable_bases() {
            _ if names.is_empty() => {}
            0 if bases > 0 => panic!("the last base goes, with {free} bytes free"),
            left if left < bases => files.count("bases replaced"),
            _ => files.count("changes trimmed"),
        }
        Ok(())
    }
}

impl Write for Put<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.2.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Put<'_> {
    fn finish(self: Box<Self>) -> Result<u64, Error> {
        let Put(disk, name, mut bytes) = *self;
        let (mut files, size) = (disk.files.lock(), bytes.len() as u64);
        if files.free(disk.total) < disk.floor.load(Ordering::Relaxed) + size {
            return Err(Fault::Full.error("the object does not fit", ""));
        }
        if name.contains("/base-") && std::mem::take(&mut files.damages_next_base) {
            *bytes.last_mut().expect("a frame ends with its checksum") ^= 1;
            files.damaged.insert(name.clone());
            files.count("bases damaged");
        }
        files.objects.insert(name, bytes.into());
        assert!(files.free(disk.total) >= disk.total / 6, "the store has lost half its reserve");
        Ok(size)
    }
}
