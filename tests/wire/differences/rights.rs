//! Permissions and logins that end while a client watches.

use kat_proto::authpb::Permission;
use kat_proto::authpb::permission::Type;
use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::auth_client::AuthClient;
use kat_proto::etcdserverpb::kv_client::KvClient;
use kat_proto::etcdserverpb::watch_client::WatchClient;
use kat_proto::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::{EtcdFault, Server, TIMEOUT, ask};

/// A request with a token.
pub(crate) fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().expect("it is text"));
    }
    request
}

pub(crate) async fn log_in(
    channel: &Channel,
    name: &str,
    password: &str,
) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    let answer = AuthClient::new(channel.clone()).authenticate(request).await?;
    Ok(answer.into_inner().token)
}

pub(crate) async fn change_password(
    channel: &Channel,
    token: &str,
    name: &str,
) -> Result<(), Status> {
    let (name, password) = (name.to_owned(), "other".to_owned());
    let request = pb::AuthUserChangePasswordRequest {
        name,
        password,
        ..pb::AuthUserChangePasswordRequest::default()
    };
    AuthClient::new(channel.clone()).user_change_password(with(token, request)).await.map(drop)
}

/// Enables authentication with the users `root`, `alice` and `bob`, who may read keys that
/// begin with their names; returns the token of `root`.
pub(crate) async fn enforce(channel: &Channel) -> Result<String, Status> {
    let mut auth = AuthClient::new(channel.clone());
    for name in ["root", "alice", "bob"] {
        let (user, role) = (name.to_owned(), name.to_owned());
        let password = "secret".to_owned();
        let add = pb::AuthUserAddRequest { name: user.clone(), password, ..Default::default() };
        auth.user_add(add).await?;
        auth.role_add(pb::AuthRoleAddRequest { name: role.clone() }).await?;
        let perm = Permission {
            perm_type: Type::Read.into(),
            key: role.clone().into(),
            range_end: format!("{role}0").into(),
        };
        let grant = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(perm) };
        auth.role_grant_permission(grant).await?;
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await?;
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    log_in(channel, "root", "secret").await
}

struct Watching {
    _requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watching {
    /// Watches, as a user, the key with the user's name.
    async fn begin(channel: &Channel, name: &str) -> Watching {
        let token = log_in(channel, name, "secret").await.expect("a token");
        let (requests, inbox) = mpsc::channel(1);
        let create = pb::WatchCreateRequest { key: name.to_owned().into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(create).await.expect("the stream is to be opened");
        let mut client = WatchClient::new(channel.clone());
        let answer = client.watch(with(&token, ReceiverStream::new(inbox))).await;
        let mut watching =
            Watching { _requests: requests, responses: answer.expect("a stream").into_inner() };
        assert!(watching.next().await.expect("an answer").created);
        watching
    }

    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let next = timeout(TIMEOUT, self.responses.message()).await.expect("an answer in time");
        next.map(|response| response.expect("the stream does not just end"))
    }
}

/// The responses to `alice` after her permission is revoked, and to `bob` before and after
/// his password changes.
async fn loses_rights(channel: Channel) -> [Result<pb::WatchResponse, Status>; 3] {
    let root = enforce(&channel).await.expect("accounts are enforced");
    let mut alice = Watching::begin(&channel, "alice").await;
    let mut bob = Watching::begin(&channel, "bob").await;
    let put = async |key: &str| {
        let put = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
        KvClient::new(channel.clone()).put(with(&root, put)).await.expect("a put");
    };
    let (role, key, range_end) = ("alice".to_owned(), "alice".into(), "alice0".into());
    let revoke = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    let mut auth = AuthClient::new(channel.clone());
    auth.role_revoke_permission(with(&root, revoke)).await.expect("it is revoked");
    put("alice").await;
    put("bob").await;
    let heard = [alice.next().await, bob.next().await];
    change_password(&channel, &root, "bob").await.expect("it is changed");
    put("bob").await;
    let [of_alice, of_bob] = heard;
    [of_alice, of_bob, bob.next().await]
}

#[test]
fn watching_after_permissions_are_revoked() {
    let cheap = ["--bcrypt-cost=4"];
    let (etcd, ours) = (Server::etcd_with(&cheap), Server::kat_with(&cheap));
    for heard in ask(&etcd, loses_rights) {
        let events = heard.map_or(0, |response| response.events.len());
        EtcdFault::WatchOutlivesPermission.assert_in_etcd(&events, &1);
    }
    let [alice, bob, bob_later] = ask(&ours, loses_rights);
    let alice = alice.expect("her other watchers would go on");
    assert!(alice.canceled && alice.events.is_empty());
    let why = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(alice.cancel_reason, why);
    assert_eq!(bob.expect("he has not lost anything").events.len(), 1);
    let end = bob_later.expect_err("he must log in again");
    assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: invalid auth token"));
}

#[test]
fn a_watch_goes_on_after_the_same_password_and_after_changes_for_others() {
    let cheap = ["--bcrypt-cost=4"];
    for server in [Server::etcd_with(&cheap), Server::kat_with(&cheap)] {
        let heard = ask(&server, async |channel: Channel| {
            let root = enforce(&channel).await.unwrap();
            let mut bob = Watching::begin(&channel, "bob").await;
            let (mut auth, name) = (AuthClient::new(channel.clone()), "bob".to_owned());
            let password = "secret".to_owned();
            let same = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            auth.user_change_password(with(&root, same)).await.unwrap();
            change_password(&channel, &root, "alice").await.unwrap();
            let other = pb::AuthRoleDeleteRequest { role: "alice".to_owned() };
            auth.role_delete(with(&root, other)).await.unwrap();
            let put = pb::PutRequest { key: "bob".into(), ..Default::default() };
            KvClient::new(channel).put(with(&root, put)).await.unwrap();
            bob.next().await
        });
        assert_eq!(heard.unwrap().events.len(), 1);
    }
}

/// Changes a password with a token of `root` from before its own password changed.
async fn administers_with_an_old_token(channel: Channel) -> Result<(), Status> {
    let root = enforce(&channel).await.expect("accounts are enforced");
    change_password(&channel, &root, "alice").await.expect("its own password is the same");
    change_password(&channel, &root, "root").await.expect("it is changed");
    change_password(&channel, &root, "alice").await
}

#[test]
fn administering_with_a_token_of_an_old_password() {
    let folder = tempfile::tempdir().expect("a folder");
    let key = folder.path().join("key");
    std::fs::write(&key, "a secret of the test's").expect("it can be written");
    let tokens = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display());
    let arguments = [tokens.as_str(), "--bcrypt-cost=4"];
    let (etcd, ours) = (Server::etcd_with(&arguments), Server::kat_with(&arguments));
    ask(&etcd, administers_with_an_old_token).expect("etcd takes it");
    let refused = ask(&ours, administers_with_an_old_token).expect_err("it is refused");
    assert_eq!(refused.code(), Code::Unauthenticated);
    assert_eq!(refused.message(), "etcdserver: invalid auth token");
}
