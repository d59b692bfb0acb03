//! [`Workload`]: the clients. Each sends one request after another to any member, and
//! reports the answers to the checkers.
//!
//! Most operations are on a few registers. The clients know the last value that one of them
//! read, so that some swaps succeed. The other operations are pairs of keys in one txn,
//! leases with keys, which are renewed, and compactions.
//!
//! Some reads of a register are txns without operations. They wait only if the store calls them
//! linearizable, as in the KV service, and the checkers get the value that they were decided on.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use kat_core::replica::{Failure, Flow, Outcome};
use kat_core::store::{Caller, Operation, Reader, Rejection, Reply};
use kat_proto::etcdserverpb::TxnRequest;
use kat_proto::ids::LeaseId;
use kat_proto::kat::log::command::Request;
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

use crate::checkers::{Answer, Call, Value};
use crate::member::{Member, TIMINGS};
use crate::plan::Plan;
use crate::record::Record;
use crate::requests;
use crate::rng::Rng;

/// Registers that are in use at a time.
const REGISTERS: usize = 3;

/// All clients of the cluster.
pub struct Workload {
    rng: Rng,
    pause: Duration,
    clients: Vec<Client>,
    registers: Vec<Vec<u8>>,
    count: u64,
    ended: bool,
    /// Whether two clients of three write through admission.
    uses_admission: bool,
}

#[derive(Default)]
struct Client {
    task: Option<Task>,
    next: Duration,
    answered: u64,
    lease: Option<LeaseId>,
}

struct Task {
    member: usize,
    what: What,
    /// The txn without operations that stands in for a get.
    compare: Option<TxnRequest>,
    waits: Waits,
    begun: Duration,
    /// No answer may be older.
    floor: i64,
    deadline: Duration,
}

/// The operation of a client.
#[derive(Clone, Debug)]
enum What {
    /// An operation on a register; the last is its place in the history.
    Register(Vec<u8>, Call, usize),
    PutPair(Value),
    GetPair,
    Grant(LeaseId),
    /// To put a key with a lease.
    Attach(Vec<u8>, Value),
    Renew(LeaseId),
    Compact,
    Upgrade,
}

enum Waits {
    Outcome(Receiver<Outcome>),
    Admitted(BoxFuture<'static, Outcome>),
    /// Whether the store can be read.
    Read(BoxFuture<'static, bool>),
    Renewal(BoxFuture<'static, Result<i64, Failure>>),
}

/// The state of a request.
enum Progress {
    Waits,
    /// There will be no answer.
    Lost,
    Ended(Outcome),
    Readable,
    /// The lease has so many seconds.
    Renewed(i64),
}

impl Workload {
    /// Clients as planned.
    pub fn new(rng: Rng, plan: &Plan) -> Workload {
        let clients = std::iter::repeat_with(Client::default).take(plan.clients).collect();
        let registers = (0..REGISTERS).map(|at| format!("register/{at}/0").into_bytes()).collect();
        let uses_admission = plan.has_upkeep();
        Workload {
            rng,
            pause: plan.pause,
            clients,
            registers,
            count: if plan.converts { requests::LARGE_FROM } else { 0 },
            ended: false,
            uses_admission,
        }
    }

    /// From now on no client sends a new request.
    pub fn end(&mut self) {
        self.ended = true;
    }

    /// Whether all requests are answered.
    pub fn is_idle(&self) -> bool {
        self.clients.iter().all(|client| client.task.is_none())
    }

    /// The fewest answers that any client has had.
    pub fn answered_least(&self) -> u64 {
        self.clients.iter().map(|client| client.answered).min().expect("there are clients")
    }

    /// How many answers there were.
    pub fn answered(&self) -> u64 {
        self.clients.iter().map(|client| client.answered).sum()
    }

    /// A member crashed: its clients get no answer.
    pub fn on_crash(&mut self, member: usize) {
        for client in &mut self.clients {
            client.task.take_if(|task| task.member == member);
        }
    }

    /// Lets each client continue.
    pub fn step(
        &mut self,
        now: Duration,
        members: &[Member],
        record: &mut Record,
    ) -> Result<(), String> {
        for at in 0..self.clients.len() {
            match self.clients[at].task.take() {
                Some(task) => self.go_on(at, task, now, members, record)?,
                None if now >= self.clients[at].next && !self.ended => {
                    self.begin(at, now, members, record);
                    let pause = self.rng.time(self.pause);
                    self.clients[at].next = now + pause;
                }
                None => {}
            }
        }
        Ok(())
    }

    fn begin(&mut self, at: usize, now: Duration, members: &[Member], record: &mut Record) {
        let member = self.rng.place(members.len());
        let replica = members[member].replica().filter(|_| !members[member].is_paused(now));
        let Some(replica) = replica else { return };
        let what = self.choose(at, record);
        let (floor, deadline) = (record.order.floor(), now + TIMINGS.request_timeout * 2);
        let compare = self.maybe_compare(&what, record);
        let is_local = |txn| !replica.reader().estimate(Operation::Txn(txn)).is_linearizable;
        let waits = match (self.request(at, &what, now, record), &what) {
            (Some(request), _) if self.uses_admission && at % 3 != 2 => {
                // The default flow is also that of the greedy client, so its writes have to wait.
                let flow = if at % 3 == 1 { Flow::unique() } else { Flow::default() };
                let replica = replica.clone();
                let write = async move { replica.propose(&Caller::default(), request).await };
                Waits::Admitted(flow.scope(write).boxed())
            }
            (Some(request), _) => match replica.submit(&Caller::default(), request) {
                Ok(outcome) => Waits::Outcome(outcome),
                // The request was refused at once, which counts as a lost one.
                Err(_) => return,
            },
            (None, What::Renew(lease)) => {
                let (replica, lease) = (replica.clone(), *lease);
                Waits::Renewal(async move { replica.keep_alive(lease).await }.boxed())
            }
            (None, _) if compare.as_ref().is_some_and(is_local) => {
                Waits::Read(async { true }.boxed())
            }
            (None, _) => {
                let replica = replica.clone();
                Waits::Read(async move { replica.linearize().await.is_ok() }.boxed())
            }
        };
        record.trace.note(now, || format!("client {at} at {} {what:?}", members[member].id()));
        self.clients[at].task =
            Some(Task { member, what, compare, waits, begun: now, floor, deadline });
    }

    /// Turns some gets into txns. It draws no number, so each seed keeps its history.
    fn maybe_compare(&self, what: &What, record: &Record) -> Option<TxnRequest> {
        let What::Register(key, Call::Get, _) = what else { return None };
        match self.count % 8 {
            0 => Some(TxnRequest::default()),
            1 | 2 => Some(requests::compare(key, record.last_seen(key))),
            _ => None,
        }
    }

    fn choose(&mut self, at: usize, record: &mut Record) -> What {
        self.count += 1;
        let value = self.count;
        match self.rng.between(1, 100) {
            1 if requests::LARGE_FROM + 100 < value => What::Upgrade,
            1..=70 => self.choose_register(value, record),
            71..=78 => What::PutPair(value),
            79..=88 => What::GetPair,
            89..=92 => What::Grant(LeaseId(i64::try_from(value).expect("a short run"))),
            93..=98 => match self.clients[at].lease {
                Some(lease) if value.is_multiple_of(2) => What::Renew(lease),
                Some(lease) => What::Attach(requests::lease_key(lease, value), value),
                None => What::GetPair,
            },
            _ => What::Compact,
        }
    }

    fn choose_register(&mut self, value: Value, record: &mut Record) -> What {
        let place = self.rng.place(REGISTERS);
        if !record.linear.has_room(&self.registers[place]) {
            self.registers[place] = format!("register/{place}/{value}").into_bytes();
        }
        let key = self.registers[place].clone();
        let call = match self.rng.between(1, 100) {
            1..=45 => Call::Get,
            46..=75 => Call::Put(value),
            76..=80 => Call::Delete,
            _ => Call::Swap(record.last_seen(&key), value),
        };
        let moment = record.moment();
        let op = record.linear.call(&key, call, moment);
        What::Register(key, call, op)
    }

    /// The request of a write; a read has none.
    fn request(
        &mut self,
        at: usize,
        what: &What,
        now: Duration,
        record: &mut Record,
    ) -> Option<Request> {
        match what {
            What::Register(_, Call::Get, _) | What::GetPair | What::Renew(_) => None,
            What::Register(key, Call::Put(value), _) => Some(requests::put(key, *value, None)),
            What::Register(key, Call::Delete, _) => Some(requests::delete(key)),
            What::Register(key, Call::Swap(from, to), _) => {
                Some(Request::Txn(requests::swap(key, *from, *to)))
            }
            What::PutPair(value) => Some(requests::put_pair(*value)),
            What::Grant(id) => {
                let ttl = self.rng.between(2, 9);
                record.leases.on_ask(*id, Duration::from_secs(ttl), now);
                Some(requests::grant(*id, ttl))
            }
            What::Attach(key, value) => Some(requests::put(key, *value, self.clients[at].lease)),
            What::Upgrade => Some(requests::upgrade()),
            What::Compact => {
                let back = i64::try_from(self.rng.between(1, 100)).expect("a small number");
                Some(requests::compact((record.order.floor() - back).max(1)))
            }
        }
    }

    fn go_on(
        &mut self,
        at: usize,
        mut task: Task,
        now: Duration,
        members: &[Member],
        record: &mut Record,
    ) -> Result<(), String> {
        let reader = members[task.member].reader().expect("its clients know of a crash");
        let progress =
            if members[task.member].is_paused(now) { Progress::Waits } else { task.progress(now) };
        let answer = match progress {
            Progress::Waits => {
                self.clients[at].task = Some(task);
                return Ok(());
            }
            Progress::Lost => None,
            Progress::Renewed(ttl) => {
                let (What::Renew(lease), begun) = (&task.what, task.begun) else {
                    return Err(format!("{:?} was renewed", task.what));
                };
                let stores = members.iter().filter_map(Member::reader);
                let newest = stores.max_by_key(|store| store.applied()).unwrap_or(reader);
                record.leases.on_renewed(*lease, ttl, (begun, now), newest)?;
                Some(Answer::Done)
            }
            Progress::Ended(outcome) => learn(&task.what, task.floor, outcome, record)?,
            Progress::Readable => Some(read(&task, reader, record)?),
        };
        record.trace.note(now, || format!("client {at} {:?} {answer:?}", task.what));
        let client = &mut self.clients[at];
        if let Some(answer) = answer {
            client.answered += 1;
            if let What::Register(key, _, op) = &task.what {
                let moment = record.moment();
                record.linear.answer(key, *op, answer, moment);
            }
            if let What::Grant(id) = task.what {
                client.lease = Some(id);
            }
        }
        Ok(())
    }
}

impl Task {
    fn progress(&mut self, now: Duration) -> Progress {
        let mut context = Context::from_waker(Waker::noop());
        match &mut self.waits {
            Waits::Outcome(outcome) => match outcome.try_recv() {
                Ok(outcome) => Progress::Ended(outcome),
                Err(TryRecvError::Empty) if now < self.deadline => Progress::Waits,
                Err(_) => Progress::Lost,
            },
            Waits::Admitted(write) => match write.poll_unpin(&mut context) {
                Poll::Ready(outcome) => Progress::Ended(outcome),
                Poll::Pending if now < self.deadline => Progress::Waits,
                Poll::Pending => Progress::Lost,
            },
            Waits::Renewal(renewal) => match renewal.poll_unpin(&mut context) {
                Poll::Ready(Ok(ttl)) => Progress::Renewed(ttl),
                Poll::Pending if now < self.deadline => Progress::Waits,
                Poll::Ready(Err(_)) | Poll::Pending => Progress::Lost,
            },
            Waits::Read(read) => match read.poll_unpin(&mut context) {
                Poll::Ready(true) => Progress::Readable,
                Poll::Pending if now < self.deadline => Progress::Waits,
                Poll::Ready(false) | Poll::Pending => Progress::Lost,
            },
        }
    }
}

/// Reports the answer to a write; `None` if it does not say whether the write happened.
fn learn(
    what: &What,
    floor: i64,
    outcome: Outcome,
    record: &mut Record,
) -> Result<Option<Answer>, String> {
    let reply = match (what, outcome) {
        (_, Err(Failure::Unavailable(_)))
        | (What::Upgrade, Ok(_))
        | (What::Attach(..), Err(Failure::Rejected(Rejection::LeaseNotFound)))
        | (What::Compact, Err(Failure::Rejected(Rejection::Compacted { .. }))) => return Ok(None),
        (_, Ok(reply)) => reply,
        (_, Err(why)) => return Err(format!("{what:?} was refused: {why}")),
    };
    let revision = requests::revision(&reply);
    match (what, reply) {
        (What::Register(key, Call::Put(value), _) | What::Attach(key, value), Reply::Put(_)) => {
            record.on_change(key, floor, revision, Some(*value))?;
        }
        (What::Register(key, ..), Reply::DeleteRange(response)) if response.deleted > 0 => {
            record.on_change(key, floor, revision, None)?;
        }
        (What::Register(key, Call::Swap(_, to), _), Reply::Txn(response)) => {
            if !response.succeeded {
                let saw = requests::seen_by_txn(&response);
                record.on_read(key, floor, revision, saw)?;
                return Ok(Some(Answer::Saw(saw)));
            }
            record.on_change(key, floor, revision, Some(*to))?;
        }
        (What::PutPair(value), Reply::Txn(_)) => {
            record.order.on_answer(floor, revision, true)?;
            for key in requests::PAIR {
                record.kept.on_change(key.as_bytes(), revision, Some(*value));
            }
        }
        _ => record.order.on_answer(floor, revision, false)?,
    }
    Ok(Some(Answer::Done))
}

/// Reads from the store of the member, which is recent enough by now.
fn read(task: &Task, reader: &Reader, record: &mut Record) -> Result<Answer, String> {
    let floor = task.floor;
    let What::Register(key, ..) = &task.what else {
        let (revision, pair) = requests::read_pair(reader)?;
        record.order.on_answer(floor, revision, false)?;
        return match pair[..] {
            [] => Ok(Answer::Saw(None)),
            [first, second] if first == second => Ok(Answer::Saw(Some(first.0))),
            _ => Err(format!("half of a txn was seen: {pair:?}")),
        };
    };
    if let Some(txn) = &task.compare {
        requests::check_compare(reader, key, txn)?;
    }
    let (revision, saw) = requests::read(reader, key)?;
    record.on_read(key, floor, revision, saw)?;
    Ok(Answer::Saw(saw))
}
