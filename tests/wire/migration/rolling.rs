//! A cluster whose members become kat one at a time, while clients write, watch and keep a lease.

use kat_proto::etcdserverpb::DowngradeRequest;
use kat_proto::etcdserverpb::downgrade_request::DowngradeAction;
use tonic::Code;

use super::api::{Api, PASSWORD, ask, require, retry};
use super::commands::{Migrate, assert_stock_refuses, finish};
use super::files::unchanged_by;
use super::members::{
    add_learner, await_metric, lead, member, promote, remove, serve, start, status, swap, update,
};
use super::state::{assert_agree, assert_permissions, compact, enable_auth, fill};
use super::traffic::Traffic;
use crate::cluster::Cluster;
use crate::support::certificates::Certificates;
use crate::support::process::Folder;
use crate::support::server::{Builder, Program};
use crate::support::wait::until;

/// How often a round is begun if its leader loses an election on a busy machine.
const ATTEMPTS: usize = 3;

/// A cluster under load, and the flags of its members.
struct Rolling<'a> {
    traffic: Traffic,
    cluster: Cluster,
    cluster_id: u64,
    stock: Program,
    adjust: &'a dyn Fn(Builder) -> Builder,
}

impl Rolling<'_> {
    fn swap(&mut self, at: usize, program: Program) {
        swap(&mut self.cluster[at], program);
        self.traffic.await_writes(5);
        assert_agree(self.cluster.iter(), &format!("after m{at} changed to {program:?}"));
        let stock = self.cluster.iter().filter(|member| member.program().is_stock()).count();
        for member in self.cluster.iter().filter(|member| !member.program().is_stock()) {
            await_metric(member, "kat_migration_compatible", |value| value == 1);
            await_metric(member, "kat_migration_stock_members", |it| it.try_into() == Ok(stock));
        }
    }

    /// Lets one member lead for a whole round of requests to a follower of the other kind.
    fn round(&self, leader: usize, follower: usize) {
        let is_done = (0..ATTEMPTS).any(|_| {
            let term = lead(&self.cluster[leader], self.cluster.iter());
            println!("{:?} leads in term {term}", self.cluster[leader].program());
            self.use_follower(leader, follower);
            status(&self.cluster[leader]).raft_term == term
        });
        assert!(is_done, "m{leader} has lost its leadership in each round");
    }

    fn use_follower(&self, leader: usize, follower: usize) {
        let (leader, follower) = (&self.cluster[leader], &self.cluster[follower]);
        ask(follower, "a short lease is granted", |api| api.write_leased("short", 0, 2));
        for (issuer, other) in [(leader, follower), (follower, leader)] {
            retry("a token of one kind works at the other", || {
                let alice = Api::log_in(&issuer.endpoint(), "alice", PASSWORD)?;
                alice.at(other).write("alice/key", "value")
            });
        }
        assert_permissions(follower, "alice");
        // The leader cuts its log, so a new member needs a snapshot.
        self.traffic.await_writes(40);
        let program = follower.program();
        let (id, builder) = add_learner(follower, &self.cluster, (self.adjust)(member(program)));
        let mut new = serve(&builder, program);
        await_metric(&new, "etcd_network_snapshot_receive_success", |count| count > 0);
        if !program.is_stock() {
            await_metric(&new, "kat_migration_compatible", |value| value == 1);
        }
        promote(follower, id);
        update(follower, &new);
        ask(follower, "the short lease expires", |api| {
            require(api.read("short")?.is_none(), "its key exists")
        });
        assert_agree(self.cluster.iter().chain([&new]), "with a new member");
        remove(follower, id);
        new.end();
        assert_agree(self.cluster.iter(), "after the removal");
    }

    /// A compaction makes the first member, which runs kat, compare its hash.
    fn compare_hashes(&mut self) {
        let revision = self.traffic.await_events();
        compact(&self.cluster[1], revision);
        await_metric(&self.cluster[0], "kat_migration_equal_revision", |equal| equal >= revision);
        self.cluster[0].wait_for("migration_hash_equal");
        assert!(!self.cluster[0].line("migration_hash_equal")["revision"].is_null());
        self.traffic.await_writes(1);
    }

    fn refuse_downgrade(&self) {
        let minor: u32 = self.stock.version()[2..].parse().unwrap();
        let (action, version) = (DowngradeAction::Enable.into(), format!("3.{}.0", minor - 1));
        let request = DowngradeRequest { action, version };
        let refused = ask(&self.cluster[0], "a downgrade is requested", |api| {
            Ok(api.downgrade(request.clone()).expect_err("a compatible member refuses it"))
        });
        assert_ne!(refused.code(), Code::DeadlineExceeded);
    }

    fn finish(&mut self) {
        let (id, through) = (self.cluster_id, self.cluster[0].setup().clone());
        lead(&self.cluster[2], self.cluster.iter());
        for (user, id) in [(Some("root"), id ^ 1), (Some("alice"), id), (None, id)] {
            Migrate::finish(&through, user, id).refused("error");
        }
        let mut dry_run = Migrate::finish(&through, Some("root"), id);
        dry_run.command.arg("--dry-run");
        assert_eq!(dry_run.json()["changed"], false);
        await_metric(&self.cluster[2], "kat_migration_compatible", |value| value == 1);
        finish(&self.cluster[0], &self.cluster, Some("root"), id);
        Migrate::finish(&through, Some("root"), id).json();
        for member in self.cluster.iter() {
            let is_logged =
                |line: &str| line.contains("migration_phase") && line.contains(r#""finished""#);
            until("the new phase is logged", || member.log().lines().any(is_logged).then_some(()));
            assert!(!member.whole_log().contains("migration_diverged"), "a false alarm");
        }
        self.cluster[0].kill();
        unchanged_by(&through, || Migrate::back(&through).refused("no way back"));
        assert_stock_refuses(&through, self.stock);
        swap(&mut self.cluster[0], Program::Kat);
        await_metric(&self.cluster[0], "kat_migration_compatible", |value| value == 0);
        self.traffic.await_writes(5);
        assert_agree(self.cluster.iter(), "after the finish");
    }
}

fn migrate(stock: Program, adjust: &dyn Fn(Builder) -> Builder) {
    let cluster = start(stock, 3, adjust);
    fill(&cluster[0]);
    enable_auth(&cluster[0]);
    let cluster_id = ask(&cluster[0], "the cluster id is read", Api::header).cluster_id;
    let traffic = Traffic::write_watch_and_renew(&cluster);
    let mut rolling = Rolling { traffic, cluster, cluster_id, stock, adjust };
    rolling.traffic.await_writes(5);

    rolling.cluster[0].terminate();
    let first = rolling.cluster[0].setup().clone();
    unchanged_by(&first, || Migrate::check(&first).json());
    rolling.swap(0, Program::Kat);
    assert_eq!(rolling.cluster[0].line("migration_phase")["phase"], "compatible");
    rolling.round(0, 1);
    rolling.round(1, 0);
    rolling.compare_hashes();
    rolling.refuse_downgrade();

    // The leader is killed. Then the only stock member follows kat.
    rolling.swap(1, Program::Kat);
    for leader in [2, 0] {
        lead(&rolling.cluster[leader], rolling.cluster.iter());
        Migrate::finish(&first, Some("root"), cluster_id).refused("runs stock etcd");
    }
    rolling.swap(0, stock);
    lead(&rolling.cluster[0], rolling.cluster.iter());
    rolling.traffic.await_writes(5);
    rolling.swap(2, Program::Kat);
    rolling.swap(0, Program::Kat);
    rolling.finish();

    let Rolling { traffic, cluster, .. } = rolling;
    traffic.check(&cluster[0]);
    let (_, builder) = add_learner(&cluster[0], &cluster, adjust(member(stock)));
    let (exit, log) = builder.refused();
    assert!(
        exit != 0 && log.contains("incompatible with current running cluster"),
        "{exit}: {log}"
    );
}

versions!(members_become_kat_one_at_a_time: etcd_3_7, etcd_3_6, etcd_3_5);
fn members_become_kat_one_at_a_time(stock: Program) {
    migrate(stock, &|builder| builder);
}

/// The test's own clients use a second listener, without TLS.
#[test]
fn members_become_kat_over_mutual_tls() {
    let folder = Folder::new();
    let certificates = Certificates::new(folder.path(""));
    certificates.server(1);
    certificates.client("root");
    certificates.client("alice");
    let mut flags = vec!["--listen-client-urls=CLIENT_URL,https://127.0.0.1:EXTRA".to_owned()];
    for side in ["", "peer-"] {
        flags.push(format!("--{side}client-cert-auth=true"));
        for (flag, file) in
            [("cert", "server.pem"), ("key", "server.key"), ("trusted-ca", "ca.pem")]
        {
            flags.push(format!("--{side}{flag}-file={}", folder.path(file).display()));
        }
    }
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    migrate(Program::Etcd, &|builder| builder.peer_tls().flags(&flags));
}
