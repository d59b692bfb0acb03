//! What members do together, while some of them are away.

use futures::FutureExt as _;
use tokio::net::TcpListener;

use super::nodes::{found, found_with, has, join, leader, metric, put, start, stop, until};
use crate::net::tls::Authority;
use crate::transport::identity;
use kat_core::replica::Peers as _;
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::MemberId;
use kat_proto::kat::log::{MemberAdd, MemberUpdate};
use kat_proto::kat::peer::{Message, MessageType};

#[tokio::test(flavor = "multi_thread")]
async fn members_replicate_and_connect_again() {
    let (machines, _) = found(3).await;
    let mut nodes = start(machines).await;
    let leads = leader(&nodes).await;
    let follower = (leads + 1) % 3;
    // A follower passes it on, and it is larger than what a socket holds.
    put(&nodes[follower].replica, "large", 6 << 20).await;
    until("the same on all", || nodes.iter().all(|node| has(&node.replica, "large"))).await;
    let id = nodes[follower].id();
    until("connected", || nodes[leads].transport.active_since(id).is_some()).await;
    assert!(metric(&nodes[leads], "etcd_network_peer_sent_bytes_total") > 6e6);

    nodes[follower].close_port().await;
    until("disconnected", || nodes[leads].transport.active_since(id).is_none()).await;
    put(&nodes[leads].replica, "meanwhile", 1).await;
    nodes[follower].open_port().await;
    until("connected again", || nodes[leads].transport.active_since(id).is_some()).await;
    put(&nodes[follower].replica, "later", 1).await;
    for key in ["meanwhile", "later"] {
        until(key, || nodes.iter().all(|node| has(&node.replica, key))).await;
    }
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_away_gets_a_snapshot() {
    let (machines, _) = found(3).await;
    let mut nodes = start(machines).await;
    let leads = leader(&nodes).await;
    put(&nodes[leads].replica, "before", 1).await;
    let away = nodes.remove(leads).stop().await;
    // The others elect a leader, and go on for longer than their logs reach back.
    put(&nodes[0].replica, "large", 5 << 20).await;
    for number in 0..100 {
        put(&nodes[0].replica, &format!("key {number}"), 100).await;
    }
    nodes.push(away.start().await);
    let back = nodes.last().unwrap();
    until("all data", || has(&back.replica, "large") && has(&back.replica, "key 99")).await;
    until("both sides have counted a snapshot", || {
        let sent = nodes.iter().map(|node| metric(node, "etcd_network_snapshot_send_success"));
        metric(back, "etcd_network_snapshot_receive_success") > 0.0 && sent.sum::<f64>() > 0.0
    })
    .await;
    put(&back.replica, "after", 1).await;
    until("the same on all", || nodes.iter().all(|node| has(&node.replica, "after"))).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_new_url_is_found_there() {
    let (machines, _) = found(3).await;
    let mut nodes = start(machines).await;
    let leads = leader(&nodes).await;
    let moving = (leads + 1) % 3;
    let id = nodes[moving].id();
    until("connected", || nodes[leads].transport.active_since(id).is_some()).await;
    let url = nodes[moving].move_port().await;
    until("disconnected", || nodes[leads].transport.active_since(id).is_none()).await;
    let update = Request::MemberUpdate(MemberUpdate { member: id.0, peer_urls: vec![url] });
    nodes[leads].replica.change_members(&Caller::default(), update).await.unwrap();
    until("connected again", || nodes[leads].transport.active_since(id).is_some()).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_replicate_over_tls() {
    let authority = Authority::new();
    let member = |id: u64| Some(authority.member(&id.to_string(), "127.0.0.1"));
    let (machines, _) = found_with(3, member).await;
    let nodes = start(machines).await;
    let leads = leader(&nodes).await;
    put(&nodes[(leads + 1) % 3].replica, "large", 3 << 20).await;
    until("the same on all", || nodes.iter().all(|node| has(&node.replica, "large"))).await;
    stop(nodes).await;
}

/// A listener takes connections, and nothing reads from them: the transfer does not end.
#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_of_the_store_is_known_while_it_lasts() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    leader(&nodes).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer_ur_ls = vec![format!("http://{}", listener.local_addr().unwrap())];
    let member = pb::Member { id: 2, peer_ur_ls, is_learner: true, ..pb::Member::default() };
    let add = MemberAdd { member: Some(member), learners_max: 1, replaces: 0 };
    let add = Request::MemberAdd(add);
    nodes[0].replica.change_members(&Caller::default(), add).await.unwrap();
    let transport = &nodes[0].transport;
    let learner = MemberId(2);
    let message = Message { to: 2, r#type: MessageType::MsgSnapshot.into(), ..Message::default() };
    // It has said that it runs kat.
    let headers = identity::identity_headers(nodes[0].replica.identity().cluster, learner, &[]);
    let local = transport.local_member().unwrap();
    let greet = || transport.check_sender_process(&local, &headers).now_or_never();
    until("the learner is known", || greet().is_some() && transport.send(message.clone())).await;
    assert!(transport.sends_store_to(learner));
    assert!(transport.active_since(learner).is_none());
    drop(listener);
    until("the transfer breaks off", || !transport.sends_store_to(learner)).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_gets_all_data() {
    let (machines, _) = found(1).await;
    let mut nodes = start(machines).await;
    leader(&nodes).await;
    put(&nodes[0].replica, "large", 2 << 20).await;
    for id in [2, 3] {
        let (machine, member) = join(id).await;
        let add = MemberAdd { member: Some(member), learners_max: 1, replaces: 0 };
        let add = Request::MemberAdd(add);
        nodes[0].replica.change_members(&Caller::default(), add).await.unwrap();
        let new = machine.start().await;
        until("all data", || has(&new.replica, "large")).await;
        put(&new.replica, &format!("from {id}"), 1).await;
        nodes.push(new);
    }
    until("the same on all", || nodes.iter().all(|node| has(&node.replica, "from 3"))).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_members_is_told_with_its_list_and_the_end_without() {
    let (machines, members) = found(1).await;
    let nodes = start(machines).await;
    let replica = nodes[0].replica.clone();
    assert_eq!(replica.members_changed(&[]).await.as_ref(), Some(&members));
    stop(nodes).await;
    assert_eq!(replica.members_changed(&members).await, None);
}
