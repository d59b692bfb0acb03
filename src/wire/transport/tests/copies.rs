//! Processes that have the id of a member, and not its data.

use futures::FutureExt as _;
use http::{Method, StatusCode};
use prost::Message as _;
use tokio::net::TcpListener;

use super::nodes::{
    PATIENCE, TransportNode, found, has, join, leader, propose, put, start, stop, until,
};
use crate::net::client::{Client, request_builder};
use crate::transport::identity::ProcessIdentity;
use crate::transport::known::{PeerRecord, verify_member_process};
use crate::transport::urls::PeerUrls;
use crate::transport::{Exclusion, identity};
use kat_core::replica::{GENESIS, Peers as _};
use kat_core::store::{Caller, Request};
use kat_proto::etcdserverpb as pb;
use kat_proto::ids::{LogIndex, MemberId, Term};
use kat_proto::kat::log::{MemberAdd, MemberAttributes, MemberRemove};
use kat_proto::kat::peer::{Message, MessageType};

/// Why the other members refuse a node.
async fn refusal(node: &TransportNode) -> Exclusion {
    tokio::time::timeout(PATIENCE, node.transport.excluded()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_refused_and_its_original_goes_on() {
    let (machines, members) = found(3).await;
    let mut nodes = start(machines).await;
    let at = (leader(&nodes).await + 1) % 3;
    let id = nodes[at].id();
    // It has another port, and the others know that of the original.
    let (elsewhere, _) = join(id.0).await;
    let copy = elsewhere.wiped(id, members).start().await;
    assert_eq!(refusal(&copy).await, Exclusion::Copied);
    for key in ["beside the copy", "after the copy", "after a restart"] {
        put(&nodes[at].replica, key, 1).await;
        until(key, || nodes.iter().all(|node| has(&node.replica, key))).await;
        if key == "after the copy" {
            let original = nodes.remove(at).stop().await;
            nodes.insert(at, original.start().await);
        }
    }
    nodes.push(copy);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lacks_what_it_has_acknowledged_is_refused() {
    let (machines, _) = found(2).await;
    let mut nodes = start(machines).await;
    let leads = leader(&nodes).await;
    let node = nodes.remove(leads);
    let member = nodes.remove(0);
    let from = member.id().0;
    let to = node.id().0;
    let message =
        |kind: MessageType| Message { r#type: kind.into(), from, to, ..Message::default() };
    // It is too large to be posted.
    let context = vec![0; 5 << 20].into();
    let large = Message { context, ..message(MessageType::MsgHeartbeatResponse) };
    until("there is a stream", || member.transport.send(large.clone())).await;
    put(&node.replica, "key", 1).await;
    let term = node.replica.status().term;
    let committed = node.replica.status().commit;
    let last = member.replica.status().last;
    member.stop().await;
    let promised = node.transport.promised(MemberId(from));
    assert!(promised >= (term, committed) && promised <= (term, last), "{promised:?}");
    let ask = async |process: Option<ProcessIdentity>, body: Vec<u8>| {
        let cluster = node.replica.identity().cluster;
        let mut head = request_builder(Method::POST);
        let headers = head.headers_mut().unwrap();
        headers.extend(identity::identity_headers(cluster, MemberId(from), &[]));
        headers
            .extend(process.map(|process| (identity::PROCESS_HEADER, process.to_header_value())));
        let url = format!("http://{}", node.address);
        let client = Client::new(None, None);
        let answer =
            client.send_and_read_short(&url, "/raft", head, body.into(), PATIENCE).await.unwrap();
        (answer.status, answer.body_text())
    };
    // A stranger can post this. It neither stops the leader nor counts as a promise.
    let kind = MessageType::MsgAppendResponse;
    let index = u64::MAX;
    let forged = Message { term: term.0, index, ..message(kind) }.encode_to_vec();
    assert_eq!(ask(None, forged).await.0, StatusCode::BAD_REQUEST);
    let start =
        async |last| ask(Some(ProcessIdentity { number: 7, term, last }), b"nonsense".into()).await;
    let refused = (StatusCode::CONFLICT, Exclusion::Outdated.reason().to_owned());
    assert_eq!(start(LogIndex(committed.0 - 1)).await, refused);
    assert_eq!(start(last).await.0, StatusCode::BAD_REQUEST, "it is read");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_member_acknowledges_without_a_stream_is_promised_too() {
    let (machines, _) = found(2).await;
    let mut nodes = start(machines).await;
    let leads = leader(&nodes).await;
    // The raft leader cannot open a stream now, as in the first moments after a start.
    nodes[1 - leads].close_port().await;
    put(&nodes[leads].replica, "key", 1).await;
    let status = nodes[leads].replica.status();
    let promised = nodes[leads].transport.promised(nodes[1 - leads].id());
    assert!(promised >= (status.term, status.commit), "{promised:?} {status:?}");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_may_begin_to_serve_while_it_is_checked() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    leader(&nodes).await;
    let local = nodes[0].transport.local_member().unwrap();
    let id = nodes[0].id();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = PeerUrls::from(vec![format!("http://{}", listener.local_addr().unwrap())]);
    let founder = ProcessIdentity { number: 7, term: Term(0), last: GENESIS.0 };
    let check = async || {
        verify_member_process(&local, id, &PeerRecord::default(), &urls, Some(founder)).await
    };
    let serve = async {
        // It is asked whether the member runs there, and does not answer.
        let asked = listener.accept().await.unwrap();
        let client_urls = vec!["http://a:2379".to_owned()];
        let attributes = MemberAttributes { member: id.0, name: "a".to_owned(), client_urls };
        propose(&nodes[0].replica, &Request::MemberAttributes(attributes)).await;
        assert!(local.has_served_clients(id));
        drop((asked, listener));
    };
    assert_eq!(tokio::join!(check(), serve).0, Ok(()));
    assert_eq!(check().await, Err(Exclusion::Outdated), "later it has lost its data");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_request_of_a_founder_may_arrive_after_it_has_served() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    leader(&nodes).await;
    let local = nodes[0].transport.local_member().unwrap();
    let id = nodes[0].id();
    let client_urls = vec!["http://a:2379".to_owned()];
    let attributes = MemberAttributes { member: id.0, name: "a".to_owned(), client_urls };
    propose(&nodes[0].replica, &Request::MemberAttributes(attributes)).await;
    until("the status has the log", || local.process_identity().last > GENESIS.0).await;
    let urls = PeerUrls::from(vec![format!("http://{}", nodes[0].address)]);
    let at_start = ProcessIdentity { term: Term(0), last: GENESIS.0, ..local.process_identity() };
    assert_eq!(
        verify_member_process(&local, id, &PeerRecord::default(), &urls, Some(at_start)).await,
        Ok(())
    );
    // No entry has arrived since this request, although the term has risen.
    let restored = ProcessIdentity { term: GENESIS.1, ..local.process_identity() };
    let admitted =
        verify_member_process(&local, id, &PeerRecord::default(), &urls, Some(restored)).await;
    assert_eq!(admitted, Err(Exclusion::Outdated));
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_removed_before_it_has_the_store_is_told() {
    let (machines, _) = found(1).await;
    let nodes = start(machines).await;
    leader(&nodes).await;
    let (machine, _) = join(2).await;
    let new = machine.start().await;
    // The others know it at another URL.
    let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];
    let member = Some(pb::Member { id: 2, peer_ur_ls, is_learner: true, ..Default::default() });
    let add = Request::MemberAdd(MemberAdd { member, learners_max: 1, replaces: 0 });
    let remove = Request::MemberRemove(MemberRemove { member: 2 });
    let urls = [format!("http://{}", nodes[0].address)];
    for change in [add, remove] {
        new.transport.ask_whether_removed(&urls).await;
        assert!(new.transport.excluded().now_or_never().is_none());
        nodes[0].replica.change_members(&Caller::default(), change).await.unwrap();
    }
    new.transport.ask_whether_removed(&urls).await;
    assert_eq!(refusal(&new).await, Exclusion::Removed);
    new.stop().await;
    stop(nodes).await;
}
