//! Clusters of several members: kat or stock etcd, each member a process with a folder of its
//! own. All traffic stays on loopback, or in network namespaces (`faults.rs`).
//!
//! ```text
//! let mut cluster = Cluster::start(Program::Kat, 3, &[]);
//! let leader = cluster.leader();
//! cluster[leader].kill();
//! ```
//!
//! A member is a [`Server`]: it can be killed, stopped, paused, and started again on its data.

mod abilities;
mod accounts;
mod changing;
pub(crate) mod disasters;
mod faults;
mod founding;
mod half_restored;
mod joining;
mod leading;
mod locking;
mod operating;
mod power_cuts;
mod readmission;
pub(crate) mod rebuilding;
mod recovery;
pub(crate) mod replacing;
mod scrubbing;
mod sites;
pub(crate) mod spreading;
mod stale;
mod stalls;
mod stranded;
mod sync_order;
mod upgrading;

use std::ops::{Deref, DerefMut};

use etcd_client::{Client, MemberAddOptions, StatusResponse};

use crate::support::server::{Builder, PEER, Program, Server, connect};
use crate::support::wait::{block_on, until};

/// The line of the log that says that a member serves.
pub(crate) const READY: &str = "ready to serve client requests";

/// The members of a cluster. Each is there as long as the cluster, also when its process has
/// ended.
pub(crate) struct Cluster {
    program: Program,
    members: Vec<Server>,
}

impl Deref for Cluster {
    type Target = Vec<Server>;

    fn deref(&self) -> &Vec<Server> {
        &self.members
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Vec<Server> {
        &mut self.members
    }
}

impl Cluster {
    /// Starts members that found a cluster together, and waits until all of them serve.
    pub(crate) fn start(program: Program, count: usize, flags: &[&str]) -> Cluster {
        Cluster::found(program, &founders(program, count, flags))
    }

    /// The same with members that a test has described itself.
    pub(crate) fn found(program: Program, founders: &[Builder]) -> Cluster {
        let mut members: Vec<_> = founders.iter().map(Builder::spawn).collect();
        for member in &mut members {
            member.wait_for(READY);
        }
        Cluster { program, members }
    }

    /// Adds a member to the cluster, as the operator does at the first member. Returns its id,
    /// and how it is started.
    pub(crate) fn add(&self, is_learner: bool) -> (u64, Builder) {
        let (builder, at) = (Server::builder(self.program), self.len());
        let url = builder.url(PEER);
        let added = until("the cluster takes another member", || {
            block_on(async {
                let mut client = connect(&self[0].endpoint()).await;
                let options = is_learner.then(|| MemberAddOptions::new().with_is_learner());
                client.member_add([&url], options).await.ok()
            })
        });
        let id = added.member().expect("the new member is in the response").id();
        let names = (0..).map(|at| format!("m{at}"));
        let urls = self.iter().map(|member| member.url(PEER)).chain([url]);
        let members: Vec<_> = names.zip(urls).map(|(name, url)| format!("{name}={url}")).collect();
        (id, named(builder, at, &members).flags(&["--initial-cluster-state=existing"]))
    }

    /// The ids of the members, which must all serve.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.iter().map(|member| id(&status(member).expect("it serves"))).collect()
    }

    /// The id of the cluster.
    pub(crate) fn id(&self) -> u64 {
        let status = status(&self[0]).expect("it serves");
        status.header().map_or(0, etcd_client::ResponseHeader::cluster_id)
    }

    /// Waits until all running members know the same raft leader, and returns its place.
    pub(crate) fn leader(&mut self) -> usize {
        until("all members know the same raft leader", || {
            let running: Vec<usize> =
                (0..self.len()).filter(|at| !self.members[*at].has_ended()).collect();
            let statuses: Vec<_> = running.iter().map(|at| status(&self.members[*at])).collect();
            let statuses = statuses.into_iter().collect::<Option<Vec<_>>>()?;
            let leader = statuses.first()?.leader();
            let is_known = statuses.iter().all(|status| status.leader() == leader);
            let place = statuses.iter().position(|status| id(status) == leader)?;
            is_known.then(|| running[place])
        })
    }
}

/// Members that found a cluster: named `m0`, `m1` and so on, with these flags too.
fn founders(program: Program, count: usize, flags: &[&str]) -> Vec<Builder> {
    let mut builders: Vec<_> = (0..count).map(|_| Server::builder(program)).collect();
    // Members are listed in the order of their URLs.
    builders.sort_by_key(|builder| builder.port(PEER));
    found_on(builders, flags)
}

/// The same with servers that have their places already.
pub(crate) fn found_on(builders: Vec<Builder>, flags: &[&str]) -> Vec<Builder> {
    let urls = builders.iter().map(|builder| builder.url(PEER)).enumerate();
    let members: Vec<_> = urls.map(|(at, url)| format!("m{at}={url}")).collect();
    let founder = |(at, builder)| named(builder, at, &members).flags(flags);
    builders.into_iter().enumerate().map(founder).collect()
}

/// A member with a name and the URLs that it has, in a cluster of these members.
pub(crate) fn named(builder: Builder, at: usize, members: &[String]) -> Builder {
    builder
        .default_flag(&format!("--name=m{at}"))
        .default_flag("--advertise-client-urls=CLIENT_URL")
        .default_flag("--initial-advertise-peer-urls=PEER_URL")
        .default_flag(&format!("--initial-cluster={}", members.join(",")))
}

/// The status of a member; `None` if it does not answer.
pub(crate) fn status(member: &Server) -> Option<StatusResponse> {
    block_on(async {
        let mut client = Client::connect([member.endpoint()], None).await.ok()?;
        client.status().await.ok()
    })
}

/// The id of the member that has sent a status.
fn id(status: &StatusResponse) -> u64 {
    status.header().map_or(0, etcd_client::ResponseHeader::member_id)
}

/// Code and text of the error of a call, which must fail.
fn refusal<T: std::fmt::Debug>(outcome: Result<T, etcd_client::Error>) -> String {
    match outcome {
        Err(etcd_client::Error::GRpcStatus(status)) => {
            format!("{:?}: {}", status.code(), status.message())
        }
        other => panic!("it should be refused: {other:?}"),
    }
}

/// A client of each member.
async fn clients(members: &[Server]) -> Vec<Client> {
    let mut clients = Vec::new();
    for member in members {
        clients.push(connect(&member.endpoint()).await);
    }
    clients
}
