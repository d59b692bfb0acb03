//! [`TestDirectory`]: a temporary data directory for unit tests, and the context of its member.
//!
//! The member has no listeners, connections or periodic tasks, so all other members are down.

use std::path::PathBuf;
use std::sync::Arc;

use tempfile::TempDir;

use super::location::NodeAddress;
use super::node::NodeContext;
use crate::certificates::node_subject;
use crate::commands::init::new_node_record;
use crate::data_dir::paths::{Paths, choose};
use crate::data_dir::state_file::{NodeRecord, NodeState};
use crate::options::{api_options, replica_options};
use crate::pki::{CertificateState, Pki};
use kat_proto::etcdserverpb as pb;
use kat_server::config::{Config, Inputs, Override, Purpose, load};
use kat_server::member::{Member, Origin, create, transport};
use kat_state::EtcdStore;

/// The directories of `node-a` in the cluster `home`, with its record and certificates.
pub(crate) struct TestDirectory {
    folder: TempDir,
    pub(crate) inputs: Inputs,
    pub(crate) config: Config,
    pub(crate) paths: Paths,
    pub(crate) record: NodeRecord,
}

impl TestDirectory {
    /// Creates the files of a node in the given state, without a member.
    pub(crate) fn new(state: NodeState) -> TestDirectory {
        let folder = tempfile::tempdir().unwrap();
        let variable = |name: &str| {
            (name.to_owned(), folder.path().join(name.to_lowercase()).display().to_string())
        };
        let names = ["HOME", "STATE_DIRECTORY", "RUNTIME_DIRECTORY", "CONFIGURATION_DIRECTORY"];
        let inputs = Inputs {
            node_name: Some("node-a".to_owned()),
            flags: vec![Override::set("advertiseAddress=127.0.0.1").unwrap()],
            environment: names.map(variable).into(),
            ..Inputs::default()
        };

        let mut init = Inputs { purpose: Purpose::Init, ..inputs.clone() };
        init.flags.push(Override::set("metadata.name=home").unwrap());
        let config = load(&init).unwrap();
        let paths = choose(&config, Purpose::Init, &inputs.environment).unwrap();
        let record = NodeRecord { state, ..new_node_record(&config) };

        paths.create().unwrap();
        record.write(&paths.data_dir).unwrap();
        Pki::create_or_renew(&paths.pki_dir, "home", &node_subject(&config), true).unwrap();
        TestDirectory { folder, inputs, config, paths, record }
    }

    /// Returns a path in the temporary directory, outside the node's directories.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns the peer URLs of a member: a Unix socket that does not exist.
    pub(crate) fn peer_urls(&self, name: &str) -> Vec<String> {
        vec![format!("unix://{}", self.path(name).display())]
    }

    /// Returns the origin of a cluster in which this node is the only member.
    pub(crate) fn alone(&self) -> Origin {
        Origin::alone("node-a", self.peer_urls("node-a"), "token")
    }

    /// Returns the member list entry of another voter.
    pub(crate) fn voter(&self, id: u64) -> pb::Member {
        let name = format!("node-{id}");
        pb::Member { id, peer_ur_ls: self.peer_urls(&name), name, ..pb::Member::default() }
    }

    /// Creates and opens the node's member. It runs until the caller drops it.
    pub(crate) fn open(&self, origin: &Origin) -> (Member, NodeContext) {
        let TestDirectory { config, paths, .. } = self;
        create(&paths.data_dir, origin).unwrap();
        let options = replica_options(config, &paths.data_dir);
        let peers = transport(None, None).unwrap();
        let member = Member::open(&paths.data_dir, &options, api_options(config), peers).unwrap();

        let local = NodeContext {
            config: Arc::new(config.clone()),
            location: Arc::new(NodeAddress::new(config)),
            paths: Arc::new(paths.clone()),
            replica: member.replica().clone(),
            api: member.api().clone(),
            has_unfinished_join: false,
            peers: member.peers().clone(),
            state: Arc::new(EtcdStore::over(&member.api().agent_channel())),
            access: Arc::new(CertificateState::open(&paths.pki_dir, None)),
            memory: Arc::default(),
            observer: Arc::clone(member.observer()),
        };
        (member, local)
    }

    /// Opens the node as the only member of a cluster, and waits until it serves requests.
    pub(crate) async fn start(&self) -> (Member, NodeContext) {
        let (member, local) = self.open(&self.alone());
        member.publish("node-a", &[]).await.unwrap();
        (member, local)
    }
}
