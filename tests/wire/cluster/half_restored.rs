//! A cluster of which only some members were restored, with `KAT_REPAIR=replace`.

use std::fs;
use std::process::Command;

use super::replacing::{await_whole, data, endpoints, id, put, start, unmount};
use crate::support::server::{PEER, Server};

#[test]
fn empty_members_do_not_begin_a_cluster_beside_a_restored_one() {
    let mut cluster = start(3);
    let all = endpoints(&cluster);
    put(&all[0], "written/before");
    let former = id(&all[2]);
    let folder = cluster[0].path("");
    let run = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(crate::support::process::peer(program));
        let output = command.args(arguments).current_dir(&folder).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    run("etcdctl", &["--endpoints", &all[0], "snapshot", "save", "file"]);
    let named = cluster.iter().enumerate().map(|(at, it)| format!("m{at}={}", it.url(PEER)));
    let named: Vec<_> = named.collect();
    let restore = |member: &mut Server, at: usize, members: &[String]| {
        member.kill();
        fs::remove_dir_all(data(member)).ok();
        let token = member.setup().value("initial-cluster-token").unwrap_or("etcd-cluster");
        let flags = format!(
            "snapshot restore file --data-dir=m{at} --name=m{at} --initial-cluster={} \
             --initial-advertise-peer-urls={} --initial-cluster-token={token}",
            members.join(","),
            member.url(PEER)
        );
        run("etcdutl", &flags.split(' ').collect::<Vec<_>>());
        member.spawn_again_with(&[]);
    };
    cluster.iter_mut().for_each(unmount);
    for (members, reason) in [(1, "a cluster that lacks this member"), (3, "no raft leader")] {
        cluster[1..].iter_mut().for_each(|member| member.kill());
        restore(&mut cluster[0], 0, &named[..members]);
        cluster[1..].iter_mut().for_each(|member| member.spawn_again_with(&[]));
        for member in &mut cluster[1..] {
            member.wait_for(reason);
            assert!(!data(member).join("member").exists());
        }
    }
    restore(&mut cluster[1], 1, &named);
    await_whole(&all, former, &["written/before".to_owned()]);
}
