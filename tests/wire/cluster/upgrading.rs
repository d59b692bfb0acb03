//! Members that are upgraded one after the other, and rolled back, while clients write.
//!
//! `KAT_PREVIOUS` is the path of the `kat-agent` that the members have before; without it, the
//! program does not change. `KAT_SLOW=1 make test` builds the last release and sets it.

use super::founding::{check_all, followers, write_while};
use super::{Cluster, READY};
use crate::server::{Program, connect};
use crate::wait::{block_on, until, until_async};

#[test]
fn no_write_fails_while_members_get_another_version() {
    let mut cluster = Cluster::start(Program::Previous, 3, &[]);
    let mut written = Vec::new();
    let upgrades = (0..3).map(|at| (at, Program::Kat));
    for (at, program) in upgrades.chain([(0, Program::Previous)]) {
        // A client of the member that stops has to go to another one.
        let others = followers(&cluster, at);
        written.extend(write_while(&others, || {
            cluster[at].terminate();
            cluster[at].start_again_as(program);
        }));
    }
    for client in &written {
        assert!(client.failures.is_empty(), "{:?}", client.failures);
    }
    block_on(check_all(&cluster[0].endpoint(), &written));
}

/// A new member has no log, so the raft leader sends it a snapshot.
#[test]
fn snapshots_pass_between_versions_in_both_directions() {
    for [sender, receiver] in [[Program::Previous, Program::Kat], [Program::Kat, Program::Previous]]
    {
        let cluster = Cluster::start(sender, 1, &[]);
        let written = write_while(&[cluster[0].endpoint()], || {});
        let (id, builder) = cluster.add(true);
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
