//! [`Process`]: one run of the program on a machine. Dropping it crashes every procedure at the
//! `await` at which it stands.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt as _, StreamExt as _};
use kat_core::replica::{self, History, MemberParts, Options, Replica};
use kat_core::store::{Caller, Request};
use kat_proto::ids::MemberId;
use kat_proto::kat::log::MemberAttributes;
use kat_proto::report::{Kind, Report};
use kat_upkeep::corruption::{self, CheckIntervals};
use kat_upkeep::old_cluster::{Sender, is_old};
use kat_upkeep::repair::{self, Repairer, Setup};
use kat_upkeep::scrub::{self, Arguments, Scrubs};
use kat_upkeep::{Beacon, Host as _, MemberPath, StatefulSet, WaitReason, replacement, scale};
use parking_lot::Mutex;

use super::kubernetes;
use super::machine::Machine;
use super::port::{Port, Switch};
use crate::requests;

const PAUSE_MAX: Duration = Duration::from_millis(200);

/// A process with its tasks.
pub struct Process {
    port: Arc<Port>,
    tasks: BoxFuture<'static, ()>,
    woken: Arc<Woken>,
    stages: Arc<Mutex<Vec<Stage>>>,
}

/// A step in the life of a process, on which the world has to act.
pub enum Stage {
    /// Its member is open.
    Opened(Box<MemberParts>),
    /// Its start has failed.
    Refused(Report),
    /// Its member has to stop.
    Closing(Report),
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Opened(Box<MemberParts>);

impl AsRef<Replica> for Opened {
    fn as_ref(&self) -> &Replica {
        &self.0.replica
    }
}

impl Process {
    /// Starts the program. `checks` are etcd's comparisons of hashes.
    pub fn start(
        machine: &Arc<Machine>,
        switch: &Arc<Switch>,
        (setup, set): (Setup, Option<StatefulSet>),
        options: Options,
        checks: CheckIntervals,
    ) -> Process {
        let secret = u128::from(machine.state().rng.next_u64()).to_be_bytes();
        let (tasks, spawned) = mpsc::unbounded();
        let port = Arc::new(Port {
            machine: machine.clone(),
            switch: switch.clone(),
            beacon: Beacon::new(machine.clock.clone(), secret),
            repairer: Repairer::new(machine.clone(), setup),
            open: OnceLock::new(),
            tasks,
        });
        if let Some(set) = set {
            port.beacon.statefulset.get_or_init(|| set.into());
        }
        switch.ports.lock().insert(machine.url.clone(), Arc::downgrade(&port));
        let stages = Arc::default();
        port.spawn(run(port.clone(), options, checks, Arc::clone(&stages)));
        let tasks = spawned.for_each_concurrent(None, |task| task).boxed();
        Process { port, tasks, woken: Arc::new(Woken(true.into())), stages }
    }

    /// Runs the tasks until all of them wait; `None` if none was ready.
    pub fn step(&mut self) -> Option<Vec<Stage>> {
        self.woken.0.load(Ordering::Relaxed).then_some(())?;
        let waker = Waker::from(self.woken.clone());
        while self.woken.0.swap(false, Ordering::Relaxed) {
            assert!(self.tasks.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
        }
        Some(std::mem::take(&mut self.stages.lock()))
    }

    /// Returns its repairs.
    pub fn repairer(&self) -> &Repairer {
        &self.port.repairer
    }

    /// Describes its state, for a failed run.
    pub fn describe(&self) -> String {
        let scrubs = self.port.open.get().map(|(_, scrubs)| scrubs.standing());
        let (state, obstacle) = (self.port.beacon.state(), self.repairer().obstacle());
        format!("{state:?} {obstacle:?} {:?} {scrubs:?}", self.wait())
    }

    /// Returns the reason for which a pod waits.
    pub fn wait(&self) -> Option<WaitReason> {
        self.port.beacon.statefulset.get()?.wait()
    }

    /// Sends SIGTERM to a pod whose member is open.
    pub fn terminate(&self) {
        let (port, stages) = (self.port.clone(), self.stages.clone());
        self.port.spawn(async move {
            let (set, replica) = (port.beacon.statefulset.get(), port.replica());
            let (set, replica) = set.zip(replica.ok()).expect("the pod is open");
            scale::await_stop(set, &*port, replica, || ()).await;
            replica.hand_over().await;
            stages.lock().push(Stage::Closing(Kind::INTERRUPTED.report("SIGTERM", "")));
        });
    }

    /// Does what `kat-agent scrub` asks of a member.
    pub fn request_scrub(&self) {
        if let Some((replica, scrubs)) = self.port.open.get() {
            let since = [(replica.identity().member.to_string(), scrubs.standing().now)].into();
            scrubs.query(&Arguments { since });
        }
    }

    /// Does what the transport does after it has withheld a snapshot.
    pub fn on_withheld(&self, to: MemberId) {
        let port = self.port.clone();
        self.port.spawn(async move {
            if let Some(replica) = port.replica().ok().filter(|it| it.has_finding()) {
                replacement::check_stores(&*port, replica, to).await.ok();
            }
        });
    }

    /// Lets a greedy client fill the window of admission several times over.
    pub fn overload(&self) {
        let port = self.port.clone();
        self.port.spawn(async move {
            let Ok(replica) = port.replica() else { return };
            let request = requests::put(&vec![1; 60_000], 0, None);
            let write = |_| async {
                let _turn = replica.await_turn(&Caller::default(), &request).await;
                port.machine.delay(5 * PAUSE_MAX).await;
            };
            join_all((0..200).map(write)).await;
        });
    }

    /// Sends a message of raft to a URL, as a member of an earlier cluster keeps doing.
    pub fn call(&self, url: String) {
        let (port, urls) = (self.port.clone(), vec![self.port.machine.url.clone()]);
        let Ok((own, history)) = port.replica().map(|it| (it.identity(), it.history())) else {
            return;
        };
        let sender = Sender { id: own.member, urls, cluster: Some(own.cluster), history };
        let serve = |called: Arc<Port>| async move {
            match called.replica() {
                // A cluster that no client has used rightly stops.
                Ok(replica) if replica.reader().revision() == 1 => {}
                Ok(replica) => drop(is_old(&*called, replica, sender).await),
                Err(_closed) => called.beacon.on_caller(sender.urls),
            }
            Ok(())
        };
        self.port.spawn(async move { drop(port.request(&url, PAUSE_MAX, serve).await) });
    }
}

/// The main function of the program.
async fn run(
    port: Arc<Port>,
    options: Options,
    checks: CheckIntervals,
    stages: Arc<Mutex<Vec<Stage>>>,
) {
    let (port, repairer, machine) = (&*port, &port.repairer, port.machine.clone());
    let open = move || {
        let parts = replica::open(machine.inspect()?, machine.clock.clone(), &options);
        parts
            .map(|it| Opened(it.into()))
            .map_err(|why| why.report(&machine.path(MemberPath::Member)).into())
    };
    let set = port.beacon.statefulset.get();
    let opening = async {
        if let Some(set) = set {
            kubernetes::prepare(port, set).await?;
        }
        repair::open(repairer, port, open).await
    };
    let Opened(parts) = match opening.await {
        Ok(opened) => opened,
        Err(report) => return stages.lock().push(Stage::Refused(report)),
    };
    let scrubs = Scrubs::new(port.machine.clone(), parts.replica.clone());
    let (replica, scrubs) = port.open.get_or_init(|| (parts.replica.clone(), scrubs));
    if replica.reader().members().is_empty() {
        // The transport passes the leader's history to a new member.
        replica.adopt_history(History { revision: 0, checksum: 0, run: 0 });
    }
    repair::attach(repairer, port, replica);
    stages.lock().push(Stage::Opened(parts));
    let resize = async {
        if let Some(set) = set {
            let removed = scale::run(set, repairer, port, replica).await;
            stages.lock().push(Stage::Closing(removed));
        }
    };
    futures::join!(
        resize,
        repair::due(repairer, port, replica).map(|why| stages.lock().push(Stage::Closing(why))),
        repair::run(repairer, port, replica),
        scrub::run(scrubs, repairer, port),
        corruption::run(&*port.machine, replica, port, checks),
        publish(port, replica),
    );
}

/// Publishes client URLs, as every member does after its start.
async fn publish(port: &Port, replica: &Replica) {
    let member = replica.identity().member.0;
    loop {
        port.machine.delay(PAUSE_MAX).await;
        let own = replica.reader().members().into_iter().find(|it| it.id == member);
        let Some(own) = own else { continue };
        if !own.client_ur_ls.is_empty() {
            return;
        }
        let attributes = MemberAttributes { member, name: own.name, client_urls: own.peer_ur_ls };
        replica.propose(&Caller::default(), Request::MemberAttributes(attributes)).await.ok();
    }
}
