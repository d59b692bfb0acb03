//! Members that an operator adds to the store of an agent, and recovery from a lost quorum.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::access::{etcdctl, must};
use super::restores::assert_watcher_notices;
use super::{Host, block_on, value};
use crate::support::process::free_ports;

#[test]
fn an_agent_takes_no_member_that_could_not_connect() {
    let host = Host::new("home");
    let mut agent = host.init();
    for more in [&[][..], &["--learner"]] {
        let add = [&["member", "add", "b", "--peer-urls=http://127.0.0.1:1"], more].concat();
        let refused = etcdctl(&host.endpoint(), &add);
        let said = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(!refused.status.success() && said.contains("no member can join"), "{said}");
    }
    must(&etcdctl(&host.endpoint(), &["put", "key", "value"]));
    agent.stop();
}

/// Runs the store as a drop-in etcd, and adds a member that does not exist.
pub(super) fn lose_quorum(host: &Host) {
    let [client, peer] = free_ports();
    let (client, peer) = (format!("http://127.0.0.1:{client}"), format!("http://127.0.0.1:{peer}"));
    let data_dir = host.path("dropin");
    fs::create_dir(&data_dir).unwrap();
    let member = |folder: &Path| folder.join("member");
    fs::rename(member(&host.data_dir()), member(&data_dir)).unwrap();
    let mut command: Command = host.command(&["etcd", "--listen-client-urls", &client]);
    command.args(["--advertise-client-urls", &client, "--listen-peer-urls", &peer]);
    command.arg("--data-dir").arg(&data_dir);
    let mut dropin = host.start_command("dropin.log", &mut command);
    dropin.wait_for("published local member to cluster through raft");
    must(&etcdctl(&client, &["put", "key", "value"]));
    must(&etcdctl(&client, &["member", "add", "b", "--peer-urls=http://127.0.0.1:1"]));
    dropin.kill();
    fs::rename(member(&data_dir), member(&host.data_dir())).unwrap();
}

/// The id of the cluster, and the address at which its first member serves others.
fn cluster(host: &Host) -> (u64, String) {
    block_on(async {
        let found = host.client().await.member_list().await.unwrap();
        let url = found.members()[0].peer_urls()[0].clone();
        (found.header().unwrap().cluster_id(), url.trim_start_matches("http://").to_owned())
    })
}

/// Sends a message as a member of a cluster with this id, and returns the whole answer.
fn knock(peers: &str, cluster: u64) -> String {
    let mut stream = TcpStream::connect(peers).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let request = format!(
        "POST /raft HTTP/1.1\r\nHost: {peers}\r\nX-Etcd-Cluster-ID: {cluster:x}\r\n\
         X-Server-From: 2\r\nX-Server-Version: 3.7.0\r\nX-Min-Cluster-Version: 3.0.0\r\n\
         Content-Length: 0\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn a_store_that_lost_quorum_can_be_recovered() {
    let host = Host::new("home");
    let mut agent = host.init();
    let (former, _) = cluster(&host);
    let (exit, said) = host.refused(&["recover", "--dry-run"]);
    assert!(exit == 8 && said.contains("in use"), "{said}");
    agent.stop();
    let alone = host.output(&["recover", "--confirm", "home"]);
    let said = String::from_utf8_lossy(&alone.stdout).into_owned();
    assert!(alone.status.success() && said.contains("nothing to recover"), "{said}");

    lose_quorum(&host);
    let dry = host.output(&["recover", "--dry-run"]);
    let said = String::from_utf8_lossy(&dry.stdout).into_owned();
    assert!(dry.status.success() && said.contains("http://127.0.0.1:1"), "{said}");
    for arguments in [&["recover"][..], &["recover", "--confirm", "garden"]] {
        let (exit, said) = host.refused(arguments);
        assert!(exit == 12 && said.contains("--confirm home"), "{said}");
    }
    let done = host.output(&["recover", "--confirm", "home"]);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));

    for _ in 0..2 {
        let mut agent = host.start("run.log", &["run"]);
        agent.wait_for("Became leader: node-a");
        block_on(async {
            let mut client = host.client().await;
            assert_eq!(value(&mut client, "key").await, "value");
            assert_eq!(client.member_list().await.unwrap().members().len(), 1);
        });
        // The lost members may have had further writes.
        assert_watcher_notices(&host, 1000);
        let (id, peers) = cluster(&host);
        assert_ne!(id, former);
        // The log of a member that comes back says that the cluster goes on without it.
        let refused = knock(&peers, former);
        assert!(refused.starts_with("HTTP/1.1 412 ") && refused.contains("cluster ID mismatch"));
        let told = format!("x-kat-recovered-from: {former:x}\r\n");
        assert!(refused.to_lowercase().contains(&told), "{refused}");
        let stranger = knock(&peers, 7);
        assert!(
            stranger.contains("cluster ID mismatch")
                && !stranger.to_lowercase().contains("x-kat-recovered")
        );
        agent.stop();
    }
}
