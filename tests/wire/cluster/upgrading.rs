//! Members that are upgraded one after the other, and rolled back, while clients write.
//!
//! The members begin with the last release, which `make test-more` builds.

use super::founding::{check_all, followers, write_while};
use super::{Cluster, READY};
use crate::server::{Program, connect};
use crate::wait::{block_on, until, until_async};

#[test]
fn no_write_fails_while_members_get_another_version() {
    let mut cluster = Cluster::start(Program::Previous, 3, &[]);
    let mut written = Vec::new();
    let (new, old) = (Program::Kat, Program::Previous);
    for (at, program) in [(0, new), (1, new), (0, old), (2, new), (0, new)] {
        // A client of the member that stops has to go to another one.
        let others = followers(&cluster, at);
        written.extend(write_while(&others, || {
            cluster[at].terminate();
            cluster[at].start_again_as(program);
        }));
    }
    written.extend(write_while(&[cluster[0].endpoint()], || {
        let has_moved = |at: usize| cluster[at].whole_log().contains("log_upgraded");
        until("all logs are in segments", || (0..3).all(has_moved).then_some(()));
    }));
    for client in &written {
        assert!(client.failures.is_empty(), "{:?}", client.failures);
    }
    // The last release knows every format, so the way back stays open.
    cluster[0].terminate();
    cluster[0].start_again_as(old);
    block_on(check_all(&cluster[0].endpoint(), &written));
}

/// A new member has no log, so the raft leader sends it a snapshot.
#[test]
fn snapshots_pass_between_versions_in_both_directions() {
    for [sender, receiver] in [[Program::Previous, Program::Kat], [Program::Kat, Program::Previous]]
    {
        let mut cluster = Cluster::start(Program::Previous, 1, &[]);
        // A member that does not answer keeps the cluster at its format.
        let (id, builder) = cluster.add(true);
        cluster[0].start_again_as(sender);
        let written = write_while(&[cluster[0].endpoint()], || {});
        let mut learner = builder.program(receiver).spawn();
        learner.wait_for(READY);
        until("the snapshot is logged", || {
            cluster[0].log().contains("sent database snapshot").then_some(())
        });
        block_on(async {
            let voter = connect(&cluster[0].endpoint()).await;
            let promote = async || voter.clone().member_promote(id).await.ok();
            until_async("the learner is promoted", promote).await;
            let client = connect(&learner.endpoint()).await;
            let read = async || client.clone().get("key", None).await.ok();
            until_async("the new voter serves", read).await;
            check_all(&learner.endpoint(), &written).await;
        });
    }
}
