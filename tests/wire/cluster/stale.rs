//! Members of an earlier cluster that call a new one, which must keep serving.

use std::fs;

use super::replacing::{data, grown, put};
use super::{Cluster, founders};
use crate::support::server::{PEER, Program, connect};
use crate::support::wait::block_on;

const IGNORED: &str = "old_cluster_ignored";

#[test]
fn a_cluster_with_a_new_token_only_warns_even_without_data() {
    let members = founders(Program::Kat, 3, &[]);
    drop(Cluster::found(Program::Kat, &members));
    let renew = |at: usize| {
        fs::remove_dir_all(members[at].path("data")).unwrap();
        members[at].clone().flags(&["--initial-cluster-token=second"])
    };
    let mut cluster = Cluster::found(Program::Kat, &[renew(0), renew(1)]);
    let mut stale = members[2].spawn();
    stale.wait_for("cluster ID mismatch");
    for member in cluster.iter_mut() {
        member.wait_for(IGNORED);
        put(&member.endpoint(), "after");
    }
}

#[test]
fn a_lone_member_with_data_yields_to_no_minority_and_after_a_restart_to_no_majority() {
    let mut cluster = grown(&[]);
    cluster.iter_mut().for_each(|member| member.kill());
    fs::remove_dir_all(data(&cluster[0])).unwrap();
    cluster[0].start_again();
    put(&cluster[0].endpoint(), "new");
    cluster[1].spawn_again_with(&[]);
    cluster[0].wait_for(IGNORED);
    cluster[0].kill();
    cluster[2].start_again();
    cluster[0].start_again();
    cluster[0].wait_for(IGNORED);
    put(&cluster[0].endpoint(), "after");
}

#[test]
fn an_initial_member_does_not_join_an_earlier_cluster_that_has_added_its_url() {
    let members = founders(Program::Kat, 3, &[]);
    let name = members[0].value("name").unwrap();
    let alone = format!("--initial-cluster={name}={}", members[0].url(PEER));
    let earlier = Cluster::found(Program::Kat, &[members[0].clone().flags(&[&alone])]);
    block_on(async {
        let learner = etcd_client::MemberAddOptions::new().with_is_learner();
        let mut client = connect(&earlier[0].endpoint()).await;
        client.member_add([members[2].url(PEER)], Some(learner)).await.unwrap();
    });
    let cluster = Cluster::found(Program::Kat, &members[1..]);
    put(&cluster[1].endpoint(), "new");
    assert_ne!(cluster.id(), earlier.id());
}
