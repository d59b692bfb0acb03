//! The feature gate `LeaseCheckpoint`: a new leader continues the time of long leases, and never
//! shortens one that was renewed.

use std::time::Instant;

use crate::cluster::Cluster;
use crate::support::server::{Program, Server, connect};
use crate::support::wait::{block_on, until};

const GATES: &str = "--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true";
const CHECKPOINTS_APPLIED: &str =
    r#"etcd_server_apply_duration_seconds_count{op="LeaseCheckpoint",success="true"}"#;

/// The shortest TTL that gets checkpoints, one every three seconds.
const TTL: i64 = 301;

/// Grants a lease, and waits until it has a checkpoint that is six seconds or more below its TTL.
fn aged_lease(server: &Server) -> i64 {
    let grant = async { connect(&server.endpoint()).await.lease_grant(TTL, None).await };
    let lease = block_on(grant).unwrap().id();
    until("two checkpoints are applied", || {
        let count: u64 = server.metrics()?.select(CHECKPOINTS_APPLIED).next()?.integer()?;
        (count >= 2).then_some(lease)
    })
}

fn left(server: &Server, lease: i64) -> i64 {
    until("a leader reports the time to live", || {
        let ask = async { connect(&server.endpoint()).await.lease_time_to_live(lease, None).await };
        block_on(ask).ok().map(|response| response.ttl())
    })
}

/// Renews a lease, and returns the time before the renewal.
fn renew(server: &Server, lease: i64) -> Instant {
    let before = Instant::now();
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        client.lease_keep_alive(lease).await.unwrap();
    });
    before
}

fn assert_not_shortened(server: &Server, lease: i64, renewed: Instant) {
    let left = left(server, lease);
    let passed = i64::try_from(renewed.elapsed().as_secs()).unwrap();
    assert!(left + passed >= TTL - 2, "{left} s are left {passed} s after the renewal");
}

#[test]
fn a_new_leader_continues_a_lease_unless_it_was_renewed() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[GATES]);
    let first = cluster.leader();
    let lease = aged_lease(&cluster[first]);
    cluster[first].terminate();
    let second = cluster.leader();
    assert!((1..TTL - 2).contains(&left(&cluster[second], lease)));
    cluster[first].start_again();
    let renewed = renew(&cluster[first], lease);
    cluster[second].kill();
    assert_not_shortened(&cluster[first], lease, renewed);
}

#[test]
fn a_checkpoint_survives_a_crash() {
    let mut server = Server::quiet(Program::Kat).start();
    server.start_again_with(&[GATES]);
    let lease = aged_lease(&server);
    server.start_again_with(&[GATES]);
    assert!((1..TTL - 2).contains(&left(&server, lease)));
}
