//! Starts clusters of stock etcd, and changes their programs, leaders and members.

use kat_proto::etcdserverpb::{self as pb};

use super::api::{Api, ask, or_done, require, retry};
use super::commands::go_back;
use crate::cluster::{Cluster, READY, found_on, named};
use crate::support::server::{Builder, PEER, Program, Server};
use crate::support::wait::until;

/// Logs are cut early, so that there are snapshots. Members may change at once after a start.
const FLAGS: [&str; 4] = [
    "--bcrypt-cost=4",
    "--snapshot-count=50",
    "--snapshot-catchup-entries=20",
    "--strict-reconfig-check=false",
];

/// The flags that all members of these tests have.
pub(super) fn member(program: Program) -> Builder {
    FLAGS.into_iter().fold(Server::builder(program), Builder::default_flag)
}

/// Shortens elections, for tests that restart whole clusters and need no steady leader.
pub(super) fn quick(builder: Builder) -> Builder {
    builder.flags(&["--heartbeat-interval=50", "--election-timeout=500"])
}

/// Starts a cluster of stock etcd; `adjust` adds to the flags of each member.
pub(crate) fn start(stock: Program, count: usize, adjust: impl Fn(Builder) -> Builder) -> Cluster {
    let builders = (0..count).map(|_| adjust(member(stock))).collect();
    let cluster = Cluster::found(stock, &found_on(builders, &[]));
    await_cluster_version(&cluster);
    cluster
}

/// Starts the only member of a cluster of stock etcd.
pub(super) fn start_alone(stock: Program, flags: &[&str]) -> Server {
    start(stock, 1, |builder| quick(builder).flags(flags)).remove(0)
}

/// Waits until new members of stock etcd have raised the cluster version to their own.
pub(crate) fn await_cluster_version(members: &[Server]) {
    for member in members {
        let version = format!(r#""etcdcluster":"{}."#, member.program().version());
        until(&version, || member.http_get("/version")?.contains(&version).then_some(()));
    }
}

/// Starts a member, and waits until it serves.
pub(super) fn serve(builder: &Builder, program: Program) -> Server {
    builder.clone().program(program).ready_when(READY).start()
}

/// Kills a member if it runs, and starts another program on its data.
pub(crate) fn swap(member: &mut Server, program: Program) {
    println!("{} changes to {program:?}", member.endpoint());
    member.kill();
    if program.is_stock() {
        go_back(member.setup());
    }
    member.spawn_again_as(program);
    member.wait_for(READY);
}

pub(super) fn status(member: &Server) -> pb::StatusResponse {
    ask(member, "the status is read", |api| api.status(Default::default()))
}

pub(super) fn id(member: &Server) -> u64 {
    status(member).header.unwrap_or_default().member_id
}

/// Makes a member the raft leader, and returns its term. All members must run.
pub(crate) fn lead<'a>(new: &Server, members: impl IntoIterator<Item = &'a Server>) -> u64 {
    let (target_id, members) = (id(new), Vec::from_iter(members));
    retry("the leadership moves", || {
        let pb::StatusResponse { leader, raft_term, .. } = status(new);
        if let Some(old) = members.iter().find(|it| leader != target_id && id(it) == leader) {
            Api::root(&old.endpoint())?.move_leader(pb::MoveLeaderRequest { target_id })?;
        }
        require(leader == target_id, "another member leads").map(|()| raft_term)
    })
}

/// Adds a learner through one of the members. Returns its id, and its flags for joining.
pub(super) fn add_learner(through: &Server, members: &[Server], new: Builder) -> (u64, Builder) {
    let urls = vec![new.url(PEER)];
    let id = ask(through, "the learner is added", |api| {
        let request = pb::MemberAddRequest { peer_ur_ls: urls.clone(), is_learner: true };
        or_done(api.member_add(request), "already exists")?;
        let added = api.members()?.into_iter().find(|member| member.peer_ur_ls == urls);
        Ok(added.expect("an added member is listed").id)
    });
    // The new member asks any of them for the list.
    let lists: Vec<_> =
        members.iter().map(|it| ask(it, "members are listed", Api::members)).collect();
    let place = usize::from(new.port(PEER));
    let entry = |member: &pb::Member| {
        let name = if member.id == id { format!("m{place}") } else { member.name.clone() };
        format!("{name}={}", member.peer_ur_ls[0])
    };
    let entries: Vec<_> = lists[0].iter().map(entry).collect();
    (id, named(new, place, &entries).flags(&["--initial-cluster-state=existing"]))
}

pub(super) fn promote(through: &Server, id: u64) {
    ask(through, "the learner is promoted", |api| {
        let promoted = api.member_promote(pb::MemberPromoteRequest { id });
        let is_voter = api.members()?.iter().any(|member| member.id == id && !member.is_learner);
        if is_voter {
            Ok(())
        } else {
            promoted.and_then(|_| require(false, "it is still a learner"))
        }
    });
}

/// Gives a member another peer URL, which leads to the same listener.
pub(super) fn update(through: &Server, member: &Server) {
    let (id, urls) = (id(member), vec![member.url(PEER).replace("127.0.0.1", "localhost")]);
    let members = ask(through, "the member is updated", |api| {
        api.member_update(pb::MemberUpdateRequest { id, peer_ur_ls: urls.clone() })?;
        api.members()
    });
    assert!(members.iter().any(|it| it.id == id && it.peer_ur_ls == urls), "{members:?}");
}

pub(super) fn remove(through: &Server, id: u64) {
    ask(through, "the member is removed", |api| {
        let is_listed = || api.members().map(|all| all.iter().any(|member| member.id == id));
        if is_listed()? {
            api.member_remove(pb::MemberRemoveRequest { id })?;
        }
        require(!is_listed()?, "it is still listed")
    });
}

/// Waits until the first sample of a metric has an accepted value.
pub(super) fn await_metric(member: &Server, name: &str, accepts: impl Fn(i64) -> bool) {
    retry(&format!("{name} at {}", member.endpoint()), || {
        let metrics = member.metrics().ok_or("no response")?;
        let sample = metrics.select(name).next().ok_or("no such metric")?;
        sample.integer().filter(|value| accepts(*value)).ok_or_else(|| sample.value.to_string())
    });
}
