//! [`World`]: clusters that share a bucket, their writers, and the accidents of one seed.
//!
//! The first cluster is the production. Others are restored from the archive, for a trial or in
//! its place, or begin empty by accident.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use kat_archive::verify::{self, ExpectedState};
use kat_archive::{
    Archive, Error, Fault, Host, Location, RestoreTarget, Scratch, Settings, Writer,
};
use parking_lot::Mutex;

use super::bucket::{Bucket, Contents, RETENTION_DAYS};
use super::cluster::{Cluster, Machine};
use crate::rng::Rng;
use crate::sum::Sum;

/// The true time at the beginning.
pub const BEGIN: i64 = 1_800_000_000_000;
/// An hour, in milliseconds.
pub const HOUR: i64 = 3_600_000;
const MONTH: i64 = 720 * HOUR;
const STEPS: usize = 120;

/// A cluster, and the writer of each member.
pub struct Deployment {
    /// The members.
    pub cluster: Arc<Mutex<Cluster>>,
    /// Their writers, from the first turn of each process on.
    pub writers: Vec<Option<Writer>>,
    /// Whether its machines are there.
    pub runs: bool,
    /// The number of timelines in the bucket at its last complete turn with a listing.
    pub has_seen: usize,
}

/// Everything of one seed.
pub struct World {
    /// The generator of the accidents.
    pub rng: Rng,
    /// The true time.
    pub truth: Arc<AtomicI64>,
    /// The bucket.
    pub contents: Arc<Mutex<Contents>>,
    /// The clusters in the order of their beginning.
    pub deployments: Vec<Deployment>,
    /// The deployment that has written each timeline.
    pub owners: BTreeMap<String, usize>,
    /// Whether an object was lost or changed, which no member may know yet.
    pub has_unseen_damage: bool,
    /// Whether any clock has been wrong.
    pub had_wrong_clock: bool,
    /// The counts of what has happened.
    pub sum: Sum,
    size: usize,
    all_write: bool,
    trace: Vec<String>,
}

/// Runs a seed, and returns what has happened.
pub fn run(seed: u64) -> (Vec<String>, Result<Sum, String>) {
    let (mut rng, truth) = (Rng::new(seed), Arc::new(AtomicI64::new(BEGIN)));
    let (page, objects) = ([3, 8, 1000][rng.place(3)], BTreeMap::new());
    let contents =
        Contents { objects, refusals: Some(0), expired: 0, early: None, rng: rng.fork(), page };
    let mut world = World {
        size: [1, 3, 3][rng.place(3)],
        all_write: rng.chance(300),
        rng,
        truth,
        contents: Arc::new(Mutex::new(contents)),
        deployments: Vec::new(),
        owners: BTreeMap::new(),
        has_unseen_damage: false,
        had_wrong_clock: false,
        sum: Sum::default(),
        trace: Vec::new(),
    };
    let outcome = world.live();
    world.trace.extend(world.contents.lock().objects.keys().cloned());
    *world.sum.repairs.entry("expired".to_owned()).or_default() += world.contents.lock().expired;
    (world.trace, outcome.map(|()| world.sum))
}

impl World {
    fn live(&mut self) -> Result<(), String> {
        // Each kind of accident is absent from a third of the seeds.
        let kinds: Vec<_> = (0..20).filter(|kind| *kind < 12 || self.rng.chance(667)).collect();
        self.deploy(None);
        (0..3).for_each(|_| self.deployments[0].cluster.lock().put());
        self.catch_up(0)?;
        for _ in 0..STEPS {
            let running: Vec<_> =
                (0..self.deployments.len()).filter(|it| self.deployments[*it].runs).collect();
            let (deployment, member) =
                (running[self.rng.place(running.len())], self.rng.place(self.size));
            let kind = kinds[self.rng.place(kinds.len())];
            self.pass(20_000);
            self.trace.push(format!(
                "{}: deployment {deployment}, member {member}, kind {kind}",
                self.now()
            ));
            self.happen(kind, deployment, member)?;
        }
        let running: Vec<_> =
            (0..self.deployments.len()).filter(|it| self.deployments[*it].runs).collect();
        for deployment in running {
            self.catch_up(deployment)?;
            self.check(deployment, usize::MAX)?;
        }
        self.check_default()
    }

    fn happen(&mut self, kind: usize, deployment: usize, member: usize) -> Result<(), String> {
        let cluster = Arc::clone(&self.deployments[deployment].cluster);
        match kind {
            0..=5 => cluster.lock().write(),
            6..=9 => _ = self.turn(deployment, false)?,
            10 => self.check_next_base(deployment)?,
            11 if self.rng.chance(400) => self.check(deployment, 4)?,
            11 => _ = self.verify(deployment, member, false),
            12 => cluster.lock().transfer(member),
            13 if self.rng.chance(500) => {
                self.deployments[deployment].writers[member] = None;
                cluster.lock().restart(member);
            }
            14 => {
                let (offset, is_all) =
                    ([-MONTH, 0, 0, MONTH][self.rng.place(4)], self.rng.chance(500));
                let machines = cluster.lock().machines.clone();
                let chosen = if is_all { &machines[..] } else { &machines[member..=member] };
                chosen.iter().for_each(|it| it.offset.store(offset, Ordering::Relaxed));
                self.had_wrong_clock |= offset != 0;
            }
            15 => self.contents.lock().refusals = Some([0, 0, 100, 1000][self.rng.place(4)]),
            16 if self.rng.chance(300) => self.damage(),
            17 if self.deployments.len() < 3 && self.rng.chance(200) => self.restore(deployment)?,
            18 if self.rng.chance(200) => self.start_stranger()?,
            19 => self.check_default()?,
            _ => {}
        }
        Ok(())
    }

    /// The true time.
    pub fn now(&self) -> i64 {
        self.truth.load(Ordering::Relaxed)
    }

    fn pass(&mut self, most: u64) {
        self.truth.fetch_add(self.rng.between(1, most).cast_signed(), Ordering::Relaxed);
    }

    /// Counts an event.
    pub fn count(&mut self, event: &str) {
        *self.sum.repairs.entry(event.to_owned()).or_default() += 1;
    }

    /// The place for temporary files.
    pub fn scratch() -> Scratch {
        Scratch { directory: std::env::temp_dir(), reserve: 0 }
    }

    /// Opens the archive on a member; or for the operator, with the true time and no fault.
    pub fn archive(&self, on: Option<(usize, usize)>) -> Archive {
        let days = RETENTION_DAYS.to_string();
        let settings = Settings::parse(["./unused", "", "", &days]).ok().flatten().expect("valid");
        let mut archive = Archive::open(&settings, <_>::default()).expect("it needs no key");
        let (contents, truth) = (Arc::clone(&self.contents), Arc::clone(&self.truth));
        let host: Arc<dyn Host> = match on {
            Some((deployment, member)) => {
                self.deployments[deployment].cluster.lock().machines[member].clone()
            }
            None => Arc::new(Machine { truth: Arc::clone(&truth), offset: AtomicI64::new(0) }),
        };
        let cluster = on.map(|(deployment, _)| Arc::clone(&self.deployments[deployment].cluster));
        archive.settings.location = Location::Bucket { name: "b".into(), prefix: String::new() };
        (archive.storage, archive.host) = (Arc::new(Bucket { contents, truth, cluster }), host);
        archive
    }

    fn deploy(&mut self, from: Option<&std::fs::File>) -> usize {
        let cluster = Cluster::new(self.size, &self.truth, from, self.rng.fork());
        let (cluster, writers) = (Arc::new(Mutex::new(cluster)), (0..self.size).map(|_| None));
        self.deployments.push(Deployment {
            cluster,
            writers: writers.collect(),
            runs: true,
            has_seen: 0,
        });
        self.deployments.len() - 1
    }

    /// The member whose status counts.
    pub fn leader(&self, deployment: usize) -> usize {
        self.deployments[deployment].cluster.lock().leader().expect("the cluster has settled")
    }

    /// Gives each member of a deployment a turn, the leader last, and returns the leader's outcome.
    pub fn turn(&mut self, deployment: usize, lists: bool) -> Result<Result<(), Error>, String> {
        let (leader, mut outcome) = (self.leader(deployment), Ok(()));
        for member in (0..self.size).filter(|it| *it != leader).chain([leader]) {
            let (archive, replica) = (
                self.archive(Some((deployment, member))),
                self.deployments[deployment].cluster.lock().replica(member),
            );
            let new = || Writer::new(archive, replica, &World::scratch().directory, None, false);
            let writer = self.deployments[deployment].writers[member].get_or_insert_with(new);
            if member != leader && !self.all_write {
                writer.resign();
                continue;
            }
            outcome = writer.survey(lists).and_then(|()| writer.turn(true));
            self.trace.push(format!("  turn of {member}: {outcome:?}"));
            self.contents.lock().early.clone().map_or(Ok(()), Err)?;
            let name = writer.timeline().map(|it| it.name.to_string());
            if name.is_some_and(|name| *self.owners.entry(name).or_insert(deployment) != deployment)
            {
                return Err(format!("deployment {deployment} writes to the timeline of another"));
            }
        }
        Ok(outcome)
    }

    /// Runs work while the bucket has no faults, and no client writes.
    pub fn in_calm<T>(&mut self, work: impl FnOnce(&mut World) -> T) -> T {
        let refusals = self.contents.lock().refusals.take();
        let done = work(self);
        self.contents.lock().refusals = refusals;
        done
    }

    /// Takes turns until the newest state can be restored.
    pub fn catch_up(&mut self, deployment: usize) -> Result<(), String> {
        self.in_calm(|world| {
            for round in 0..8 {
                let outcome = world.turn(deployment, true)?;
                let writer =
                    world.deployments[deployment].writers[world.leader(deployment)].as_ref();
                let is_done = writer.is_some_and(|it| it.is_whole() && !it.is_writing_base());
                if round > 0 && outcome.is_ok() && is_done {
                    world.deployments[deployment].has_seen = world.owners.len();
                    return Ok(());
                }
                // A base may wait for its turn.
                world.truth.fetch_add(if round > 2 { HOUR } else { 5000 }, Ordering::Relaxed);
            }
            Err(format!("the archive of deployment {deployment} does not recover"))
        })
    }

    /// Has a member verify the archive.
    pub fn verify(
        &mut self,
        deployment: usize,
        member: usize,
        all: bool,
    ) -> Option<Result<(), Error>> {
        let reader = self.deployments[deployment].cluster.lock().replica(member).reader().clone();
        let before = reader.cut();
        self.turn(deployment, false).ok()?.ok()?;
        let writer = self.deployments[deployment].writers[self.leader(deployment)].as_ref()?;
        let summary =
            writer.timeline().filter(|_| writer.is_whole() || !writer.is_writing_base())?;
        let summary = summary.summary();
        let (timeline, revision) = (&*summary.timeline, summary.revision);
        let expected = ExpectedState { reader: &reader, before: &before, timeline, revision };
        let archive = self.archive(Some((deployment, member)));
        let outcome = verify::against(&archive, &expected, &World::scratch(), all).map(drop);
        self.trace.push(format!("  verification: {outcome:?}"));
        Some(outcome)
    }

    /// Loses an object, or changes a byte of it.
    fn damage(&mut self) {
        let objects = &mut self.contents.lock().objects;
        let kinds = ["/base-", "/state-", "/changes-"];
        let names = objects.keys().filter(|name| kinds.iter().any(|kind| name.contains(kind)));
        let names: Vec<_> = names.cloned().collect();
        let name = names[self.rng.place(names.len())].clone();
        let (bytes, began) = objects.remove(&name).expect("it is listed");
        self.trace.push(format!("  damaged: {name}"));
        if self.rng.chance(500) {
            let mut bytes = bytes.to_vec();
            *bytes.last_mut().expect("a frame ends with its checksum") ^= 1 << self.rng.place(8);
            objects.insert(name, (bytes.into(), began));
        }
        self.has_unseen_damage = true;
    }

    /// Restores the timeline of a deployment to a new cluster: for a trial, or because it is lost.
    fn restore(&mut self, deployment: usize) -> Result<(), String> {
        let archive = self.archive(None);
        let all = archive.timelines().map_err(|why| why.what)?;
        let timeline =
            self.owners.iter().rfind(|(_, owner)| **owner == deployment).map(|it| it.0.clone());
        let mut file = tempfile::tempfile().expect("there is a temporary directory");
        let point = RestoreTarget { moment: None, timeline }.find(&archive, &all);
        let scratch = World::scratch();
        if point
            .and_then(|it| kat_archive::restore(&archive, &all, it, &scratch, &mut file))
            .is_ok()
        {
            self.deployments[deployment].runs = self.rng.chance(500);
            self.deploy(Some(&file));
            self.count("restores");
        }
        Ok(())
    }

    /// Starts an empty cluster that could not look at the archive.
    fn start_stranger(&mut self) -> Result<(), String> {
        let deployment = self.deploy(None);
        self.deployments[deployment].cluster.lock().put();
        let before = self.contents.lock().objects.clone();
        let outcome = self.in_calm(|world| world.turn(deployment, true))?;
        self.deployments.pop();
        let is_refused = outcome.is_err_and(|why| why.fault == Fault::Unsafe);
        if !is_refused || self.contents.lock().objects != before {
            return Err("an empty cluster writes to the archive of another".to_owned());
        }
        self.count("strangers refused");
        Ok(())
    }
}
