//! [`Tally`]: one call on its way into the [`Load`]; [`SharedTally`] for a call that tonic serves.
//!
//! A tally is counted when it is dropped. So a call also counts if its client has cancelled it or
//! its deadline has passed, as many do on an overloaded member.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::Code;

use super::counts::{Address, Client, Counts};
use super::demand::{self, CALL_WORK, Demand, EVENT_WORK, MESSAGE_WORK, Target, WATCH};
use super::tables::Record;
use super::window::{self, Load};
use crate::api::client::{ClientInfo, Source, VerifiedUser};
use kat_core::store::Reader;

/// Longer names of clients are cut.
const NAME_BYTES_MAX: usize = 128;

/// Calls whose work does not follow from keys and bytes, so that their duration stands for it, up
/// to a limit. A login waits for its turn, and then checks one password.
const TIMED: [(&str, Duration); 4] = [
    ("Authenticate", Duration::from_millis(60)),
    ("Hash", Duration::MAX),
    ("HashKV", Duration::MAX),
    ("Defragment", Duration::MAX),
];

/// What the calls of one connection share.
pub(crate) struct Account {
    load: Arc<Load>,
    reader: Reader,
    /// The client, unless a call has the token of a user.
    client: Client,
    port: u16,
}

impl Account {
    /// The account of a connection.
    pub(crate) fn new(load: Arc<Load>, reader: Reader, info: &ClientInfo) -> Account {
        let address = match (info.source, info.remote) {
            (Source::Agent, _) => Address::InProcess,
            (_, Some(remote)) => Address::Ip(remote.ip()),
            (_, None) => Address::Unix,
        };
        let client = Client { name: info.common_name.as_ref().and_then(name), address };
        Account { load, reader, client, port: info.remote.map_or(0, |remote| remote.port()) }
    }
}

/// The name of a client as it is kept.
fn name(whole: &Arc<str>) -> Option<Arc<str>> {
    if whole.len() <= NAME_BYTES_MAX {
        return (!whole.is_empty()).then(|| Arc::clone(whole));
    }
    let end = (0..=NAME_BYTES_MAX).rfind(|end| whole.is_char_boundary(*end))?;
    Some(whole[..end].into())
}

/// One call. The account is borrowed or shared.
pub(crate) struct Tally<A: Deref<Target = Account>> {
    account: A,
    user: Option<VerifiedUser>,
    began: Instant,
    /// Set when the call has been counted.
    took: Option<Duration>,
    /// What it asks for.
    pub(crate) demand: Demand,
    /// The bytes of its request.
    pub(crate) bytes_in: usize,
}

impl<A: Deref<Target = Account>> Tally<A> {
    /// A call of a method, which has a user if it has a token.
    pub(crate) fn new(
        account: A,
        user: Option<VerifiedUser>,
        method: &'static str,
        began: Instant,
    ) -> Tally<A> {
        Tally { account, user, began, took: None, demand: Demand::named(method), bytes_in: 0 }
    }

    /// Counts the call with a response of this size, unless it has been counted. Returns how long
    /// it took.
    pub(crate) fn finish(&mut self, bytes_out: usize) -> Duration {
        if let Some(took) = self.took {
            return took;
        }
        let now = Instant::now();
        let took = *self.took.insert(now.saturating_duration_since(self.began));
        let (bytes_in, bytes_out) = (self.bytes_in as u64, bytes_out as u64);
        let reader = &self.account.reader;
        let cost = self.demand.estimate(bytes_in, |key, end| demand::count_keys(reader, key, end));
        let op = self.demand.op;
        let timed = TIMED.iter().find(|(name, _)| *name == op);
        let timed = timed.map_or(0, |(_, max)| took.min(*max).as_nanos());
        let work = (CALL_WORK + bytes_in + bytes_out)
            .saturating_add(cost.work)
            .saturating_add(u64::try_from(timed).unwrap_or(u64::MAX));
        let keys = cost.keys;
        let counts = Counts { calls: 1, bytes_in, bytes_out, keys, work, ..Counts::default() };
        let micros = took.as_secs() * 1_000_000 + u64::from(took.subsec_micros());
        self.record(op, self.demand.target(), &counts, Some(micros), now);
        took
    }

    /// Counts a call that has failed. Its work counts only if it may have been done.
    pub(crate) fn fail(&mut self, code: Code) -> Duration {
        if !matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled) {
            self.demand.on_refused();
        }
        self.finish(0)
    }

    /// The prefix and the client of the call, and those of the busiest load, for the log.
    pub(crate) fn names(&self) -> Names {
        let prefix = self.demand.target().map(|target| window::text(target.group()));
        let client = self.user().unwrap_or_else(|| self.account.client.clone()).to_string();
        let busiest = self.account.load.busiest().unwrap_or_default();
        Names { prefix: prefix.unwrap_or_default(), client, busiest }
    }

    /// The client under the name of its user, once its token has been verified.
    fn user(&self) -> Option<Client> {
        let name = name(self.user.as_ref()?.get()?)?;
        Some(Client { name: Some(name), address: self.account.client.address })
    }

    fn record(
        &self,
        op: &'static str,
        target: Option<&Target>,
        counts: &Counts,
        micros: Option<u64>,
        now: Instant,
    ) {
        let (account, user) = (&*self.account, self.user());
        let record = Record {
            client: user.as_ref().unwrap_or(&account.client),
            port: account.port,
            op,
            group: target.map(Target::group),
            key: target.map(|target| &target.key[..]),
            is_prefix: target.is_some_and(|target| target.is_prefix),
            counts,
            micros,
        };
        account.load.count(&record, now);
    }
}

impl<A: Deref<Target = Account>> Drop for Tally<A> {
    fn drop(&mut self) {
        self.finish(0);
    }
}

/// What a warning about a slow call names.
pub(crate) struct Names {
    pub(crate) prefix: String,
    pub(crate) client: String,
    /// A slow call often waits for the calls of another client.
    pub(crate) busiest: window::Busiest,
}

/// The tally of a call that tonic serves. The dispatcher passes it to the service in the
/// extensions of the request; the default counts nothing.
#[derive(Clone, Default)]
pub(crate) struct SharedTally(Option<Arc<Mutex<Tally<Arc<Account>>>>>);

impl SharedTally {
    /// Shares the tally of a call.
    pub(crate) fn new(tally: Tally<Arc<Account>>) -> SharedTally {
        SharedTally(Some(Arc::new(Mutex::new(tally))))
    }

    /// The tally of a stream in both directions, whose service counts each message instead.
    pub(crate) fn of_stream<T>(request: &tonic::Request<T>) -> SharedTally {
        let shared = request.extensions().get::<SharedTally>().cloned().unwrap_or_default();
        shared.with(|tally| tally.took = Some(Duration::ZERO));
        shared
    }

    /// Notes what a request asks for, and returns its tally.
    pub(crate) fn describe<T: prost::Message>(
        request: &tonic::Request<T>,
        demand: impl FnOnce(&T) -> Demand,
    ) -> SharedTally {
        let shared = request.extensions().get::<SharedTally>().cloned().unwrap_or_default();
        let message = request.get_ref();
        shared.with(|tally| {
            (tally.demand, tally.bytes_in) = (demand(message), message.encoded_len());
        });
        shared
    }

    /// Reads or changes the tally.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Tally<Arc<Account>>) -> T) -> Option<T> {
        self.0.as_ref().map(|tally| work(&mut tally.lock()))
    }

    /// Counts more bytes of the response to a call that has been counted.
    pub(crate) fn count_sent(&self, bytes: usize) {
        let bytes_out = bytes as u64;
        let counts = Counts { bytes_out, work: MESSAGE_WORK + bytes_out, ..Counts::default() };
        self.with(|tally| {
            tally.record(tally.demand.op, tally.demand.target(), &counts, None, Instant::now());
        });
    }

    /// Counts a request of a stream, with its response, as a call.
    pub(crate) fn count_exchange(&self, began: Instant, bytes_in: usize, bytes_out: usize) {
        let (now, bytes_in, bytes_out) = (Instant::now(), bytes_in as u64, bytes_out as u64);
        let counts = Counts { calls: 1, bytes_in, bytes_out, work: CALL_WORK, ..Counts::default() };
        let micros = u64::try_from(now.saturating_duration_since(began).as_micros()).ok();
        self.with(|tally| tally.record(tally.demand.op, None, &counts, micros, now));
    }

    /// Counts the request that creates a watcher.
    pub(crate) fn count_watcher(&self, target: &Target, bytes: usize) {
        let bytes_in = bytes as u64;
        let counts = Counts { calls: 1, bytes_in, work: CALL_WORK + bytes_in, ..Counts::default() };
        self.with(|tally| tally.record(WATCH, Some(target), &counts, None, Instant::now()));
    }

    /// Counts a response to a watcher.
    pub(crate) fn count_events(&self, target: &Target, events: usize, bytes: usize) {
        let (events, bytes_out) = (events as u64, bytes as u64);
        let work = MESSAGE_WORK + events * EVENT_WORK + bytes_out;
        let counts = Counts { events, bytes_out, work, ..Counts::default() };
        self.with(|tally| tally.record(WATCH, Some(target), &counts, None, Instant::now()));
    }
}
