//! [`WalReview`]: finds the entries of a WAL whose result depends on the release of etcd.
//!
//! The files of a member name only its minor version. So each entry is checked by the oldest rules
//! of that version and by the newest, against the users, roles and alarms at its index.

use std::io::{self, Read, Seek};

use bytes::Bytes;
use prost::Message as _;

use super::apply::drop_top_level_ranges;
use super::decode::{EtcdCommand, decode_command};
use super::names;
use super::releases::{ApplyRules, EtcdBehaviourChange};
use crate::engine::Batch;
use crate::engine::bolt::each_row;
use crate::store::alarm::Alarms;
use crate::store::auth::{self, AuthStore, ROLE_KEY_PREFIX, USER_KEY_PREFIX};
use crate::store::command::{AccountChange, Caller, Request};
use crate::store::gate::AdmissionCheck;
use crate::store::lease::Leases;
use crate::store::permissions::is_valid_permission;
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
    oldest: ApplyRules,
    newest: ApplyRules,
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
        let mut accounts = AuthStore::default();
        let mut alarms = Alarms::default();
        each_row(&mut database, &[b"key", b"lease"], |bucket, key, row| {
            let account = |kind| {
                names::import_account_row(kind, key, row)
                    .map(|(name, row)| (auth::account_row_key(kind, &name), row))
            };

            let found = match (bucket, key) {
                (b"authUsers", _) => account(USER_KEY_PREFIX),
                (b"authRoles", _) => account(ROLE_KEY_PREFIX),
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
                accounts.load_row(&key, &row).ok();
            }
            Ok(())
        })?;

        accounts.rebuild_permissions();

        // The entries are compared under the oldest and the newest rules of this cluster version.
        let oldest = ApplyRules::oldest_for_cluster_version(version);
        let newest = ApplyRules::for_cluster(version, None);
        let leases = Leases::default();
        Ok(WalReview { database, oldest, newest, accounts, alarms, leases, has_all_leases: false })
    }

    /// Returns whether an entry that the database has already applied can be sent to a lagging
    /// member, because every etcd release gives it the same result. The caller checks entries from
    /// the last one backwards, and stops at the first false.
    pub(crate) fn is_safe_to_replicate(&self, data: &Bytes) -> bool {
        let Some((caller, request)) = self.decode_request(data) else { return true };
        // The entries before a change of alarms or auth saw a different state than the database
        // has.
        let changes_state = match &request {
            Request::Alarm(alarm) => alarm.action() != AlarmAction::Get,
            Request::Accounts(log::Accounts { change: Some(change) }) => {
                let matters = match change {
                    AccountChange::Login(_) => false,
                    AccountChange::Disable(_) => true,
                    _ => self.accounts.is_enabled(),
                };
                matters && !self.oldest.has(EtcdBehaviourChange::PutPermissions)
            }
            _ => false,
        };

        !changes_state
            && !self.differs_between_releases(
                &caller,
                &request,
                &leases_with_placeholder_key(&request),
            )
    }

    /// Processes the next WAL entry that the database has not applied. Returns whether all etcd
    /// releases give that entry the same result.
    pub(crate) fn review_next_entry(&mut self, data: &Bytes) -> io::Result<bool> {
        let Some((caller, request)) = self.decode_request(data) else { return Ok(true) };

        // The worst case of the leases' keys is tried first, because reading the real keys takes a
        // scan of the database.
        if self.differs_between_releases(&caller, &request, &leases_with_placeholder_key(&request))
        {
            self.load_lease_keys()?;
            if self.differs_between_releases(&caller, &request, &self.leases) {
                return Ok(false);
            }
        }

        // Later entries are checked against the state that this entry leaves.
        for put in possible_writes(&request).0 {
            attach_key_to_lease(&mut self.leases, &put.key, put.lease);
        }

        let is_admitted =
            self.admission_check(self.newest, &self.leases).admit(&caller, &request).is_ok();
        match request {
            Request::Alarm(alarm) => drop(self.alarms.apply_request(&alarm, &mut Batch::default())),
            Request::Accounts(log::Accounts { change: Some(change) }) if is_admitted => {
                let unused = &mut PendingEntry::default();
                self.accounts.apply_change(change, LogIndex(0), MIGRATED_FORMAT, unused).ok();
            }
            _ => {}
        }
        Ok(true)
    }

    /// Returns a user who could not log in after the migration, if any: kat's API accepts only
    /// UTF-8 names.
    pub fn locked_out_user(&self) -> Option<String> {
        if !self.accounts.is_enabled() {
            return None;
        }
        let users = self.accounts.user_names().into_iter();
        let names = users.map(|name| names::unescape(name.as_bytes()).into_owned());
        let mut invalid = names.filter(|name| std::str::from_utf8(name).is_err());
        invalid.next().map(|name| name.escape_ascii().to_string())
    }

    /// Decodes an entry's caller and request. Up to etcd 3.6, drops a txn's top-level ranges, as
    /// the members do that did not receive the request from the client.
    fn decode_request(&self, data: &Bytes) -> Option<(Caller, Request)> {
        let EtcdCommand { caller, mut request, .. } = decode_command(data).ok()??;
        if let Request::Txn(txn) = &mut request
            && !self.newest.has(EtcdBehaviourChange::RangesEverywhere)
        {
            drop_top_level_ranges(txn);
        }
        Some((caller, request))
    }

    /// Returns whether the oldest and the newest etcd release may give a request different results.
    fn differs_between_releases(
        &self,
        caller: &Caller,
        request: &Request,
        leases: &Leases,
    ) -> bool {
        let admits = |rules| self.admission_check(rules, leases).admit(caller, request).is_ok();

        // `needs` is the change of etcd's behaviour on which the request's result depends, if any.
        let needs = match request {
            // A txn without puts and deletions changes no member's store.
            Request::Txn(_) if possible_writes(request) == (Vec::new(), false) => return false,
            Request::Accounts(log::Accounts { change: Some(change) }) => match change {
                AccountChange::RoleGrantPermission(grant) => {
                    let is_invalid =
                        grant.perm.as_ref().is_some_and(|perm| !is_valid_permission(perm));
                    is_invalid.then_some(EtcdBehaviourChange::ValidPermissions)
                }
                AccountChange::UserChangePassword(change) => {
                    let is_empty = change.password.is_empty() && change.hashed_password.is_empty();
                    is_empty.then_some(EtcdBehaviourChange::EmptyPasswordLocks)
                }
                _ => None,
            },
            _ => None,
        };

        let is_changed = needs.is_some_and(|change| !self.oldest.has(change));
        admits(self.oldest) != admits(self.newest) || (is_changed && admits(self.oldest))
    }

    fn admission_check<'a>(&'a self, rules: ApplyRules, leases: &'a Leases) -> AdmissionCheck<'a> {
        AdmissionCheck { accounts: &self.accounts, alarms: &self.alarms, leases, rules }
    }

    fn load_lease_keys(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.has_all_leases, true) {
            return Ok(());
        }
        let leases = &mut self.leases;
        each_row(&mut self.database, &[], |bucket, _, row| {
            if bucket == b"key"
                && let Ok(kv) = KeyValue::decode(row)
            {
                attach_key_to_lease(leases, &kv.key, kv.lease);
            }
            Ok(())
        })
    }
}

/// Returns the leases that a request refers to, each with the empty key attached. No permission
/// covers that key, so it is the worst case for a lease whose keys are unknown.
fn leases_with_placeholder_key(request: &Request) -> Leases {
    let mut leases = Leases::default();
    if let Request::LeaseRevoke(revoke) = request {
        attach_key_to_lease(&mut leases, b"", revoke.id);
    }
    for put in possible_writes(request).0 {
        attach_key_to_lease(&mut leases, b"", put.lease);
    }
    leases
}

fn attach_key_to_lease(leases: &mut Leases, key: &[u8], id: i64) {
    if id != 0 {
        leases.grant(LeaseGrantRequest { ttl: 1, id }, &mut Batch::default()).ok();
        leases.move_key(key, 0, id);
    }
}

/// Returns the puts that a request may make, and whether it is a txn that may delete.
fn possible_writes(request: &Request) -> (Vec<&PutRequest>, bool) {
    let mut puts = Vec::new();
    let mut deletes = false;
    let mut txns = Vec::new();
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
