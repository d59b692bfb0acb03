//! [`State`]: all that a client can read from a member, and the data that the tests give it.

use std::collections::BTreeSet;

use kat_proto::authpb::{Permission, UserAddOptions};
use kat_proto::etcdserverpb::{self as pb};
use tonic::{Code, Status};

use super::api::{Api, PASSWORD, ask, get, or_done};
use crate::support::server::Server;

/// Lines of a difference that are printed, for each side.
const PRINTED_MAX: usize = 12;

/// Keys, history and hash as of a revision; leases, users, roles, members and alarms as of now.
pub(crate) struct State {
    pub(super) cluster_id: u64,
    pub(super) member_id: u64,
    pub(super) revision: i64,
    /// etcd 3.4 does not report it.
    auth_revision: Option<u64>,
    lines: BTreeSet<String>,
}

impl State {
    /// Reads the current state of a member.
    pub(super) fn of(member: &Server) -> State {
        ask(member, "the state is read", |api| State::read(api, api.header()?.revision))
    }

    /// Reads the state as of a revision after the last compaction.
    pub(crate) fn read(api: &Api, revision: i64) -> Result<State, Status> {
        let pb::ResponseHeader { cluster_id, member_id, .. } = api.header()?;
        let pb::HashKvResponse { hash, compact_revision, .. } =
            api.hash_kv(pb::HashKvRequest { revision })?;
        let mut lines = BTreeSet::from([
            format!("cluster {cluster_id:x}, revision {revision}"),
            format!("HashKV {hash}, compacted at {compact_revision}"),
        ]);
        let all = pb::RangeRequest { range_end: "\0".into(), revision, ..get("\0") };
        lines.extend(api.range(all)?.kvs.iter().map(|kv| format!("{kv:?}")));
        let history = api.history(compact_revision.max(1) + 1, revision)?;
        lines.extend(history.iter().map(|event| format!("{event:?}")));
        lines.extend(api.members()?.iter().map(|member| format!("{member:?}")));
        let alarms = api.alarm(pb::AlarmRequest::default())?.alarms;
        lines.extend(alarms.iter().map(|alarm| format!("{alarm:?}")));
        for pb::LeaseStatus { id } in api.lease_leases(Default::default())?.leases {
            let mut lease =
                api.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true })?;
            lease.keys.sort();
            lines.insert(format!("lease {id} of {} s: {:?}", lease.granted_ttl, lease.keys));
        }
        for name in api.user_list(Default::default())?.users {
            let user = api.user_get(pb::AuthUserGetRequest { name: name.clone() })?;
            lines.insert(format!("user {name}: {:?}", user.roles));
        }
        for name in api.role_list(Default::default())?.roles {
            let role = api.role_get(pb::AuthRoleGetRequest { role: name.clone() })?;
            lines.insert(format!("role {name}: {:?}", role.perm));
        }
        let auth_revision = match api.auth_status(Default::default()) {
            Err(why) if why.code() == Code::Unimplemented => None,
            status => Some(status?.auth_revision),
        };
        Ok(State { cluster_id, member_id, revision, auth_revision, lines })
    }

    /// The difference from another state, apart from the member id; `None` if there is none.
    pub(crate) fn difference(&self, expected: &State) -> Option<String> {
        let mut report = Vec::new();
        for (side, one, other) in [("missing", expected, self), ("unexpected", self, expected)] {
            let (summary, rest): (Vec<_>, Vec<_>) =
                one.lines.difference(&other.lines).partition(|line| !line.contains("KeyValue"));
            let lines = summary.into_iter().chain(rest.into_iter().take(PRINTED_MAX));
            report.extend(lines.map(|line| format!("{side}: {line:.300}")));
        }
        if let Some((found, expected)) = self.auth_revision.zip(expected.auth_revision)
            && found != expected
        {
            report.push(format!("auth revision {found}, not {expected}"));
        }
        (!report.is_empty()).then(|| report.join("\n"))
    }

    /// Fails unless a member has this state, and this id.
    #[track_caller]
    pub(super) fn assert_at(&self, member: &Server, when: &str) {
        let found = State::of(member);
        assert_eq!(found.member_id, self.member_id, "{when}");
        if let Some(difference) = found.difference(self) {
            panic!(
                "{when}, {:?} at {} differs:\n{difference}",
                member.program(),
                member.endpoint()
            );
        }
    }
}

/// Fails unless members have the same state. Clients may write keys meanwhile.
#[track_caller]
pub(super) fn assert_agree<'a>(members: impl IntoIterator<Item = &'a Server>, when: &str) {
    let mut members = members.into_iter();
    let first = members.next().expect("a cluster has members");
    let expected = State::of(first);
    for member in members {
        let found = ask(member, "the state is read", |api| State::read(api, expected.revision));
        if let Some(difference) = found.difference(&expected) {
            let [one, other] = [member, first].map(|it| (it.program(), it.endpoint()));
            panic!("{when}, {one:?} differs from {other:?}:\n{difference}");
        }
    }
}

/// Writes keys with a history, of which a part is compacted, and leases with and without keys.
pub(super) fn fill(member: &Server) {
    for round in 0..6 {
        let revision = ask(member, "keys are written", |api| {
            let key = format!("key/{round}").into();
            api.delete_range(pb::DeleteRangeRequest { key, ..Default::default() })?;
            (0..10).try_fold(0, |_, key| api.write(&format!("key/{key}"), &format!("{round}")))
        });
        if round == 3 {
            compact(member, revision);
        }
    }
    ask(member, "leases are granted", |api| {
        api.write_leased("leased/1", 1, 900)?;
        api.write_leased("leased/2", 1, 900)?;
        api.write_leased("revoked", 2, 900)?;
        api.lease_revoke(pb::LeaseRevokeRequest { id: 2 })?;
        or_done(api.lease_grant(pb::LeaseGrantRequest { id: 3, ttl: 1800 }), "already exists")
    });
}

pub(super) fn compact(member: &Server, revision: i64) {
    ask(member, "the history is compacted", |api| {
        or_done(api.compact(pb::CompactionRequest { revision, physical: true }), "compacted")
    });
}

/// Adds `root`, and `alice`, who may use the keys below `alice/`, and turns auth on.
pub(super) fn enable_auth(member: &Server) {
    ask(member, "auth is enabled", |api| {
        or_done(api.role_add(pb::AuthRoleAddRequest { name: "own".into() }), "already exists")?;
        let perm =
            Some(Permission { perm_type: 2, key: "alice/".into(), range_end: "alice0".into() });
        api.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "own".into(), perm })?;
        add_user(api, "root", "root")?;
        add_user(api, "alice", "own")?;
        api.auth_enable(Default::default())
    });
}

pub(super) fn add_user(api: &Api, name: &str, role: &str) -> Result<(), Status> {
    let request = pb::AuthUserAddRequest {
        name: name.into(),
        password: PASSWORD.into(),
        options: Some(UserAddOptions::default()),
        ..Default::default()
    };
    or_done(api.user_add(request), "already exists")?;
    let request = pb::AuthUserGrantRoleRequest { user: name.into(), role: role.into() };
    api.user_grant_role(request).map(drop)
}

/// Fails unless a user with the role `own` has its password and its permissions. Writes nothing.
pub(super) fn assert_permissions(member: &Server, user: &str) {
    ask(member, "the user has its permissions and no others", |_| {
        let api = Api::log_in(&member.endpoint(), user, PASSWORD)?;
        api.read("alice/key")?;
        let denied = api.write("forbidden", "").expect_err("the user has no permission");
        or_done(Err::<(), _>(denied), "permission denied")
    });
    assert!(Api::log_in(&member.endpoint(), user, "wrong").is_err());
}
