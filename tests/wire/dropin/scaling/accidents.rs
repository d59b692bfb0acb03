//! Pods of a StatefulSet with old or damaged volumes, wrong names, and an operator's own changes.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use super::{keys, three_with_a_key};
use crate::dropin::READY;
use crate::dropin::pods::{Pods, peer_url};
use crate::support::server::Program;
use crate::support::wait::{until, within};

#[test]
fn pods_that_a_forced_cluster_has_removed_give_up_their_own_quorum() {
    let Some((mut pods, ids)) = three_with_a_key() else { return };
    pods.scale(0);
    pods.declare(1);
    pods.start_as(0, Program::Kat, "--force-new-cluster");
    pods.etcdctl(0, "put /b 1");
    pods.scale(0);
    pods.declare(3);
    (1..3).for_each(|pod| pods.start(pod));
    pods.etcdctl(1, "get /a");
    pods.start(0);
    let after = pods.await_size(3);
    assert!(after[0] == ids[0] && after[1] != ids[1] && after[2] != ids[2], "{ids:?} {after:?}");
    assert_eq!([keys(&pods, 1), keys(&pods, 2)], [["/a", "/b"]; 2]);
}

#[test]
fn a_corrupt_member_is_not_left_alone_but_may_be_removed() {
    let Some((mut pods, ids)) = three_with_a_key() else { return };
    let raise = |pods: &Pods, action: &str, pod: usize| {
        let id = u64::from_str_radix(&ids[pod], 16).unwrap().to_string();
        let alarm = json!({ "action": action, "memberID": id, "alarm": "CORRUPT" });
        pods.post(0, "maintenance/alarm", &alarm);
    };
    raise(&pods, "ACTIVATE", 0);
    pods.declare(1);
    let waits = |pod: &usize| pods.log(*pod).contains("no quorum without kat-0");
    until("the leader waits", || (0..3).find(waits));
    assert_eq!(until("a list", || pods.voters(0)), ids);
    raise(&pods, "ACTIVATE", 2);
    raise(&pods, "DEACTIVATE", 0);
    assert_eq!(pods.await_size(1), ids[..1]);
}

#[test]
fn a_second_voter_that_an_operator_has_added_restores_the_quorum() {
    for program in [Program::Kat, Program::Older("3.5")] {
        let Some(mut pods) = Pods::new() else { return };
        pods.declare(1);
        pods.start_as(0, program, &format!("--initial-cluster=kat-0={}", peer_url(0)));
        pods.etcdctl(0, "put /a 1");
        pods.etcdctl(0, &format!("member add kat-1 --peer-urls={}", peer_url(1)));
        pods.scale(2);
        pods.await_size(2);
        assert_eq!(keys(&pods, 1), ["/a"]);
    }
}

/// Returns three stopped pods with a key, of which the first has its volume from the size of 1.
fn three_with_an_early_volume() -> Option<(Pods, Vec<String>)> {
    let mut pods = Pods::new()?;
    pods.scale(1);
    pods.await_size(1);
    pods.scale(0);
    let (data_dir, copy) = (pods.data_dir(0), pods.folder.path("copy"));
    assert!(Command::new("cp").arg("-a").args([&data_dir, &copy]).status().unwrap().success());
    pods.scale(3);
    let ids = pods.await_size(3);
    pods.etcdctl(1, "put /a 1");
    pods.scale(0);
    pods.lose_volume(0);
    fs::rename(copy, data_dir).unwrap();
    Some((pods, ids))
}

#[test]
fn a_volume_from_before_the_growth_serves_no_client_beside_the_others() {
    let Some((mut pods, _)) = three_with_an_early_volume() else { return };
    pods.declare(3);
    (1..3).for_each(|pod| pods.start(pod));
    pods.etcdctl(1, "get /a");
    pods.delete_statefulset();
    pods.start(0);
    assert!(matches!(pods.process(0).end().code(), Some(8 | 11)));
    assert!(!pods.process(0).log().contains(READY));
}

#[test]
fn a_volume_from_before_the_growth_stops_its_pod_and_sets_no_other_aside() {
    let Some((mut pods, ids)) = three_with_an_early_volume() else { return };
    pods.scale(1);
    pods.await_size(1);
    (0..30).for_each(|_| drop(pods.etcdctl(0, "put /fork 1")));
    pods.scale(3);
    // raft may find the fork first.
    assert!(matches!(pods.process(0).end().code(), Some(8 | 11)));
    pods.lose_volume(0);
    pods.start(0);
    assert_eq!(pods.await_size(3)[1..], ids[1..]);
    assert_eq!(keys(&pods, 0), ["/a"]);
}

#[test]
fn a_name_that_leads_to_another_pod_or_cluster_is_no_evidence() {
    let Some(mut pods) = Pods::new() else { return };
    pods.declare(3);
    pods.misdirect(2, 1);
    pods.start(1);
    pods.process(1).wait_for("waiting for kat-0");
    pods.start(0);
    pods.process(0).wait_for("no cluster begins while kat-2 may have data");
    pods.variables.push(("ETCD_INITIAL_ADVERTISE_PEER_URLS", "http://127.0.1.5:2380".to_owned()));
    pods.start_as(4, Program::Etcd, "");
    pods.variables.clear();
    pods.set_claim(4, false);
    pods.process(4).wait_for(READY);
    pods.misdirect(2, 4);
    pods.kill(0);
    pods.start(0);
    pods.process(0).wait_for("no cluster begins while kat-2 may have data");
    assert_eq!(pods.voters(4).unwrap().len(), 1);
}

#[test]
fn a_removed_member_with_a_damaged_log_joins_again() {
    let Some((mut pods, ids)) = three_with_a_key() else { return };
    pods.kill(2);
    pods.declare(2);
    pods.await_size(2);
    fs::remove_dir_all(pods.data_dir(2).join("member/log")).unwrap();
    pods.scale(3);
    assert_ne!(pods.await_size(3)[2], ids[2]);
}

/// Returns three pods, of which the last has kat and is not ready: etcd has a wrong address of it.
fn takeover_with_a_stale_name() -> Option<Pods> {
    let mut pods = Pods::new()?;
    pods.start_three_with_etcd("");
    pods.stop(2..3);
    pods.misdirect(2, 8);
    until("etcd has that address", || (0..2).find(|pod| pods.log(*pod).contains("127.0.1.9:2380")));
    pods.start(2);
    until("it waits", || pods.readiness(2).contains("does not reach this pod").then_some(()));
    Some(pods)
}

#[test]
fn a_pod_that_etcd_never_resolves_becomes_ready_in_the_end() {
    let Some(pods) = takeover_with_a_stale_name() else { return };
    let is_ready = || pods.readiness(2).starts_with("ok").then_some(());
    within(Duration::from_secs(50), "it is ready", is_ready);
}

#[test]
fn a_pod_that_etcd_cannot_resolve_is_not_ready_but_serves_the_quorum() {
    let Some(mut pods) = takeover_with_a_stale_name() else { return };
    pods.stop(1..2);
    pods.etcdctl(0, "put /a 1");
    pods.misdirect(0, 0);
    until("it is ready", || pods.readiness(2).starts_with("ok").then_some(()));
    assert_eq!(keys(&pods, 2), ["/a"]);
}
