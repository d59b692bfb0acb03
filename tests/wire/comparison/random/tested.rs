//! [`Tested`]: the server that gets the requests: alone, or a follower or learner of three
//! members.

use super::super::Server;
use super::QUICK;
use crate::cluster::{Cluster, READY};
use crate::support::server::{CLIENT, PEER, Program, connect};
use crate::support::wait::{block_on, until};

/// The server follows to the end, also on a busy machine.
const CALM: [&str; 2] = ["--heartbeat-interval=200", "--election-timeout=2000"];

/// A server, and the others of its cluster.
pub(super) struct Tested {
    pub(super) server: Server,
    /// They run for as long as the value exists.
    pub(super) others: Vec<Server>,
    /// Ids and URLs that differ between clusters, and the names that replace them.
    pub(super) names: Vec<(String, String)>,
}

impl From<Server> for Tested {
    fn from(server: Server) -> Tested {
        Tested { server, others: Vec::new(), names: Vec::new() }
    }
}

impl Tested {
    /// A follower of three voters.
    pub(super) fn follower(program: Program) -> Tested {
        let mut cluster = Cluster::start(program, 3, &[&QUICK[..], &CALM].concat());
        let first = cluster.ids()[0];
        until("the last member follows", || {
            let leader = cluster.leader();
            if leader != 2 {
                return Some(());
            }
            block_on(async {
                let mut client = connect(&cluster[leader].endpoint()).await;
                // It fails if another election was faster.
                client.move_leader(first).await.ok();
            });
            None
        });
        Tested::last_of(cluster)
    }

    /// A follower that kat has taken over, beside two voters of stock etcd.
    pub(super) fn follower_of_stock() -> Tested {
        let mut tested = Tested::follower(Program::Etcd);
        tested.server.terminate();
        tested.server.start_again_as(Program::Kat);
        tested
    }

    /// A learner beside two voters.
    pub(super) fn learner(program: Program) -> Tested {
        let flags = [&QUICK[..], &CALM].concat();
        let mut cluster = Cluster::start(program, 2, &flags);
        let (_, builder) = cluster.add(true);
        // Stock etcd calls no learner healthy.
        cluster.push(builder.flags(&flags).ready_when(READY).start());
        Tested::last_of(cluster)
    }

    fn last_of(mut cluster: Cluster) -> Tested {
        let mut ids = cluster.ids();
        let own = ids.pop().map(|id| (id.to_string(), "OWN".to_owned()));
        // Answers name the leader, which can be any of the others.
        let others = ids.iter().map(|id| (id.to_string(), "OTHER".to_owned()));
        let mut names: Vec<_> = others.chain(own).collect();
        for (at, member) in cluster.iter().enumerate() {
            names.push((member.url(CLIENT), format!("CLIENT{at}")));
            names.push((member.url(PEER), format!("PEER{at}")));
        }
        names.push((cluster.id().to_string(), "CLUSTER".to_owned()));
        let server = cluster.pop().expect("a cluster has members");
        Tested { server, others: std::mem::take(&mut *cluster), names }
    }
}
