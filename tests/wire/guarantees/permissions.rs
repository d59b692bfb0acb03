//! Checks that a user has exactly the permissions that were granted last, on every member.

use futures::future::join3;
use futures::{StreamExt as _, stream};
use kat_proto::authpb::Permission;
use kat_proto::authpb::permission::Type;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::auth_client::AuthClient;
use tonic::{Code, Response, Status};

use super::calls::{Connection, or_done, retry};
use super::lag::{Round, Trial};
use super::models::keyspace::holds;
use super::models::{Role, random_permission};
use super::{seeded, single_member};
use crate::differences::rights::{enforce, log_in, with};
use crate::support::rng::Rng;
use crate::support::server::Server;
use crate::support::wait::{block_on, until_async};

const CHANGES: usize = 400;
const ACCESSES_PER_CHANGE: usize = 4;
/// The roles of the user `alice`.
const ROLES: [&str; 2] = ["first", "second"];
/// A key at each bound of the random permissions, and one between any two bounds.
const KEYS: [&str; 7] = ["j", "k", "k1", "l", "l1", "m", "m1"];

/// Enables authentication, and returns the tokens of `root` and `alice`.
async fn set_up(member: &Server) -> (String, String) {
    let channel = Connection::to(member).channel;
    let (root, mut auth) = (enforce(&channel).await.unwrap(), AuthClient::new(channel.clone()));
    for role in ROLES {
        auth.role_add(with(&root, pb::AuthRoleAddRequest { name: role.into() })).await.unwrap();
        let grant = pb::AuthUserGrantRoleRequest { user: "alice".into(), role: role.into() };
        auth.user_grant_role(with(&root, grant)).await.unwrap();
    }
    (root, log_in(&channel, "alice", "secret").await.unwrap())
}

async fn grant(root: &Connection, role: &str, given: &Permission) -> Result<Response<()>, Status> {
    let grant = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(given.clone()) };
    let mut auth = AuthClient::new(root.channel.clone());
    Ok(auth.role_grant_permission(with(&root.token, grant)).await?.map(drop))
}

async fn revoke(root: &Connection, role: &str, taken: &Permission) -> Result<(), Status> {
    let Permission { key, range_end, .. } = taken.clone();
    let revoke = pb::AuthRoleRevokePermissionRequest { role: role.into(), key, range_end };
    let mut auth = AuthClient::new(root.channel.clone());
    auth.role_revoke_permission(with(&root.token, revoke)).await.map(drop)
}

/// Grants or revokes a random permission, and checks what the role lists then.
async fn change(
    root: &Connection,
    name: &str,
    role: &mut Role,
    rng: &mut Rng,
) -> Result<(), String> {
    let permission = random_permission(rng);
    if rng.chance(400) {
        grant(root, name, &permission).await.unwrap();
        role.grant(permission);
    } else {
        let outcome = revoke(root, name, &permission).await;
        assert_eq!(outcome.is_ok(), role.revoke(&permission), "{permission:?}: {outcome:?}");
    }
    let get = with(&root.token, pb::AuthRoleGetRequest { role: name.into() });
    role.check(&AuthClient::new(root.channel.clone()).role_get(get).await.unwrap().get_ref().perm)
}

/// Whether the roles together allow an access to each key of its range.
fn allows(roles: &[Role], wanted: &Permission) -> bool {
    let covers = |it: &Permission, key: &str| holds(&it.key, &it.range_end, key.as_bytes());
    let has = |access: Type, key: &str| {
        let mut held = roles.iter().flat_map(|role| &role.0).filter(|it| covers(it, key));
        held.any(|it| [access, Type::Readwrite].contains(&it.perm_type()))
    };
    KEYS.into_iter().filter(|key| covers(wanted, key)).all(|key| match wanted.perm_type() {
        Type::Readwrite => has(Type::Read, key) && has(Type::Write, key),
        access => has(access, key),
    })
}

/// Sends a request that needs exactly this permission, and returns whether it was allowed.
async fn try_access(user: &Connection, wanted: &Permission) -> bool {
    let Permission { key, range_end, .. } = wanted.clone();
    let prev_kv = wanted.perm_type() == Type::Readwrite;
    let outcome = if wanted.perm_type() == Type::Read {
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        user.kv().range(with(&user.token, range)).await.map(drop)
    } else if range_end.is_empty() {
        let put = pb::PutRequest { key, prev_kv, ..Default::default() };
        user.kv().put(with(&user.token, put)).await.map(drop)
    } else {
        let delete = pb::DeleteRangeRequest { key, range_end, prev_kv };
        user.kv().delete_range(with(&user.token, delete)).await.map(drop)
    };
    outcome.inspect_err(|why| assert_eq!(why.code(), Code::PermissionDenied, "{why}")).is_ok()
}

fn random_access(rng: &mut Rng) -> Permission {
    let (wanted, key) = (random_permission(rng), KEYS[rng.place(KEYS.len())].into());
    if wanted.range_end.is_empty() { Permission { key, ..wanted } } else { wanted }
}

#[test]
fn roles_and_accesses_agree_with_the_model() {
    let (server, mut rng) = (single_member(), seeded());
    let (mut roles, mut lists, mut accesses) = (<[Role; 2]>::default(), Vec::new(), Vec::new());
    block_on(async {
        let (member, (root, user)) = (Connection::to(&server), set_up(&server).await);
        let (root, user) = (member.with_token(&root), member.with_token(&user));
        for _ in 0..CHANGES {
            let at = rng.place(ROLES.len());
            lists.extend(change(&root, ROLES[at], &mut roles[at], &mut rng).await.err());
            for _ in 0..ACCESSES_PER_CHANGE {
                let wanted = random_access(&mut rng);
                let is_allowed = try_access(&user, &wanted).await;
                if is_allowed != allows(&roles, &wanted) {
                    accesses.push(format!("allowed: {is_allowed}, for {wanted:?} with {roles:?}"));
                }
            }
        }
    });
    let first: Vec<_> = lists.first().into_iter().chain(accesses.first()).cloned().collect();
    let counts = format!("{} wrong lists, {} wrong accesses", lists.len(), accesses.len());
    assert!(first.is_empty(), "{counts}:\n{}", first.join("\n"));
}

/// Makes the three calls that need permissions for the keys of a lease; names those that succeed.
async fn allowed_calls(user: &Connection, id: i64) -> Vec<&'static str> {
    let keys = async {
        let request = with(&user.token, pb::LeaseTimeToLiveRequest { id, keys: true });
        user.leases().lease_time_to_live(request).await.ok().map(|_| "TimeToLive")
    };
    let renewal = async {
        let requests = stream::iter([pb::LeaseKeepAliveRequest { id }]).chain(stream::pending());
        let responses = user.leases().lease_keep_alive(with(&user.token, requests)).await.ok()?;
        responses.into_inner().message().await.ok()?.map(|_| "KeepAlive")
    };
    let list = async {
        let request = with(&user.token, pb::LeaseLeasesRequest {});
        user.leases().lease_leases(request).await.ok().map(|_| "Leases")
    };
    <[_; 3]>::from(Box::pin(join3(keys, renewal, list)).await).into_iter().flatten().collect()
}

/// Ends the user's access to a lease during a lag: by a forbidden key, or by a revocation.
async fn forbidden_calls(round: &Round<'_>, token: &str) -> Vec<&'static str> {
    let (root, user) = (&round.ahead, round.behind.with_token(token));
    let (key, perm_type) = (format!("open/{}", round.number), Type::Readwrite.into());
    let permission = Permission { perm_type, key: key.clone().into(), ..Default::default() };
    retry("a grant", async || grant(root, ROLES[0], &permission).await).await;
    let lease = root.grant().await;
    round.behind.put(&key, lease).await;
    let are_allowed = async || (allowed_calls(&user, lease).await.len() == 3).then_some(());
    until_async("the user may use the lease", are_allowed).await;

    round.begin_lag().await;
    if round.number.is_multiple_of(3) {
        let call =
            async || or_done(revoke(root, ROLES[0], &permission).await, Code::FailedPrecondition);
        retry("a revocation", call).await;
    } else {
        root.put("secret", lease).await;
    }
    let allowed = round.end_lag_during(allowed_calls(&user, lease)).await;
    root.revoke(lease).await;
    allowed
}

#[test]
fn a_lagging_member_allows_no_forbidden_lease_call() {
    let trial = Trial::start();
    let (root, user) = block_on(set_up(&trial.cluster[0]));
    trial.run(&root, &async |round| forbidden_calls(round, &user).await);
}
