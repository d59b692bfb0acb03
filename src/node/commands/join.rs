//! `kat-agent join`: adds this machine to a cluster, and runs its node.
//!
//! Nothing is changed until all checks have passed, locally and in the cluster. Then the steps are
//! recorded in `kat-state.json`, so that the same command resumes after an interruption.
//!
//! 1. `load_local_state` finds the data directory, and the node that it has had.
//! 2. `JoinAttempt::prepare` verifies the cluster, asks for its offer, and binds the ports. The
//!    configuration is loaded again here, because the offer has the cluster's part of it.
//! 3. `join_as_learner` becomes a learner, and writes the certificate and an empty member.
//! 4. `Node::run` starts it; `join/catch_up.rs` waits for the snapshot and asks for promotion.
//! 5. After a failure, `PendingJoin::undo` leaves the cluster, and `roll_back_join_files` removes
//!    the files.

use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use parking_lot::Mutex;

use super::init::new_node_record;
use crate::certificates::node_subject;
use crate::data_dir::machine::{find_enabled_etcd, is_new_node, note_node, note_undone_join};
use crate::data_dir::paths::{Paths, choose};
use crate::data_dir::refusals::{
    etcd_store_error, foreign_files_error, leave_command, unfinished_init_error,
};
use crate::data_dir::remember::{self, with_node_record};
use crate::data_dir::state_file::{
    DataDirContents, InitStep, NodeRecord, NodeState, PreviousNode, inspect_data_dir,
};
use crate::join::catch_up::{
    JoinOutcome, JoinProgress, OnJoinProgress, PendingJoin, join_interrupted_error,
};
use crate::join::client::{JoinClient, fetch_ca};
use crate::join::token::JoinToken;
use crate::join::wire::{
    AddLearnerRequest, AddLearnerResponse, CaResponse, JoinCheckRequest, JoinCheckResponse,
    JoinCredentials,
};
use crate::pki::{AccessFile, Countersigner, JoiningNodeKey, certificate_hash, remove_pki_files};
use crate::ports::Ports;
use crate::runtime::lifecycle::{Node, OnReady, init_logging};
use crate::systemctl;
use kat_core::engine::pinned;
use kat_proto::endpoint::Endpoint;
use kat_proto::ids::{ClusterId, MemberId};
use kat_proto::paths::unless_missing;
use kat_server::config::{Address, Config, Inputs, Purpose, StoredConfig, load};
use kat_server::data_dir::{DataDir, DataFile, Kept, make_private, member_exists};
use kat_server::errors::{Failure, Kind, Report, disk};
use kat_server::member::{Lock, Origin, create};
use kat_server::process::{SecondSignal, StopSignal, service_setup_hint, start_command};

/// The default join port, for a URL without a port.
const DEFAULT_JOIN_PORT: u16 = 9115;

/// How far the clock of this machine may be from that of the cluster, in seconds. Certificates
/// need synchronized clocks.
const CLOCK_SKEW_SECONDS_MAX: u64 = 60;

/// The arguments of `kat-agent join`.
#[derive(Clone)]
pub struct JoinRequest {
    /// The join port URL of any node of the cluster.
    pub url: String,
    /// The join token, or a text that contains it, such as the output of `token create`.
    pub token: String,
    /// Whether to join although a voter is down.
    pub allow_degraded: bool,
    /// Whether to only run the join checks, and change nothing.
    pub is_dry_run: bool,
}

/// An attempt to join a cluster, whose local and remote checks have passed. It has changed nothing
/// yet.
pub(crate) struct JoinAttempt {
    inputs: Inputs,
    config: Config,
    paths: Paths,
    ports: Ports,
    /// The data directory's `kat-state.json` from before this attempt, if there is one.
    previous: Option<NodeRecord>,
    client: JoinClient,
    /// The certificate of the cluster's CA, as PEM.
    authority: String,
    node: JoiningNodeKey,
    question: JoinCheckRequest,
    offer: JoinCheckResponse,
    /// Whether this process exits after the join. It then must not become a voter.
    pub(super) will_exit: bool,
}

/// Joins a cluster, and runs the node until it is asked to stop.
///
/// # Errors
/// Fails if a check fails, the cluster refuses the node, or the node cannot start. The membership
/// change is then rolled back, or the error says why the rollback failed.
pub async fn join(
    inputs: Inputs,
    request: JoinRequest,
    news: OnJoinProgress,
    on_ready: OnReady,
) -> Result<(), Failure> {
    let stop = StopSignal::listen(SecondSignal::Exits)?;
    let preparing = JoinAttempt::prepare(inputs, &request, &news);
    let Some(attempt) = stop.token.run_until_cancelled(preparing).await else {
        return Err(join_interrupted_error(&stop).into());
    };
    let attempt = attempt?;

    // A join that the service itself runs needs no hint about the service.
    if !systemctl::is_main_process()
        && let Some(hint) = service_setup_hint(&attempt.paths.data_dir)
    {
        let text = "The node will not start after a reboot: the service has another data directory";
        news(JoinProgress::Note(format!("{text}.\nOnce it has joined, stop it, {hint}")));
    }

    if request.is_dry_run {
        for line in attempt.dry_run_lines() {
            news(JoinProgress::Note(line));
        }
        return Ok(());
    }

    attempt.join_and_run(&stop, news, on_ready).await
}

impl JoinAttempt {
    /// Runs the join checks, on this machine and in the cluster, and binds the node's ports. It
    /// changes no file and no membership.
    pub(crate) async fn prepare(
        inputs: Inputs,
        request: &JoinRequest,
        news: &OnJoinProgress,
    ) -> Result<JoinAttempt, Failure> {
        let token = JoinToken::parse(&request.token)?;
        let url = parse_join_url(&request.url)?;
        let LocalState { mut inputs, look, paths, previous } = load_local_state(inputs)?;
        // A node without an earlier address prefers the one from which it reaches the cluster.
        inputs.last_address = inputs.last_address.or_else(|| Address::toward(&url));

        // The server is not verified until the hash of its CA matches the token, so the token's
        // secret is sent only after this step.
        let begin = Instant::now();
        let greeting = fetch_ca(&url).await?;
        verify_ca_hash(&greeting, &token, &url)?;
        check_clock_skew(&greeting, Timestamp::now().as_second())?;
        news(JoinProgress::Done("Verified the CA of the cluster".to_owned(), begin.elapsed()));

        // The cluster binds the token to the node's key. A repeated join therefore loads the key
        // of the interrupted attempt.
        let begin = Instant::now();
        let client = JoinClient::new(&url, &greeting.authority)?;
        let mut node = JoiningNodeKey::load_or_generate(&paths.pki_dir, &greeting.authority)?;
        let credentials =
            JoinCredentials { token: token.id, secret: token.secret, key: node.public_key_hash() };
        let mut question = JoinCheckRequest {
            credentials,
            node: look.node_name,
            allow_degraded: request.allow_degraded,
        };
        let offer: JoinCheckResponse = client
            .post("/join/check", &question)
            .await
            .map_err(|why| with_own_vote_hint(why, previous.as_ref(), &paths.data_dir, &inputs))?;

        if let Some(record) = &previous {
            check_previous_record(record, &offer, &paths.data_dir)?;
            // An interrupted join keeps its key, to which the token may be bound.
            if record.state != NodeState::JoinInProgress {
                renew_key_for_rejoin(&client, &mut node, &mut question).await;
            }
        }

        // The ports are bound last, because the offer has the cluster's part of the
        // configuration.
        let stored =
            StoredConfig { name: offer.cluster.clone(), cluster_json: offer.config.clone() };
        let inputs = Inputs { stored: Some(stored), ..inputs };
        let config = load(&inputs)?;
        let paths = paths.with_configured_dirs(&config.spec);
        if let Some(etcd) = find_enabled_etcd(&config, &paths) {
            return Err(etcd.into());
        }
        let ports = Ports::bind(&config).await?;

        let text = format!("Cluster \"{}\" accepts {}", offer.cluster, question.node);
        news(JoinProgress::Done(text, begin.elapsed()));
        Ok(JoinAttempt {
            inputs,
            config,
            paths,
            ports,
            previous,
            client,
            authority: greeting.authority,
            node,
            question,
            offer,
            will_exit: false,
        })
    }

    fn dry_run_lines(&self) -> Vec<String> {
        let urls = |urls: Vec<Endpoint>| {
            urls.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(", ")
        };
        let role = match (self.offer.is_learner, self.offer.replaces) {
            (true, _) => "a learner",
            (false, true) => "a voter, in the place of the dead node of that name",
            (false, false) => "a voter, after it has received a snapshot",
        };

        vec![
            format!("cluster       {}  (uid {})", self.offer.cluster, self.offer.uid),
            format!("node          {}: {role}", self.question.node),
            format!("store         {}", self.paths.data_dir.display()),
            format!("clients       {}", urls(self.config.client_urls())),
            format!("peers         {}", urls(self.config.advertised_peer_urls())),
            "nothing was changed".to_owned(),
        ]
    }

    /// Adds the node to the cluster, and runs it.
    pub(crate) async fn join_and_run(
        self,
        stop: &StopSignal,
        news: OnJoinProgress,
        on_ready: OnReady,
    ) -> Result<(), Failure> {
        init_logging(&self.config, &self.paths);

        // The rollback needs to know whether the machine had a node before these steps mark it.
        let is_new = is_new_node(&self.paths);
        self.paths.create()?;
        self.paths.create_agent_dir()?;
        note_node(&self.paths, &self.offer.cluster);
        let data_dir = self.paths.data_dir.clone();
        make_private(&data_dir)?;
        let lock = Lock::take(&data_dir)?;

        // The record and the key are on disk before the cluster is changed. After a crash, the
        // same command then resumes with the key to which the token is bound.
        let mut record =
            NodeRecord { earlier: self.move_old_store_aside(&news)?, ..self.initial_node_record() };
        let earlier = record.earlier.clone();
        record.write(&data_dir)?;
        self.node.write_key(&self.paths.pki_dir, &self.authority)?;

        let JoinAttempt { inputs, config, paths, ports, client, node, question, offer, .. } = self;
        // A node that is to become a voter, in a process that exits after the join, is promoted at
        // its next start.
        let joining = PendingJoin {
            client,
            credentials: question.credentials.clone(),
            is_learner: offer.is_learner,
            defers_promotion: self.will_exit && !offer.is_learner,
            news,
            end: Mutex::default(),
        };
        let joining = Arc::new(joining);

        let mut outcome =
            join_as_learner(&joining, question, &node, &config, &paths, &mut record).await;
        let is_member = outcome.is_ok();
        if is_member {
            let paths = paths.clone();
            let joining = Some(Arc::clone(&joining));
            let node = Node { inputs, config, paths, record, ports, lock, joining };
            outcome = Box::pin(node.run(stop, on_ready)).await;
        }

        // `end` says how the join has ended; `None` if it was neither completed nor undone.
        let end = *joining.end.lock();
        if let Err(report) = &outcome
            && end.is_none()
        {
            // The node failed before it began to catch up with the cluster.
            outcome = Err(joining
                .undo(report.clone(), is_member)
                .await
                .unwrap_or_else(joined_not_running_error));
        }

        // The files go only once the membership is undone. A node that may still be a learner
        // needs them to resume.
        let end = *joining.end.lock();
        if outcome.is_err() && end == Some(JoinOutcome::Undone) {
            roll_back_join_files(&paths, earlier)?;
            if is_new {
                note_undone_join(&paths, &offer.cluster);
            }
        }
        Ok(outcome?)
    }

    /// Returns the `kat-state.json` content with which the join begins or resumes.
    fn initial_node_record(&self) -> NodeRecord {
        let begun =
            self.previous.as_ref().filter(|record| record.state == NodeState::JoinInProgress);
        NodeRecord {
            state: NodeState::JoinInProgress,
            step: InitStep::Keys,
            cluster_name: self.offer.cluster.clone(),
            uid: self.offer.uid.clone(),
            member_id: begun.map(|record| record.member_id.clone()).unwrap_or_default(),
            cluster_config: self.offer.config.clone(),
            // The cluster exists, so this node never makes a CA.
            members: self.offer.members.len().max(1) + 1,
            ..new_node_record(&self.config)
        }
    }

    /// Moves the store of the directory's previous node aside. Returns what is needed to restore
    /// that node; `None` if there was none.
    fn move_old_store_aside(&self, news: &OnJoinProgress) -> Result<Option<PreviousNode>, Report> {
        let Some(previous) = &self.previous else { return Ok(None) };
        // The interrupted attempt has already moved the store, and has recorded where.
        if previous.state == NodeState::JoinInProgress {
            return Ok(previous.earlier.clone());
        }

        let record = Box::new(NodeRecord { earlier: None, ..previous.clone() });
        let data_dir = &self.paths.data_dir;
        if !member_exists(data_dir)? {
            return Ok(Some(PreviousNode { record, store: None }));
        }

        let time = Timestamp::now().as_second().to_string();
        let old = data_dir.set_aside(Kept::Former, &time, &[data_dir.file(DataFile::Member)]);
        let old = old.map_err(|why| disk("move aside", &data_dir.member(), &why))?;
        news(JoinProgress::Note(format!("The old store of this node is in {}", old.display())));
        let store = data_dir.name_below(&old.member());
        Ok(Some(PreviousNode { record, store: Some(store) }))
    }
}

/// This machine's configuration and data directory, as a join finds them.
struct LocalState {
    inputs: Inputs,
    /// The configuration without the cluster's part.
    look: Config,
    paths: Paths,
    /// The data directory's `kat-state.json`, if there is one.
    previous: Option<NodeRecord>,
}

/// Loads this machine's part of the configuration, and reads the record of its data directory.
fn load_local_state(inputs: Inputs) -> Result<LocalState, Failure> {
    let inputs = Inputs { purpose: Purpose::Join, ..inputs };
    let look = load(&inputs)?;
    let paths = choose(&look, Purpose::Join, &inputs.environment)?;
    let Some(record) = read_previous_record(&paths.data_dir)? else {
        return Ok(LocalState { inputs, look, paths, previous: None });
    };

    // A node that comes back keeps its name, its address and its ports.
    let inputs = Inputs { stored: None, ..with_node_record(inputs, &record) };
    let look = load(&inputs)?;
    let paths = paths.with_configured_dirs(&look.spec);
    Ok(LocalState { inputs, look, paths, previous: Some(record) })
}

/// Gives a rejoining node a new key, so that revoking the member that it replaces also revokes the
/// old key. The old key stays only if an earlier attempt has bound the token to it.
async fn renew_key_for_rejoin(
    client: &JoinClient,
    node: &mut JoiningNodeKey,
    question: &mut JoinCheckRequest,
) {
    let Some(fresh) = JoiningNodeKey::generate() else { return };
    question.credentials.key = fresh.public_key_hash();
    match client.post::<JoinCheckResponse>("/join/check", &*question).await {
        Ok(_) => *node = fresh,
        Err(_) => question.credentials.key = node.public_key_hash(),
    }
}

/// Asks the cluster to add this node as a learner, and writes the certificates and an empty member.
async fn join_as_learner(
    joining: &PendingJoin,
    question: JoinCheckRequest,
    node: &JoiningNodeKey,
    config: &Config,
    paths: &Paths,
    record: &mut NodeRecord,
) -> Result<(), Report> {
    let begin = Instant::now();
    let countersigner = Countersigner::generate(&config.node_name)?;
    let application = AddLearnerRequest {
        question,
        peer_urls: config.advertised_peer_urls().iter().map(Endpoint::to_string).collect(),
        request: node.signing_request()?,
        hosts: node_subject(config).hosts,
        countersigner: Some(countersigner.public_key()),
    };

    // A signal does not cancel this request: undoing the join needs to know its result.
    let admission: AddLearnerResponse = joining.client.post("/join/add", &application).await?;
    let AddLearnerResponse { certificate, authority_key, .. } = &admission;
    AccessFile::adopt_roster(&paths.pki_dir, admission.roster.clone())?;
    countersigner.write_for_join(&paths.pki_dir, admission.introductions.clone())?;
    node.write_certificate(&paths.pki_dir, certificate, authority_key)?;

    // A resumed join keeps its member. The files of a member with another id are of no use,
    // because the cluster has given this node a new one.
    let id = MemberId(admission.member);
    let is_same = record.member_id == id.to_string() && member_exists(&paths.data_dir)?;
    if !is_same {
        remove_member_dirs(&paths.data_dir)?;
        record.member_id = id.to_string();
        record.write(&paths.data_dir)?;
        create(&paths.data_dir, &Origin::joined(id, ClusterId(admission.cluster)))?;
    }

    joining.report_step_done("Became a learner", begin);
    Ok(())
}

/// Removes the files of a failed join, and restores the `earlier` node if there was one.
fn roll_back_join_files(paths: &Paths, earlier: Option<PreviousNode>) -> Result<(), Report> {
    let Paths { data_dir, pki_dir, .. } = paths;
    remove_member_dirs(data_dir)?;

    // An earlier node that is still a member needs its certificates.
    Countersigner::end_join(pki_dir, true)?;
    if earlier.as_ref().is_none_or(|earlier| earlier.record.state == NodeState::Removed) {
        remove_pki_files(pki_dir)?;
    }

    // `agent_dir` stays: without it, the service would create a cluster at the next boot.
    let Some(PreviousNode { record, store }) = earlier else {
        for name in [
            DataFile::Baseline,
            DataFile::Reserve,
            DataFile::Socket,
            DataFile::RecordCopy,
            DataFile::NodeRecord,
            DataFile::Lock,
        ] {
            let path = data_dir.file(name);
            unless_missing(pinned::remove_file(&path))
                .map_err(|why| disk("remove", &path, &why))?;
        }
        return Ok(());
    };

    // The record comes first: with the join's record, the next `join` would remove the old store.
    record.write(data_dir)?;
    let Some(store) = store else { return Ok(()) };
    data_dir.put_back(&store).map_err(|why| disk("put back", &data_dir.member(), &why))
}

fn remove_member_dirs(data_dir: &DataDir) -> Result<(), Report> {
    for name in [DataFile::Member, DataFile::NewMember] {
        let path = data_dir.file(name);
        unless_missing(pinned::remove_dir_all(&path)).map_err(|why| disk("remove", &path, &why))?;
    }
    Ok(())
}

/// Returns the error for a node that has become a voter, but that this process cannot run.
fn joined_not_running_error() -> Report {
    let fix = "run the same command again: it resumes where it was interrupted";
    Kind::STORE.report("the node is a member of the cluster, but it does not run", fix)
}

/// Reads a data directory's `kat-state.json`, if any. Refuses a directory that `join` may not use.
fn read_previous_record(data_dir: &DataDir) -> Result<Option<NodeRecord>, Report> {
    Lock::check_free(data_dir).map_err(|held| with_running_node_hint(held, data_dir))?;
    match inspect_data_dir(data_dir)? {
        DataDirContents::Empty => Ok(None),
        DataDirContents::Node(record) => match record.state {
            NodeState::InitRequested | NodeState::InitInProgress => {
                Err(unfinished_init_error(data_dir))
            }
            NodeState::JoinRequested => Ok(None),
            _ => Ok(Some(*record)),
        },
        DataDirContents::EtcdStore => Err(etcd_store_error(data_dir)),
        DataDirContents::ForeignFiles(names) => Err(foreign_files_error(data_dir, &names)),
    }
}

/// Names the cluster of the node that holds a data directory, which may have been bootstrapped by
/// mistake.
fn with_running_node_hint(held: Report, data_dir: &DataDir) -> Report {
    let Ok(DataDirContents::Node(record)) = inspect_data_dir(data_dir) else { return held };
    let NodeRecord { node_name, cluster_name, uid, .. } = *record;
    let leave = leave_command(data_dir);
    let fix = format!("{leave}   leaves that cluster; then try again\nor {}", held.fix);
    let why = format!("it runs {node_name} of cluster \"{cluster_name}\" with UID {uid}");
    Report { fix, ..held }.because(why)
}

/// Adds the command that starts the data directory's node to an error for a missing quorum. A join
/// that crashed after its promotion has left a voter. While the quorum needs that voter, no
/// repetition can succeed.
fn with_own_vote_hint(
    report: Report,
    previous: Option<&NodeRecord>,
    data_dir: &DataDir,
    inputs: &Inputs,
) -> Report {
    let state = previous.map(|record| record.state);
    let may_vote = matches!(state, Some(NodeState::JoinInProgress | NodeState::Joined))
        && member_exists(data_dir).unwrap_or(false);
    let lacks_quorum = report.is(Kind::TIMED_OUT) || report.is(Kind::NO_QUORUM);
    if !may_vote || !lacks_quorum {
        return report;
    }

    let start = remember::start_command(data_dir, &inputs.environment);
    let fix =
        format!("{start}   starts this node, whose vote the cluster may need\nor {}", report.fix);
    Report { fix, ..report }
}

/// Fails if the data directory's node is in another cluster, or is still a member under another
/// name. A member that is down may rejoin under its own name, because its store may be damaged or
/// outdated.
fn check_previous_record(
    record: &NodeRecord,
    offer: &JoinCheckResponse,
    data_dir: &DataDir,
) -> Result<(), Report> {
    let NodeRecord { state, uid, cluster_name, node_name, member_id, .. } = record;
    if [NodeState::Removed, NodeState::JoinInProgress].contains(state) {
        return Ok(());
    }

    if *uid != offer.uid {
        let what = format!(
            "{} belongs to another cluster, \"{cluster_name}\" with UID {uid}",
            data_dir.display()
        );
        let leave = leave_command(data_dir);
        let fix = format!(
            "{leave}   leaves that cluster, and keeps its data; then try again\n\
             or name another --data-dir"
        );
        return Err(Kind::OTHER_CLUSTER.report(what, fix));
    }

    // `offer.replaces` says that this join replaces a dead member with the same name.
    let is_member = offer.members.iter().any(|id| MemberId(*id).to_string() == *member_id);
    if is_member && !offer.replaces {
        let what = format!("{node_name} is a member of the cluster already");
        let start = start_command(data_dir, false);
        let fix = format!(
            "{start}   starts it\n\
             or let it join again under its name: --node-name {node_name}"
        );
        return Err(Kind::NAME_TAKEN.report(what, fix));
    }
    Ok(())
}

/// Parses the join port URL of a node. The scheme and the port may be omitted.
pub(super) fn parse_join_url(text: &str) -> Result<Endpoint, Report> {
    let text = text.trim_end_matches('/');
    let with_scheme = if text.contains("://") { text } else { &format!("https://{text}") };
    let url = Endpoint::parse_or_port(with_scheme, DEFAULT_JOIN_PORT);
    let fix = "copy the URL from the command that kat-agent token create   prints";
    match url {
        Ok(url) if url.is_secure && url.port().is_some() => Ok(url),
        Ok(_) => Err(Report::usage(format!("{text} is not an https:// URL"), fix)),
        Err(why) => Err(Report::usage(format!("{text}: {why}"), fix)),
    }
}

fn verify_ca_hash(greeting: &CaResponse, token: &JoinToken, url: &Endpoint) -> Result<(), Report> {
    let hash = certificate_hash(&greeting.authority)?;
    // The hash covers only the first certificate, but all certificates in the text would be
    // trusted.
    let is_alone = greeting.authority.matches("-----BEGIN ").count() == 1;
    if is_alone && hash == token.authority {
        return Ok(());
    }

    let what = format!("{url} is not a node of the cluster that the token is for");
    let fix = "copy URL and token from the same command that kat-agent token create   prints";
    let why = "its CA has another hash; no secret was sent";
    Err(Kind::OTHER_AUTHORITY.report(what, fix).because(why))
}

fn check_clock_skew(greeting: &CaResponse, now: i64) -> Result<(), Report> {
    let apart = greeting.now.abs_diff(now);
    if apart <= CLOCK_SKEW_SECONDS_MAX {
        return Ok(());
    }
    let direction = if now < greeting.now { "behind" } else { "ahead of" };
    let what = format!("the clock of this machine is {apart} s {direction} that of the cluster");
    let fix = "set the clock, for example with an NTP service, and run the same command again";
    Err(Kind::CLOCK.report(what, fix).because("certificates and tokens need synchronized clocks"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tests::TestDirectory;

    #[test]
    fn a_clock_that_is_wrong_is_reported_with_its_direction() {
        let check = |theirs, ours| {
            let greeting = CaResponse { authority: String::new(), now: theirs };
            check_clock_skew(&greeting, ours).err().map(|report| (report.exit, report.what))
        };
        assert_eq!((check(5000, 5060), check(5060, 5000)), (None, None));
        let (exit, what) = check(5000, 1400).unwrap();
        assert!(exit == 7 && what.contains("3600 s behind"), "{what}");
        assert!(check(5000, 9000).unwrap().1.contains("4000 s ahead of"));
    }

    #[test]
    fn the_url_of_a_node_may_lack_scheme_and_port() {
        let read = |text: &str| parse_join_url(text).map(|url| url.to_string());
        for text in ["https://192.0.2.1:9115", "https://192.0.2.1/", "192.0.2.1"] {
            assert_eq!(read(text).unwrap(), "https://192.0.2.1:9115");
        }
        for text in ["http://192.0.2.1:9115", "", "unixs:///x", "https://a/b"] {
            assert_eq!(read(text).unwrap_err().exit, 2, "{text}");
        }
    }

    /// Checks the record of member 7 of the cluster with the UID `ours` against an offer.
    fn check_rejoin(state: NodeState, offer: &JoinCheckResponse) -> Result<(), Report> {
        let directory = TestDirectory::new(state);
        let member_id = MemberId(7).to_string();
        let record = NodeRecord { uid: "ours".to_owned(), member_id, ..directory.record.clone() };
        check_previous_record(&record, offer, &directory.paths.data_dir)
    }

    fn offer(uid: &str, members: &[u64]) -> JoinCheckResponse {
        JoinCheckResponse {
            cluster: "home".to_owned(),
            uid: uid.to_owned(),
            config: "{}".to_owned(),
            members: members.to_vec(),
            is_learner: false,
            replaces: false,
        }
    }

    #[test]
    fn a_node_joins_another_cluster_only_after_its_removal() {
        let other = offer("theirs", &[1]);
        let refused = check_rejoin(NodeState::Joined, &other).unwrap_err();
        assert!(refused.is(Kind::OTHER_CLUSTER) && refused.what.ends_with("UID ours"), "{refused}");
        assert_eq!(check_rejoin(NodeState::Removed, &other), Ok(()));
        assert_eq!(check_rejoin(NodeState::Joined, &offer("ours", &[1])), Ok(()));
    }

    #[test]
    fn a_member_joins_again_only_in_its_own_place() {
        let addition = offer("ours", &[1, 7]);
        let refused = check_rejoin(NodeState::Joined, &addition).unwrap_err();
        assert!(refused.is(Kind::NAME_TAKEN), "{refused}");
        assert_eq!(refused.what, "node-a is a member of the cluster already");

        let replacement = JoinCheckResponse { replaces: true, ..addition };
        assert_eq!(check_rejoin(NodeState::Joined, &replacement), Ok(()));
    }
}
