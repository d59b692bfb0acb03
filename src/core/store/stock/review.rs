//! [`WalReview`]: finds the entries of a WAL whose result depends on the release of etcd.
//!
//! The files of a member name only its minor version. So each entry is checked by the oldest rules
//! of that version and by the newest, against the users, roles and alarms at its index.

use std::io::{self, Read, Seek};

use bytes::Bytes;
use prost::Message as _;

use super::apply::drop_ranges;
use super::decode::{Command, decode};
use super::names;
use super::releases::{ReleaseChange, Rules};
use crate::engine::Batch;
use crate::engine::bolt::each_row;
use crate::store::alarm::Alarms;
use crate::store::auth::{self, AuthStore, ROLE, USER};
use crate::store::command::{AccountChange, Caller, Request};
use crate::store::gate::AdmissionCheck;
use crate::store::lease::Leases;
use crate::store::permissions::is_valid;
use crate::store::schema::MIGRATED_FORMAT;
use crate::store::work::PendingEntry;
use kat_proto::etcdserverpb::alarm_request::AlarmAction;
use kat_proto::etcdserverpb::request_op::Request as Op;
use kat_proto::etcdserverpb::{AlarmMember, AlarmRequest, LeaseGrantRequest, PutRequest};
use kat_proto::ids::LogIndex;
use kat_proto::kat::log;
use kat_proto::mvccpb::KeyValue;

/// A checker that finds WAL entries whose result depends on the etcd release. It tracks the users,
/// roles, alarms and leases that decide whether an entry is refused.
pub struct WalReview<R> {
    database: R,
    oldest: Rules,
    newest: Rules,
    accounts: AuthStore,
    alarms: Alarms,
    /// Every key that a lease may have: the keys of the entries so far, and those of the database
    /// once `has_all_leases` is set. Reading the database's keys takes a scan, which few takeovers
    /// need.
    leases: Leases,
    has_all_leases: bool,
}

impl<R: Read + Seek> WalReview<R> {
    /// Reads the users, roles and alarms of a database. The import reports damaged rows.
    pub fn new(mut database: R, version: Option<&String>) -> io::Result<WalReview<R>> {
        let (mut accounts, mut alarms) = (AuthStore::default(), Alarms::default());
        each_row(&mut database, &[b"key", b"lease"], |bucket, key, row| {
            let account = |kind| {
                names::import(kind, key, row).map(|(name, row)| (auth::row_key(kind, &name), row))
            };
            let found = match (bucket, key) {
                (b"authUsers", _) => account(USER),
                (b"authRoles", _) => account(ROLE),
                (b"auth", b"authEnabled") if *row == [1] => {
                    Some((auth::AUTH_ENABLED_KEY.to_vec(), Vec::new()))
                }
                (b"auth", b"authRevision") => {
                    Some((auth::AUTH_REVISION_KEY.to_vec(), row.to_vec()))
                }
                (b"alarm", _) => {
                    let AlarmMember { member_id, alarm } =
                        AlarmMember::decode(key).unwrap_or_default();
                    let raise =
                        AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm };
                    alarms.apply_request(&raise, &mut Batch::default()).ok();
                    None
                }
                _ => None,
            };
            if let Some((key, row)) = found {
                accounts.load(&key, &row).ok();
            }
            Ok(())
        })?;
        accounts.rebuild_permissions();
        let (oldest, newest) = (Rules::oldest(version), Rules::of_cluster(version, None));
        let leases = Leases::default();
        Ok(WalReview { database, oldest, newest, accounts, alarms, leases, has_all_leases: false })
    }

    /// Returns whether an entry that the database has already applied can be sent to a lagging
    /// member, because every etcd release gives it the same result. The caller checks entries from
    /// the last one backwards, and stops at the first false.
    pub(crate) fn may_be_sent(&self, data: &Bytes) -> bool {
        let Some((caller, request)) = self.read(data) else { return true };
        // The entries before a change of alarms or auth saw a different state than the database
        // has.
        let changes_state = match &request {
            Request::Alarm(alarm) => alarm.action() != AlarmAction::Get,
            Request::Accounts(log::Accounts { change: Some(change) }) => {
                let matters = match change {
                    AccountChange::Login(_) => false,
                    AccountChange::Disable(_) => true,
                    _ => self.accounts.is_on(),
                };
                matters && !self.oldest.has(ReleaseChange::PutPermissions)
            }
            _ => false,
        };
        !changes_state && !self.differs(&caller, &request, &unknown_keys(&request))
    }

    /// Processes the next WAL entry that the database has not applied. Returns whether all etcd
    /// releases give that entry the same result.
    pub(crate) fn follow(&mut self, data: &Bytes) -> io::Result<bool> {
        let Some((caller, request)) = self.read(data) else { return Ok(true) };
        if self.differs(&caller, &request, &unknown_keys(&request)) {
            self.read_leases()?;
            if self.differs(&caller, &request, &self.leases) {
                return Ok(false);
            }
        }
        for put in writes(&request).0 {
            attach(&mut self.leases, &put.key, put.lease);
        }
        let is_admitted = self.gate(self.newest, &self.leases).admit(&caller, &request).is_ok();
        match request {
            Request::Alarm(alarm) => drop(self.alarms.apply_request(&alarm, &mut Batch::default())),
            Request::Accounts(log::Accounts { change: Some(change) }) if is_admitted => {
                self.accounts
                    .change(change, LogIndex(0), MIGRATED_FORMAT, &mut PendingEntry::default())
                    .ok();
            }
            _ => {}
        }
        Ok(true)
    }

    /// Returns a user who could not log in after the migration, if any: kat's API accepts only
    /// UTF-8 names.
    pub fn locked_out_user(&self) -> Option<String> {
        let users = self.accounts.users().into_iter().filter(|_| self.accounts.is_on());
        let names = users.map(|name| names::unescape(name.as_bytes()).into_owned());
        let mut invalid = names.filter(|name| std::str::from_utf8(name).is_err());
        invalid.next().map(|name| name.escape_ascii().to_string())
    }

    /// Decodes an entry's caller and request. Up to etcd 3.6, drops a txn's top-level ranges, as
    /// the members do that did not receive the request from the client.
    fn read(&self, data: &Bytes) -> Option<(Caller, Request)> {
        let Command { caller, mut request, .. } = decode(data).ok()??;
        if let Request::Txn(txn) = &mut request
            && !self.newest.has(ReleaseChange::RangesEverywhere)
        {
            drop_ranges(txn);
        }
        Some((caller, request))
    }

    fn differs(&self, caller: &Caller, request: &Request, leases: &Leases) -> bool {
        let admits = |rules| self.gate(rules, leases).admit(caller, request).is_ok();
        let needs = match request {
            Request::Txn(_) if writes(request) == (Vec::new(), false) => return false,
            Request::Accounts(log::Accounts { change: Some(change) }) => match change {
                AccountChange::RoleGrantPermission(grant) => grant
                    .perm
                    .as_ref()
                    .filter(|it| !is_valid(it))
                    .map(|_| ReleaseChange::ValidPermissions),
                AccountChange::UserChangePassword(it) => {
                    let is_empty = it.password.is_empty() && it.hashed_password.is_empty();
                    is_empty.then_some(ReleaseChange::EmptyPasswordLocks)
                }
                _ => None,
            },
            _ => None,
        };
        let is_changed = needs.is_some_and(|change| !self.oldest.has(change));
        admits(self.oldest) != admits(self.newest) || is_changed && admits(self.oldest)
    }

    fn gate<'a>(&'a self, rules: Rules, leases: &'a Leases) -> AdmissionCheck<'a> {
        AdmissionCheck { accounts: &self.accounts, alarms: &self.alarms, leases, rules }
    }

    fn read_leases(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.has_all_leases, true) {
            return Ok(());
        }
        let leases = &mut self.leases;
        each_row(&mut self.database, &[], |bucket, _, row| {
            if bucket == b"key"
                && let Ok(kv) = KeyValue::decode(row)
            {
                attach(leases, &kv.key, kv.lease);
            }
            Ok(())
        })
    }
}

/// Returns the leases that a request refers to, each with the empty key attached. No permission
/// covers that key, so it is the worst case for a lease whose keys are unknown.
fn unknown_keys(request: &Request) -> Leases {
    let mut leases = Leases::default();
    if let Request::LeaseRevoke(revoke) = request {
        attach(&mut leases, b"", revoke.id);
    }
    for put in writes(request).0 {
        attach(&mut leases, b"", put.lease);
    }
    leases
}

fn attach(leases: &mut Leases, key: &[u8], id: i64) {
    if id != 0 {
        leases.grant(LeaseGrantRequest { ttl: 1, id }, &mut Batch::default()).ok();
        leases.move_key(key, 0, id);
    }
}

/// Returns the puts that a request may make, and whether it is a txn that may delete.
fn writes(request: &Request) -> (Vec<&PutRequest>, bool) {
    let (mut puts, mut deletes, mut txns) = (Vec::new(), false, Vec::new());
    match request {
        Request::Put(put) => puts.push(put),
        Request::Txn(txn) => txns.push(txn),
        _ => {}
    }
    while let Some(txn) = txns.pop() {
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestPut(put)) => puts.push(put),
                Some(Op::RequestDeleteRange(_)) => deletes = true,
                Some(Op::RequestTxn(nested)) => txns.push(nested),
                Some(Op::RequestRange(_)) | None => {}
            }
        }
    }
    (puts, deletes)
}
