//! Accounts in a cluster: a login at one member is good at all of them, also at a member that is
//! behind.

use kat_proto::etcdserverpb as pb;
use kat_proto::etcdserverpb::kv_client::KvClient;
use rustix::process::Signal;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::Cluster;
use crate::differences::rights::{change_password, enforce, log_in, with};
use crate::support::server::{Program, Server};
use crate::support::wait::{block_on, in_time};

async fn channel(member: &Server) -> Channel {
    let endpoint = Endpoint::from_shared(member.endpoint()).unwrap();
    endpoint.connect().await.expect("the member serves")
}

async fn get(channel: Channel, token: String) -> Result<usize, Status> {
    let request = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let found = KvClient::new(channel).range(with(&token, request)).await?;
    Ok(found.into_inner().kvs.len())
}

async fn put(channel: Channel, token: String) -> Result<(), Status> {
    let request = pb::PutRequest { key: "a".into(), ..Default::default() };
    KvClient::new(channel).put(with(&token, request)).await.map(drop)
}

/// Each call is sent to a paused member, which finds it together with the entries that it has
/// missed.
#[test]
fn a_member_that_is_behind_takes_new_logins() {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key");
    std::fs::write(&key, "a secret of the test's").unwrap();
    let signed = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display());
    for tokens in ["--auth-token=simple", signed.as_str()] {
        let mut cluster = Cluster::start(Program::Kat, 3, &[tokens, "--bcrypt-cost=4"]);
        let leader = cluster.leader();
        let behind = &cluster[(leader + 1) % 3];
        block_on(async {
            let (ahead, late) = (channel(&cluster[leader]).await, channel(behind).await);
            assert_eq!(get(late.clone(), String::new()).await.unwrap(), 0);

            behind.signal(Signal::STOP);
            let root = enforce(&ahead).await.unwrap();
            let read = tokio::spawn(get(late.clone(), root.clone()));
            // Meanwhile the read is sent.
            put(ahead.clone(), root.clone()).await.unwrap();
            behind.signal(Signal::CONT);
            let found = in_time("the read is answered", read).await.unwrap();
            assert_eq!(found.expect("authentication is on"), 1, "{tokens}");

            behind.signal(Signal::STOP);
            change_password(&ahead, &root, "root").await.unwrap();
            let root = log_in(&ahead, "root", "other").await.unwrap();
            let write = tokio::spawn(put(late, root.clone()));
            put(ahead, root).await.unwrap();
            behind.signal(Signal::CONT);
            let written = in_time("the write is answered", write).await.unwrap();
            written.expect("the password is the new one");
        });
    }
}
