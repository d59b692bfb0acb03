//! [`Volume`]: the log and the stores of a member, and the ways to damage them.

use std::ops::ControlFlow;
use std::sync::Arc;

use kat_core::consensus;
use kat_core::engine::{
    Batch, Engine, Family, Generations as _, Memory, MemoryGenerations, Options,
};
use kat_core::replica::repair::{self, Fault};
use kat_core::replica::{self, Engines, Identity};
use kat_core::store::{self, Genesis};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::{LogIndex, Term};

use crate::rng::Rng;

/// Engines in memory. A clone has the same engines.
#[derive(Clone)]
pub struct Volume {
    /// The raft log.
    pub log: Arc<Memory>,
    /// The stores.
    pub states: Arc<MemoryGenerations>,
}

impl Volume {
    /// An empty volume.
    pub fn new() -> Volume {
        let log = Memory::new(Options { families: consensus::FAMILIES, wal: true });
        Volume { log: Arc::new(log), states: Arc::new(MemoryGenerations::new(store::ENGINE)) }
    }

    /// The volume of a new member, whose log begins after an entry.
    pub fn of_member(
        identity: Identity,
        members: Vec<Member>,
        (index, term): (LogIndex, Term),
    ) -> Volume {
        let (volume, cluster) = (Volume::new(), identity.cluster);
        let genesis = Genesis { cluster, members, index, term };
        replica::found(&volume.engines(), identity, &genesis).expect("memory has engines");
        volume
    }

    /// For a member to open.
    pub fn engines(&self) -> Engines {
        Engines { log: self.log.clone(), states: self.states.clone() }
    }

    /// Returns the generation of the store that the log names, unless the log is damaged.
    pub fn generation(&self) -> Option<u64> {
        consensus::generation(&*self.log).ok()
    }

    /// Returns a generation of the store, if it exists.
    pub fn store(&self, generation: u64) -> Option<Arc<dyn Engine>> {
        self.states.exists(generation).then(|| self.states.open(generation).ok())?
    }

    /// Returns the last entry of an intact log.
    pub fn last(&self) -> (LogIndex, Term) {
        consensus::last_entry(&*self.log).expect("the log is intact")
    }

    /// Copies an intact volume, as a snapshot of its file system would.
    pub fn copy(&self) -> Volume {
        let (copy, generation) = (Volume::new(), self.generation().expect("the log is intact"));
        let [from, to] = [self, &copy].map(|it| it.states.open(generation).expect("in memory"));
        copy_rows(&*from, &*to, store::ENGINE.families);
        copy_rows(&*self.log, &*copy.log, consensus::FAMILIES);
        copy
    }

    /// Returns the entry after which the log begins, unless it is damaged.
    pub fn cut(&self) -> Option<LogIndex> {
        repair::intact(&self.engines().log).ok().map(|log| log.cut)
    }

    /// Damages the store or the log of a member that is down, so that it does not start.
    pub fn damage(&self, fault: Fault, rng: &mut Rng) {
        let generation = consensus::generation(&*self.log).expect("the log is intact");
        let (engine, families) = match fault {
            Fault::Store if rng.chance(300) => return self.states.remove(generation),
            Fault::Store => {
                (self.states.open(generation).expect("it exists"), &store::ENGINE.families[..6])
            }
            Fault::Log => (self.engines().log, consensus::FAMILIES),
        };
        // The entries or the revisions, and else the single numbers.
        let families = [0, families.len() - 1].map(|at| Family(u8::try_from(at).expect("few")));
        let mut batch = Batch::default();
        for family in &families[rng.place(2)..] {
            if batch.is_empty() {
                engine.scan(*family, &[], None, &mut |key, _| {
                    batch.put(*family, key, &[0xff]);
                    ControlFlow::Continue(())
                });
            }
        }
        engine.write(batch);
        engine.flush();
    }

    /// The power goes.
    pub fn crash(&self, rng: &mut Rng) {
        // Of what was never synced sometimes all is there as well, or a part.
        let roll = rng.place(1000);
        self.log.tear(if roll < 300 { usize::MAX } else { roll % 3 });
        self.states.crash();
    }
}

fn copy_rows(from: &dyn Engine, to: &dyn Engine, families: &[&str]) {
    let mut batch = Batch::default();
    for family in (0..).map(Family).take(families.len()) {
        from.scan(family, &[], None, &mut |key, value| {
            batch.put(family, key, value);
            ControlFlow::Continue(())
        });
    }
    to.write(batch);
    to.flush();
}
