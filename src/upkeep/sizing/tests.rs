//! Checks the decisions on clusters that are written as text.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::*;
use crate::statefulset::{Kubernetes, KubernetesError};
use kat_proto::ids::LogIndex;

struct Absent;

#[async_trait]
impl Kubernetes for Absent {
    async fn replicas(&self) -> Result<usize, KubernetesError> {
        Err(KubernetesError::Silent(String::new()))
    }

    async fn bound_claim(&self, _: usize) -> Result<Option<String>, KubernetesError> {
        Err(KubernetesError::Silent(String::new()))
    }
}

fn set_of(pod: &str, url: &str) -> Result<StatefulSet, String> {
    StatefulSet::new("kat", pod, &[url.to_owned()], Arc::new(Absent))
}

fn set() -> StatefulSet {
    set_of("kat-0", "http://kat-0.peers:2380").unwrap()
}

/// One letter for each pod, whose ordinal is its id: `v` is a voter, `l` a learner, `n` a learner
/// that has not started, and `x` a voter that is no pod. Capitals are healthy.
fn members(text: &str) -> (Vec<Member>, Vec<MemberId>) {
    let member = |(pod, letter): (usize, char)| Member {
        id: pod as u64,
        name: set().pod(pod),
        peer_ur_ls: match letter {
            'x' | 'X' => vec![format!("http://kat-{pod}.elsewhere:2380")],
            _ => set().urls(pod),
        },
        client_ur_ls: if "nN".contains(letter) { Vec::new() } else { vec![String::new()] },
        is_learner: "lLnN".contains(letter),
    };
    let healthy = text.char_indices().filter(|(_, letter)| letter.is_uppercase());
    let healthy = healthy.map(|(pod, _)| MemberId(pod as u64)).collect();
    (text.char_indices().map(member).collect(), healthy)
}

fn with_view<T>(text: &str, size: usize, leader: u64, look: impl Fn(View<'_>) -> T) -> T {
    let (members, healthy) = &members(text);
    let leader = MemberId(leader);
    look(View { set: &set(), size, members, leader, healthy, is_compatible: false })
}

#[test]
fn each_step_keeps_a_healthy_quorum() {
    let promote = |ids: &[u64]| Some(Change::Promote(ids.iter().copied().map(MemberId).collect()));
    let remove = |id| Some(Change::Remove(MemberId(id)));
    for (text, size, leader, step) in [
        ("VVV", 3, 0, None),
        ("VVV", 0, 0, None),
        ("VlN", 3, 0, None),
        ("VLL", 3, 0, promote(&[1, 2])),
        ("VL", 2, 0, promote(&[1])),
        ("VVVlL", 5, 0, promote(&[4])),
        ("VLL", 1, 0, remove(1)),
        ("VVV", 1, 0, remove(2)),
        ("VvV", 1, 0, remove(1)),
        ("VVVvv", 3, 0, remove(4)),
        ("VVV", 1, 1, Some(Change::HandOver(MemberId(0)))),
        ("VXX", 1, 0, None),
    ] {
        assert_eq!(with_view(text, size, leader, |it| it.decide()), Ok(step), "{text} to {size}");
    }
}

#[test]
fn a_lone_voter_gets_no_second_one_on_its_way_to_three() {
    for text in ["VL", "VLl", "VLN"] {
        assert!(with_view(text, 3, 0, |it| it.decide()).unwrap_err().reason.contains("second"));
    }
}

#[test]
fn no_voter_is_removed_if_those_that_remain_could_not_serve() {
    for (text, size) in [("vVV", 1), ("VvV", 2), ("vVVVV", 1), ("vvVVV", 3), ("lVV", 1)] {
        let wait = with_view(text, size, 2, |it| it.decide()).unwrap_err();
        assert!(wait.hint.ends_with(&format!("--replicas {}", text.len())), "{text}: {wait:?}");
    }
}

#[test]
fn a_size_without_a_quorum_names_the_size_that_has_one() {
    let check = |text, size| with_view(text, size, 0, |it| it.check_size());
    assert!(check("vvv", 1).unwrap_err().reason.contains("at least 2"));
    assert!(check("vvvvv", 2).unwrap_err().reason.contains("at least 3"));
    assert!(check("vv", 1).unwrap_err().hint.contains("statefulset/kat --replicas 2"));
    assert_eq!([check("vvv", 2), check("vll", 1), check("vxv", 1)], [Ok(()), Ok(()), Ok(())]);
}

#[test]
fn an_id_is_handed_out_again_only_before_its_first_entry() {
    let admit = |text, matched| {
        let members = &members(text).0;
        let matched = &[(MemberId(1), LogIndex(matched))];
        let removed = &[][..];
        let answering = &[][..];
        let now = Duration::ZERO;
        let cluster = Cluster { members, removed, is_compatible: false, answering, matched, now };
        admit(&set(), 1, &cluster)
    };
    assert!(admit("V", 0).is_some_and(|step| step.begins()));
    assert!(matches!(admit("Vn", 0), Some(Step::Admit(MemberId(1)))));
    assert!([admit("Vn", 7), admit("Vl", 0), admit("Vv", 0)].iter().all(Option::is_none));
}

#[test]
fn only_the_url_of_a_pod_names_that_pod() {
    let pod_at = |host: &str| set().pod_at(&[format!("http://{host}:2380")]);
    assert_eq!([pod_at("kat-0.peers"), pod_at("kat-12.peers")], [Some(0), Some(12)]);
    for host in ["kat-01.peers", "kat-+1.peers", "kat-1.peers.other", "kat-a-1.peers", "kat-1"] {
        assert_eq!(pod_at(host), None, "{host}");
    }
    assert!(set_of("default", "http://default.peers:1").err().unwrap().contains("--name"));
    for url in ["http://10.0.0.1:2380", "http://kat-10.peers:2380", "localhost"] {
        assert!(set_of("kat-1", url).err().unwrap().contains("must begin with"), "{url}");
    }
}
