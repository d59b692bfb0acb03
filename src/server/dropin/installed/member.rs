//! [`InstalledMember`]: the settings of a drop-in member that a command restores or recovers.

use std::collections::BTreeMap;
use std::env;
use std::path::{Path, PathBuf, absolute};

use tempfile::tempdir;

use super::launch::{Launch, unreadable_settings_error};
use super::manifest::{ACTIVE_MANIFEST, STOPPED_MANIFEST, read_manifest};
use super::unit::read_unit;
use crate::data_dir::{DataDir, marker};
use crate::dropin::bootstrap::{BootstrapSettings, parse_initial_cluster};
use crate::dropin::forced::identify_members;
use crate::dropin::parse::Flags;
use crate::dropin::settings::{MemberUrls, data_dir, replica_options};
use crate::dropin::tls::TlsSettings;
use crate::dropin::url::are_urls_equivalent;
use crate::errors::{Report, disk};
use crate::member::{NamedMembers, Origin, transport};
use kat_core::replica;
use kat_proto::etcdserverpb::Member;
use kat_upkeep::PeerIdentity;
use kat_wire::api::Transport;

const DEFAULT_UNIT: &str = "etcd.service";
const KUBEADM_MEMBER_DIR: &str = "/var/lib/etcd/member";

/// The settings of a drop-in or embedded member, which need not run or have data.
#[derive(Clone)]
pub struct InstalledMember {
    /// The value of `--name`.
    pub name: String,
    /// The absolute path of the data directory on this host.
    pub data_dir: DataDir,
    /// The options with which the member opens its store.
    pub options: replica::Options,
    /// The source of these settings.
    pub launch: Launch,
    urls: MemberUrls,
    flags: Flags,
}

impl InstalledMember {
    /// Finds the member of kubeadm's manifest or of `etcd.service`.
    pub fn find() -> Result<Option<InstalledMember>, Report> {
        let manifests = [ACTIVE_MANIFEST, STOPPED_MANIFEST];
        if let Some(path) = manifests.iter().find(|path| Path::new(path).exists()) {
            return InstalledMember::read(path).map(Some);
        }

        let unit = read_unit(DEFAULT_UNIT);
        let unit = unit.map_err(|why| unreadable_settings_error(DEFAULT_UNIT, why))?;
        if unit.is_none() && Path::new(KUBEADM_MEMBER_DIR).exists() {
            let why = format!("it is missing, although {KUBEADM_MEMBER_DIR} exists");
            return Err(unreadable_settings_error(STOPPED_MANIFEST, why));
        }
        unit.map(InstalledMember::from_launch).transpose()
    }

    /// Reads the member of a manifest's path, or of a unit's name.
    pub fn read(source: &str) -> Result<InstalledMember, Report> {
        let is_yaml = Path::new(source).extension().is_some_and(|it| it == "yaml" || it == "yml");
        let launch = if is_yaml || source.contains('/') {
            read_manifest(source)
        } else {
            read_unit(source).and_then(|it| it.ok_or_else(|| "there is no such unit".to_owned()))
        };
        InstalledMember::from_launch(launch.map_err(|why| unreadable_settings_error(source, why))?)
    }

    /// Interprets flags and variables as `kat-agent etcd` does.
    pub fn from_arguments(
        arguments: Vec<String>,
        environment: BTreeMap<String, String>,
    ) -> Result<InstalledMember, Report> {
        InstalledMember::from_launch(Launch {
            arguments,
            environment,
            stop_command: "stop its process".to_owned(),
            start_command: "start the member".to_owned(),
            ..Launch::default()
        })
    }

    /// Reads the settings of a member from its command line and its environment.
    fn from_launch(launch: Launch) -> Result<InstalledMember, Report> {
        let source = launch.source.as_deref().unwrap_or("its flags");
        let invalid = |why| unreadable_settings_error(source, why);
        let flags = Flags::parse(&launch.arguments).map_err(invalid)?;
        let mut environment = launch.environment.clone();
        if let Some(path) = environment.get_mut("ETCD_CONFIG_FILE").filter(|it| !it.is_empty()) {
            *path = launch.working_dir.join(&*path).display().to_string();
        }
        // The configuration file may name further files.
        let flags = flags.resolve_files(&launch.working_dir).complete(&environment);
        let flags = flags.map_err(invalid)?.resolve_files(&launch.working_dir);

        let path = launch.host_path(&data_dir(&flags));
        let data_dir = absolute(path.components()).map_err(|why| disk("find", &path, &why))?;
        // For a pod, `host_paths` lists the directories of the host that it mounts.
        if let Some(mounted) = &launch.host_paths
            && !mounted.iter().any(|path| data_dir.starts_with(path))
        {
            return Err(unreadable_settings_error(source, "no hostPath has its data directory"));
        }

        Ok(InstalledMember {
            name: flags.string_value("name").to_owned(),
            data_dir: DataDir::new(data_dir),
            options: replica_options(&flags).map_err(invalid)?,
            urls: MemberUrls::from_flags(&flags).map_err(invalid)?,
            flags,
            launch,
        })
    }

    /// Returns the advertised peer URLs.
    pub fn peer_urls(&self) -> &[String] {
        &self.urls.advertise_peers
    }

    /// Returns the path that one of etcd's flags names, if the flag is set.
    pub fn flag_path(&self, flag: &str) -> Option<PathBuf> {
        let path = self.flags.string_value(flag);
        if path.is_empty() { None } else { Some(self.launch.host_path(Path::new(path))) }
    }

    /// Shows to start scripts that a restored member has data, if they look into `--wal-dir`.
    pub fn occupy_wal_dir(&self) {
        // Root would own new parents, and so lock the member out.
        let has_parent = |path: &PathBuf| path.parent().is_some_and(Path::is_dir);
        if let Some(wal_dir) =
            self.flag_path("wal-dir").and_then(|it| absolute(it).ok()).filter(has_parent)
        {
            marker::ensure_wal_placeholder(&self.data_dir.member(), &wal_dir);
        }
    }

    /// Returns the value of `--initial-cluster-token`.
    pub fn cluster_token(&self) -> &str {
        self.flags.string_value("initial-cluster-token")
    }

    /// Returns the value of `--initial-cluster`, if it is set.
    pub fn initial_cluster(&self) -> Result<Option<NamedMembers>, Report> {
        if !self.flags.is_given("initial-cluster") {
            return Ok(None);
        }
        Ok(Some(parse_initial_cluster(self.flags.string_value("initial-cluster"))?))
    }

    /// Returns whether a member list has this member, under its name and at its peer URLs.
    pub fn is_among(&self, members: &NamedMembers) -> bool {
        let Some(urls) = members.get(&self.name) else { return false };
        self.lacks_peer_urls() || are_urls_equivalent(urls, self.peer_urls())
    }

    /// Returns whether the operator has deleted `--initial-advertise-peer-urls`, which a member
    /// with data does not need.
    pub fn lacks_peer_urls(&self) -> bool {
        self.flags.is_given("listen-peer-urls")
            && !self.flags.is_given("initial-advertise-peer-urls")
    }

    /// Queries the peer port of each of `members`. A member that does not respond gives `None`.
    pub async fn identify(&self, members: &[Member]) -> Result<Vec<Option<PeerIdentity>>, Report> {
        self.with_transport(async |transport| Ok(identify_members(transport, members).await)).await
    }

    /// Returns the IDs with which this member joins `members`, whose cluster has added it.
    pub async fn join_origin(&self, members: NamedMembers) -> Result<Origin, Report> {
        let joining = BootstrapSettings::joining(&self.name, members);
        self.with_transport(async |transport| joining.resolve_origin(transport).await).await
    }

    /// Runs `work` with a client that has this member's peer certificate.
    pub async fn with_transport<T>(
        &self,
        work: impl AsyncFnOnce(&Transport) -> Result<T, Report>,
    ) -> Result<T, Report> {
        // `--peer-auto-tls` writes a certificate, and the data directory must not change.
        let scratch = tempdir().map_err(|why| disk("write into", &env::temp_dir(), &why))?;
        let tls = TlsSettings::from_flags(&self.flags)?.peer;
        let tls = tls.load_peer_tls(&DataDir::new(scratch.path()), &self.urls.listen_peers)?;
        let transport = transport(tls.client, None)?;
        let result = work(&transport).await;
        transport.stop().await;
        result
    }
}
