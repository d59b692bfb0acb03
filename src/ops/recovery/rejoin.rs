//! [`Rejoin`]: adds a stopped drop-in member to a running cluster, with a new ID and no data.
//!
//! The command creates the member's files, so the member ignores its `--initial-cluster*` flags,
//! and the operator edits no settings. The member is added as a learner, and promotes itself: a
//! voter that cannot be reached would cost a small cluster its quorum.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::admin::{Connection, RemoteCluster, cause, endpoints_error};
use crate::host::ClaimedDir;
use kat_core::engine::synced;
use kat_core::refusals::NOT_ENOUGH_STARTED;
use kat_proto::endpoint::Endpoint;
use kat_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
};
use kat_server::data_dir::{DataDir, MemberFile, Scope};
use kat_server::dropin::{InstalledMember, record_spent_force_flag};
use kat_server::errors::{Kind, Report, disk};
use kat_server::member::status::facts::Role;
use kat_server::member::{NamedMembers, write_empty_member};
use kat_wire::net::connection::{is_denied, is_unidentified};

/// The time for the previous host to start. A cluster then needs 5 s before it adds a member.
const CLUSTER_READY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const CALL_TIMEOUT: Duration = Duration::from_secs(7);

/// A running cluster that a member can join.
pub struct Rejoin<'a> {
    /// The cluster's other members.
    pub others: Vec<Member>,
    member: &'a InstalledMember,
    connection: Arc<Connection>,
    report_wait: fn(String),
}

impl<'a> Rejoin<'a> {
    /// Checks that the member can join the cluster of `remote`. Changes nothing. `report_wait`
    /// gets the reason when a call to that cluster is first retried.
    pub async fn plan(
        member: &'a InstalledMember,
        remote: &RemoteCluster,
        report_wait: fn(String),
    ) -> Result<Self, Report> {
        ClaimedDir::check(&member.data_dir)?;
        if member.lacks_peer_urls() {
            let fix = "set --initial-advertise-peer-urls in its settings";
            return Err(Report::usage("the member advertises no peer URL", fix));
        }
        member.require_peer_tls()?;
        let connection = Arc::clone(&remote.connections[0]);
        let mut rejoin = Rejoin { others: Vec::new(), member, connection, report_wait };
        let members = rejoin.retry("member list", async || rejoin.list_members().await).await?;

        // A member without client URLs has never started: the operator, an interrupted run or a
        // restore has added it.
        let is_taken = |listed: &&Member| match rejoin.is_own(listed) {
            true => !listed.client_ur_ls.is_empty(),
            false => listed.name == member.name,
        };
        if let Some(Member { name, id, .. }) = members.iter().find(is_taken) {
            let what = format!("the cluster still has {name}, with this name or peer URL");
            let fix = format!(
                "if that member has its data, start it\n\
                 otherwise, on a running member: etcdctl member remove {id:x}"
            );
            return Err(Kind::NAME_TAKEN.report(what, fix));
        }
        rejoin.others = members.into_iter().filter(|it| !rejoin.is_own(it)).collect();

        let is_local = |url: &String| Endpoint::parse(url).is_ok_and(|it| it.is_local());
        let mut theirs = rejoin.others.iter().flat_map(|other| &other.peer_ur_ls);
        if member.peer_urls().iter().all(is_local) && !theirs.any(is_local) {
            let what = format!("the other members cannot reach {}", member.peer_urls().join(", "));
            return Err(Report::usage(what, "set the member's --initial-advertise-peer-urls"));
        }
        if member.identify(&rejoin.others).await?.iter().all(Option::is_none) {
            let fix = "check the firewall, and this member's peer certificate and CA";
            return Err(Kind::UNREACHABLE.report("no member answers on its peer port", fix));
        }
        Ok(rejoin)
    }

    /// Adds the member, replaces its files, and returns the directory that keeps the old ones.
    /// `role` is the one that the member is to have when it has caught up.
    pub async fn carry_out(self, role: Role) -> Result<Option<DataDir>, Report> {
        let claimed = ClaimedDir::lock(self.member)?;
        let staged = self.member.data_dir.stage(Scope::Member)?;
        let mut members = NamedMembers::new();
        for listed in self.retry("member add", async || self.add_once().await).await? {
            let is_own = self.is_own(&listed);
            let name = if is_own { self.member.name.clone() } else { listed.id.to_string() };
            members.insert(name, listed.peer_ur_ls);
        }

        write_empty_member(&staged, &self.member.join_origin(members).await?)?;
        if role == Role::Voter {
            let marker = staged.member().file(MemberFile::PromotionDue);
            synced::write(&marker, b"", 0o600).map_err(|why| disk("write", &marker, &why))?;
        }
        record_spent_force_flag(&staged.member(), self.member.options.force_new_cluster)?;
        staged.install(Some(claimed.owner)).inspect(|_| self.member.occupy_wal_dir())
    }

    fn is_own(&self, listed: &Member) -> bool {
        listed.peer_ur_ls.iter().any(|url| self.member.peer_urls().contains(url))
    }

    async fn list_members(&self) -> Result<Vec<Member>, Status> {
        let method = "/etcdserverpb.Cluster/MemberList";
        let list = self.connection.call(method, MemberListRequest::default(), CALL_TIMEOUT).await;
        list.map(|list: MemberListResponse| list.members)
    }

    /// Adds the member unless it is listed, and returns all members.
    async fn add_once(&self) -> Result<Vec<Member>, Status> {
        let members = self.list_members().await?;
        if members.iter().any(|listed| self.is_own(listed)) {
            return Ok(members);
        }
        let peer_ur_ls = self.member.peer_urls().to_vec();
        let request = MemberAddRequest { peer_ur_ls, is_learner: true };
        let added = self.connection.call("/etcdserverpb.Cluster/MemberAdd", request, CALL_TIMEOUT);
        added.await.map(|added: MemberAddResponse| added.members)
    }

    /// Repeats a call to the cluster while it fails for a temporary reason, until the timeout.
    /// `name` describes the call in messages.
    async fn retry<T>(
        &self,
        name: &str,
        call: impl AsyncFn() -> Result<T, Status>,
    ) -> Result<T, Report> {
        let deadline = Instant::now() + CLUSTER_READY_TIMEOUT;
        let mut is_reported = false;
        loop {
            let why = match call().await {
                Ok(response) => return Ok(response),
                Err(why) => why,
            };

            // The cluster refuses a new member only until enough members have started.
            let is_transient = matches!(why.code(), Code::Unavailable | Code::DeadlineExceeded)
                || why.message() == Status::from(NOT_ENOUGH_STARTED).message();
            if is_denied(&why) || is_unidentified(&why) {
                let fix = "set ETCDCTL_USER, or ETCDCTL_CERT and ETCDCTL_KEY, for the root role";
                return Err(Kind::DENIED
                    .report(format!("{name} is refused"), fix)
                    .because(cause(&why)));
            }
            if !is_transient {
                return Err(endpoints_error(name, &vec![(self.connection.url.clone(), why)]));
            }
            if deadline <= Instant::now() {
                let what = format!("{name} has failed at {}", self.connection.url);
                let fix = "start all members of that cluster, check the URL and the ETCDCTL_* \
                           variables, and run the same command again";
                return Err(Kind::UNREACHABLE.report(what, fix).because(cause(&why)));
            }

            if !is_reported {
                let seconds = CLUSTER_READY_TIMEOUT.as_secs();
                (self.report_wait)(format!("up to {seconds} s for {name}: {}", cause(&why)));
                is_reported = true;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
