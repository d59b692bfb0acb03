//! [`Session`]: sends the requests of one auditor to random members, and waits for the outcomes.

use std::time::Duration;

use kat_core::replica::{Failure, Outcome};
use kat_core::store::{Caller, Reader, Rejection, Reply, Request};
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

use super::keys::KeyAuditor;
use super::roles::RoleAuditor;
use crate::member::{Member, TIMINGS};
use crate::rng::Rng;

/// The longest pause between two requests.
const PAUSE: Duration = Duration::from_millis(600);

/// A client with a model.
pub trait Auditor {
    /// Returns the next request, for the member with this store. If the last one had no answer,
    /// it may still be applied at any time.
    fn request(&mut self, store: &Reader) -> Request;

    /// Updates the model with the answer of the member with this store.
    fn on_answer(&mut self, answer: Result<Reply, Rejection>, store: &Reader)
    -> Result<(), String>;

    /// Checks the store of any member, however far behind, right after an answer.
    fn check(&mut self, _store: &Reader) -> Result<(), String> {
        Ok(())
    }
}

/// An auditor and its open request.
pub struct Session {
    auditor: Box<dyn Auditor>,
    rng: Rng,
    open: Option<(usize, Receiver<Outcome>)>,
    /// The time of the next request, which is also the deadline of an open one.
    next: Duration,
    /// The number of checked answers.
    pub answers: u64,
}

impl Session {
    /// Starts a session for each auditor.
    pub fn all(mut rng: Rng) -> Vec<Session> {
        let auditors: [Box<dyn Auditor>; 2] =
            [Box::new(KeyAuditor::new(rng.fork())), Box::new(RoleAuditor::new(rng.fork()))];
        let next = Duration::ZERO;
        let start = |auditor| Session { auditor, rng: rng.fork(), open: None, next, answers: 0 };
        auditors.map(start).into()
    }

    /// Gives up on a request to a member that has crashed.
    pub fn on_crash(&mut self, member: usize) {
        if self.open.take_if(|(at, _)| *at == member).is_some() {
            self.next = Duration::ZERO;
        }
    }

    /// Sends no further request.
    pub fn end(&mut self) {
        (self.open, self.next) = (None, Duration::MAX);
    }

    /// Sends a request, or checks its answer.
    pub fn step(&mut self, now: Duration, members: &[Member]) -> Result<(), String> {
        if self.next <= now {
            self.send(now, members);
        }
        let Some((at, outcome)) = &mut self.open else { return Ok(()) };
        let answer = match outcome.try_recv() {
            Err(TryRecvError::Empty) => return Ok(()),
            Ok(Ok(reply)) => Some(Ok(reply)),
            Ok(Err(Failure::Rejected(why))) => Some(Err(why)),
            Ok(Err(_)) | Err(TryRecvError::Closed) => None,
        };
        let store = members[*at].reader().expect("the session knows of a crash");
        (self.open, self.next) = (None, now + self.rng.time(PAUSE));
        let Some(answer) = answer else { return Ok(()) };
        self.answers += 1;
        self.auditor.on_answer(answer, store)?;
        members.iter().filter_map(Member::reader).try_for_each(|store| self.auditor.check(store))
    }

    fn send(&mut self, now: Duration, members: &[Member]) {
        let at = self.rng.place(members.len());
        let Some(replica) = members[at].replica() else { return };
        let request = self.auditor.request(replica.reader());
        self.open = replica.submit(&Caller::default(), request).ok().map(|outcome| (at, outcome));
        self.next = now + if self.open.is_some() { TIMINGS.request_timeout / 2 } else { PAUSE };
    }
}
