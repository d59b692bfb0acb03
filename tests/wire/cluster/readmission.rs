//! Members that an init container has removed and added again, and that start with their old data.

use super::{Cluster, READY};
use crate::support::server::{PEER, Program, Server, connect, value};
use crate::support::wait::{block_on, until, until_async};

const EXISTING: &str = "--initial-cluster-state=existing";

/// Stops the last member, which runs kat, removes it, and adds a member with its peer URL. Returns
/// the new ID.
fn evict(cluster: &mut Cluster) -> u64 {
    let old = cluster.ids()[2];
    block_on(async { connect(&cluster[2].endpoint()).await.put("k", "v", None).await.unwrap() });
    cluster[2].terminate();

    let url = cluster[2].url(PEER);
    block_on(async {
        let client = connect(&cluster[0].endpoint()).await;
        let remove = async || client.clone().member_remove(old).await.ok();
        until_async("the member is removed", remove).await;
        let add = async || client.clone().member_add([&url], None).await.ok();
        until_async("a member is added", add).await.member().unwrap().id()
    })
}

fn assert_joins_as(member: &mut Server, id: u64) {
    member.spawn_again_with(&[EXISTING]);
    member.wait_for(READY);
    block_on(async {
        let mut client = connect(&member.endpoint()).await;
        assert_eq!(client.status().await.unwrap().header().unwrap().member_id(), id);
        assert_eq!(value(&mut client, "k").await, "v");
    });
    assert!(member.path("data/member.removed/member/log").is_dir());
}

/// Starts a member with further flags, and checks that it ends as a removed one, with its data.
fn assert_keeps_its_data(member: &mut Server, flags: &[&str], reason: &str) {
    member.spawn_again_with(flags);
    until("the member ends", || member.has_ended().then_some(()));
    assert!(member.log().contains(reason), "{}", member.log());
    assert!(member.path("data/member/log").is_dir());
    assert!(!member.path("data/member.removed").exists());
}

#[test]
fn it_joins_as_the_new_member_only_if_its_flags_say_that_the_cluster_exists() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let id = evict(&mut cluster);
    assert_keeps_its_data(&mut cluster[2], &[], "removed from its cluster");
    assert_joins_as(&mut cluster[2], id);

    let id = evict(&mut cluster);
    assert_joins_as(&mut cluster[2], id);
}

#[test]
fn it_joins_members_of_etcd_and_of_the_last_release() {
    for others in [Program::Etcd, Program::Previous] {
        let mut cluster = Cluster::start(others, 3, &[]);
        cluster[0].await_versions();
        cluster[2].terminate();
        cluster[2].start_again_as(Program::Kat);
        let id = evict(&mut cluster);
        assert_joins_as(&mut cluster[2], id);
    }
}

#[test]
fn a_process_that_the_peer_url_does_not_reach_keeps_its_data() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    evict(&mut cluster);
    let elsewhere = format!("--listen-peer-urls={}", Server::builder(Program::Kat).url(PEER));
    assert_keeps_its_data(&mut cluster[2], &[EXISTING, &elsewhere], "no member reaches");
}

#[test]
fn it_keeps_its_data_while_the_others_are_no_quorum() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let id = evict(&mut cluster);
    cluster[1].kill();
    assert_keeps_its_data(&mut cluster[2], &[EXISTING], "no quorum");
    cluster[1].start_again();
    assert_joins_as(&mut cluster[2], id);
}
