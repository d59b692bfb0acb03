//! Clients without a login, or with few permissions.

use pb::auth_client::AuthClient;

use super::*;
use crate::support::wait::block_on;

/// The quota of the store.
const QUOTA: &str = "--quota-backend-bytes=1000000";

/// A server with authentication, and the token of `root`.
async fn with_accounts() -> (Server, String) {
    let server = Server::kat_with(&[QUOTA]);
    let mut auth = AuthClient::new(channel(&server).await);
    let (name, password) = ("root".to_owned(), "secret".to_owned());
    let add = pb::AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        ..Default::default()
    };
    auth.user_add(add).await.unwrap();
    let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let login = pb::AuthenticateRequest { name, password };
    let token = auth.authenticate(login).await.unwrap().into_inner().token;
    (server, token)
}

fn with_token<T>(message: T, token: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

fn put(value_bytes: usize) -> pb::PutRequest {
    let value = vec![b'v'; value_bytes].into();
    pb::PutRequest { key: "a".into(), value, ..Default::default() }
}

fn txn(puts: usize) -> pb::TxnRequest {
    let op = pb::RequestOp { request: Some(Op::RequestPut(pb::PutRequest::default())) };
    pb::TxnRequest { success: vec![op; puts], ..Default::default() }
}

#[test]
fn only_writes_that_could_be_made_raise_the_alarm() {
    block_on(async {
        let (server, root) = with_accounts().await;
        let mut client = KvClient::new(channel(&server).await);
        let no_user = "etcdserver: user name is empty";
        assert_eq!(client.put(put(1_100_000)).await.unwrap_err().message(), no_user);
        let many = client.txn(txn(10_000)).await.unwrap_err();
        assert_eq!(many.message(), "etcdserver: too many operations in txn request");
        let many = client.txn(with_token(txn(10_000), &root)).await.unwrap_err();
        assert_eq!(many.message(), "etcdserver: too many operations in txn request");
        client.put(with_token(put(1), &root)).await.expect("there is no alarm");
        let full = client.put(with_token(put(1_100_000), &root)).await.unwrap_err();
        assert_eq!(full.message(), "etcdserver: mvcc: database space exceeded");
        let full = client.put(with_token(put(1), &root)).await.unwrap_err();
        assert_eq!(full.message(), "etcdserver: mvcc: database space exceeded");
    });
}

#[test]
fn requests_without_a_login_do_not_reach_the_log() {
    block_on(async {
        let (server, root) = with_accounts().await;
        let mut client = KvClient::new(channel(&server).await);
        let mut maintenance =
            pb::maintenance_client::MaintenanceClient::new(channel(&server).await);
        let mut index = async || {
            let status = maintenance.status(with_token(pb::StatusRequest {}, &root)).await;
            status.unwrap().into_inner().raft_index
        };
        let before = index().await;
        for _ in 0..10 {
            client.put(put(100_000)).await.unwrap_err();
            let deletion = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
            client.delete_range(deletion).await.unwrap_err();
        }
        assert_eq!(index().await, before);
    });
}

#[test]
fn a_flood_of_wrong_passwords_delays_no_login() {
    const CONNECTIONS: usize = 4;
    const LOGINS: usize = 4000;
    let login = |name: &str, password: &str| pb::AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    };
    block_on(async {
        let (server, root) = with_accounts().await;
        let mut auth = AuthClient::new(channel(&server).await);
        let (name, password) = ("alice".to_owned(), "hers".to_owned());
        let add = pb::AuthUserAddRequest { name, password, ..Default::default() };
        auth.user_add(with_token(add, &root)).await.unwrap();
        let mut waiting = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut send = raw(&server).await;
            for number in 0..LOGINS / CONNECTIONS {
                send = send.ready().await.unwrap();
                let path = head("/etcdserverpb.Auth/Authenticate");
                let (response, mut stream) = send.send_request(path, false).unwrap();
                stream.send_data(framed(&login("root", "wrong")), true).unwrap();
                if number % 2 == 0 {
                    // The client cancels its login, before the server has hashed the
                    // password or after.
                    stream.send_reset(h2::Reason::CANCEL);
                }
                waiting.push(response);
            }
        }
        for (name, password) in [("root", "secret"), ("alice", "hers")] {
            let login = timeout(TIMEOUT, auth.authenticate(login(name, password))).await;
            login.expect("it has its turn").unwrap();
        }
        let mut client = KvClient::new(channel(&server).await);
        let written = timeout(TIMEOUT, client.put(with_token(put(1), &root))).await;
        written.expect("writes go on").unwrap();
        drop(waiting);
    });
}
