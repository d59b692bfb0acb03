//! All three machines are lost, and the bucket and the key are all that a new one has.

use std::fs;

use super::revocation::{etcdctl, is_served, must_write, secured};
use crate::agent::access::must;
use crate::agent::{Host, until};
use crate::archiving::bucket::{Bucket, URL};
use crate::support::node::{B, C, node, token};

#[test]
fn a_cluster_comes_back_from_its_bucket_and_a_revoked_client_stays_out() {
    let Some(bucket) = Bucket::start("minio") else { return };
    let host = secured();
    let command = |host: &Host, line: &str| {
        let mut command = host.command(&line.split(' ').collect::<Vec<_>>());
        command.envs(bucket.variables());
        command
    };
    let run = |line: &str| {
        let output = command(&host, line).output().unwrap();
        must(&output);
        String::from_utf8(output.stdout).unwrap()
    };
    let start = |log: &str, line: &str, ready: &str| {
        let mut agent = host.start_command(log, &mut command(&host, line));
        agent.wait_for(ready);
        agent
    };
    run("archive keygen archive.key");
    let config = fs::read_to_string(host.path("cluster.kat")).unwrap();
    let key = host.path("archive.key");
    fs::write(
        host.path("cluster.kat"),
        format!("{config}  archive: {{url: {URL}, keyFile: {key:?}}}\n"),
    )
    .unwrap();
    let mut agents = vec![start("a.log", "init --node-name node-a", "Became leader")];
    for (log, other) in [("b.log", B), ("c.log", C)] {
        let join = node(&host, other).arguments(&token(&host, &[])).join(" ");
        agents.push(start(log, &join, "observing leader"));
    }
    run("cert issue alice --out alice");
    run("cert issue mallory --out mallory");
    must_write(&host, 1, "alice/alice");
    // The restored state is older than the revocation.
    let verified = run("archive verify");
    let revision = verified.split(' ').nth(1).unwrap();
    run("cert revoke mallory");
    run("archive verify");
    assert!(run("status").contains("restorable from"));
    let printed = run("config print");
    assert!(
        printed.contains(URL) && !printed.contains("AGE-SECRET") && !printed.contains("a-secret")
    );
    drop(agents);
    for lost in ["kat-agent", "kat", "node-b", "node-c", "etc"] {
        fs::remove_dir_all(host.path(lost)).ok();
    }
    let refused = command(&host, "init --node-name node-a").output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(
        refused.status.code() == Some(8) && said.contains(&format!("snapshot restore {URL}")),
        "{said}"
    );
    // The file has only the addresses of the test.
    fs::write(host.path("cluster.kat"), config).unwrap();
    run(&format!(
        "snapshot restore {URL} --key-file archive.key --revision {revision} \
         --node-name node-d --confirm home"
    ));
    let _agent = start("d.log", "run", "Became leader: node-d");
    let found = etcdctl(&host, 0, "alice/alice").args(["get", "key"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&found.stdout), "key\nvalue\n");
    assert!(!is_served(&host, 0, "mallory/mallory"));
    until("a timeline begins", || run("archive status").contains("Timeline  0002-").then_some(()));
}
