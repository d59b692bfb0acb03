//! The paths of the JSON gateway, and the gRPC methods that they call.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::api::methods::{self, Method};

/// Maps each gateway path, without its `/v3/` prefix, to a gRPC method. `RangeStream` has no path.
const PATH_METHODS: &[(&str, &str)] = &[
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", "/etcdserverpb.Watch/Watch"),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
];

/// The prefixes of all gateway paths; `/v3beta/` is for old clients.
const GATEWAY_PATH_PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

static ROUTES: LazyLock<BTreeMap<&str, &Method>> = LazyLock::new(|| {
    let method = |path| methods::find_by_path(path).expect("the methods are in proto/");
    PATH_METHODS.iter().map(|(path, called)| (*path, method(called))).collect()
});

/// The gRPC method that a path calls, if it has one.
pub(crate) fn find_grpc_method(path: &str) -> Option<&'static Method> {
    let rest = GATEWAY_PATH_PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))?;
    ROUTES.get(rest).copied()
}

/// Every path with its method.
#[cfg(any(test, fuzzing))]
pub(crate) fn all_routes() -> impl Iterator<Item = (String, &'static Method)> {
    ROUTES.iter().map(|(path, method)| (format!("/v3/{path}"), *method))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::methods::{METHODS, StreamingKind};

    #[test]
    fn every_method_that_etcd_maps_has_a_path() {
        let unmapped = METHODS.iter().filter(|method| {
            let is_mapped = ROUTES.values().any(|mapped| mapped.path == method.path);
            !["Health", "Migration", "Query"]
                .iter()
                .any(|it| method.service_and_method_names().0.ends_with(it))
                && !is_mapped
        });
        let unmapped: Vec<_> = unmapped.map(|method| method.path.as_str()).collect();
        assert_eq!(unmapped, ["/etcdserverpb.KV/RangeStream"]);
        assert_eq!(ROUTES.len(), PATH_METHODS.len());
    }

    #[test]
    fn a_path_is_found_under_both_prefixes_and_no_other() {
        for path in ["/v3/kv/range", "/v3beta/kv/range"] {
            let method = find_grpc_method(path).unwrap();
            assert_eq!(
                (method.path.as_str(), method.kind),
                ("/etcdserverpb.KV/Range", StreamingKind::Unary)
            );
        }
        for path in ["/v3alpha/kv/range", "/v3/kv/range/", "/v3/", "/v3", "/v3/v3/kv/range", ""] {
            assert!(find_grpc_method(path).is_none(), "{path}");
        }
    }
}
