//! [`Builder`]: the options of a replicated member.
//!
//! Most options set flags of `kat-agent etcd`, so an embedded member and the drop-in derive the
//! same IDs, make the same checks and have the same defaults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::closing::DataDirReservation;
use super::server::Server;
use super::settings::{Archive, UnvalidatedMemberSettings};
use crate::config::{Repair, STATEFULSET_VARIABLE};
use crate::data_dir::DataDir;
use crate::dropin::{Flags, Settings};
use crate::errors::{Failure, Report};

/// Prefixes of the flags that configure a process, which belongs to the host program.
const PROCESS_FLAG_PREFIXES: [&str; 6] =
    ["log", "enable-log-rotation", "config-file", "version", "help", "memory-mlock"];

/// The options of an embedded, replicated member; [`Server::builder`] returns it.
///
/// Without further options the member is a cluster of its own, on `localhost` and etcd's ports
/// 2379 and 2380.
#[derive(Clone)]
#[must_use = "a builder starts nothing before `start`"]
pub struct Builder {
    flags: BTreeMap<String, String>,
    /// The first path that is not UTF-8, which no flag can hold. `start` reports it as an error.
    invalid_path: Option<PathBuf>,
    given: UnvalidatedMemberSettings,
    stateful_set: Option<String>,
}

/// The PEM files for TLS with clients, or with other members.
#[derive(Clone, Debug)]
#[must_use]
pub struct Tls {
    cert_file: PathBuf,
    key_file: PathBuf,
    ca_file: Option<PathBuf>,
}

impl Tls {
    /// Creates TLS settings from the PEM files of a certificate and its key, with which `https`
    /// URLs are served.
    pub fn new(cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> Tls {
        Tls { cert_file: cert_file.into(), key_file: key_file.into(), ca_file: None }
    }

    /// Requires the remote side to present a certificate issued by one of the CAs in `ca_file`.
    pub fn trusted_ca(self, ca_file: impl Into<PathBuf>) -> Tls {
        Tls { ca_file: Some(ca_file.into()), ..self }
    }
}

impl Builder {
    pub(super) fn new(name: String, data_dir: &Path) -> Builder {
        let builder = Builder {
            flags: BTreeMap::new(),
            invalid_path: None,
            given: UnvalidatedMemberSettings::default(),
            stateful_set: None,
        };
        builder.etcd_flag("name", name).set_path_flag("data-dir", data_dir)
    }

    /// Sets the URLs at which clients reach the member. It listens on them too, unless
    /// [`listen_client_urls`](Builder::listen_client_urls) is set.
    pub fn client_urls(self, urls: impl IntoIterator<Item: AsRef<str>>) -> Builder {
        self.etcd_flag("advertise-client-urls", join_with_commas(urls))
    }

    /// Sets the URLs at which other members reach the member. It listens on them too, unless
    /// [`listen_peer_urls`](Builder::listen_peer_urls) is set.
    pub fn peer_urls(self, urls: impl IntoIterator<Item: AsRef<str>>) -> Builder {
        self.etcd_flag("initial-advertise-peer-urls", join_with_commas(urls))
    }

    /// Sets the addresses to listen on for clients, such as `https://0.0.0.0:2379`. They are
    /// required if a client URL has a host name.
    pub fn listen_client_urls(self, urls: impl IntoIterator<Item: AsRef<str>>) -> Builder {
        self.etcd_flag("listen-client-urls", join_with_commas(urls))
    }

    /// Sets the addresses to listen on for other members. They are required if a peer URL has a
    /// host name.
    pub fn listen_peer_urls(self, urls: impl IntoIterator<Item: AsRef<str>>) -> Builder {
        self.etcd_flag("listen-peer-urls", join_with_commas(urls))
    }

    /// Bootstraps a new cluster of `members`: pairs of a name and a peer URL, including this
    /// member. All members need the same list. A member that has data ignores the list.
    pub fn initial_cluster(
        self,
        members: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
    ) -> Builder {
        let members = members.into_iter();
        let pairs = members.map(|(name, url)| format!("{}={}", name.as_ref(), url.as_ref()));
        self.etcd_flag("initial-cluster", join_with_commas(pairs))
            .etcd_flag("initial-cluster-state", "new")
    }

    /// Joins a running cluster of `members`, including this member. An etcd client must have added
    /// this member's peer URLs with `member_add`. A member that has data ignores the list.
    pub fn existing_cluster(
        self,
        members: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
    ) -> Builder {
        self.initial_cluster(members).etcd_flag("initial-cluster-state", "existing")
    }

    /// Sets the token that distinguishes a new cluster from earlier clusters with the same URLs.
    pub fn cluster_token(self, token: impl Into<String>) -> Builder {
        self.etcd_flag("initial-cluster-token", token)
    }

    /// Sets the certificates for the `https` client URLs.
    pub fn client_tls(self, tls: Tls) -> Builder {
        self.set_tls_flags("", tls)
    }

    /// Sets the certificates for the `https` peer URLs, and for connections to other members.
    pub fn peer_tls(self, tls: Tls) -> Builder {
        self.set_tls_flags("peer-", tls)
    }

    /// Sets the store size, in bytes, at which writes on the client URLs are refused; 2 GiB by
    /// default.
    pub fn quota_bytes(self, bytes: u64) -> Builder {
        self.etcd_flag("quota-backend-bytes", bytes.to_string())
    }

    /// Automatically compacts revisions that are older than `period`. By default nothing is
    /// compacted.
    pub fn keep_history(self, period: Duration) -> Builder {
        self.etcd_flag("auto-compaction-retention", format!("{}ms", period.as_millis()))
    }

    /// Sets the kinds of damage that the member repairs automatically; [`Repair::Store`] by
    /// default.
    pub fn repair(mut self, repair: Repair) -> Builder {
        self.given.repair = repair;
        self
    }

    /// Scales the cluster with `replicas` of the StatefulSet `name`, instead of using an initial
    /// cluster. This implies [`Repair::Replace`].
    ///
    /// The member's name must be that of its pod, and the host of its peer URL must begin with that
    /// name. If the member has no data, [`Builder::start`] waits until it may bootstrap or join. If
    /// a scale-down drops the pod, stopping the member waits until it is removed from the cluster.
    pub fn stateful_set(mut self, name: impl Into<String>) -> Builder {
        self.stateful_set = Some(name.into());
        self
    }

    /// Sets the sizes above which key prefixes accept no new keys, such as `/events/=500MiB,auto`;
    /// none by default. All members should have the same quotas.
    pub fn prefix_quotas(mut self, quotas: impl Into<String>) -> Builder {
        self.given.prefix_quotas = quotas.into();
        self
    }

    /// Sets the memory limit of the whole process, in bytes, to which caches and queues are scaled;
    /// by default the limit of its cgroup. The limit is shared by all members in the process.
    pub fn memory_limit(mut self, bytes: u64) -> Builder {
        self.given.memory_bytes = bytes;
        self
    }

    /// Sets the archive, a continuous backup of all changes; none by default.
    pub fn archive(mut self, archive: Archive) -> Builder {
        self.given.archive = Some(archive);
        self
    }

    /// Sets any flag of `kat-agent etcd` by its name, such as `election-timeout`. Flags for the
    /// log and `config-file` are refused at the start.
    pub fn etcd_flag(mut self, name: &str, value: impl Into<String>) -> Builder {
        self.flags.insert(name.trim_start_matches('-').to_owned(), value.into());
        self
    }

    /// Binds the ports, and opens or creates the member. Does not wait for a quorum:
    /// [`Server::ready`] does. Must be called inside a tokio runtime, which then runs some of the
    /// member's tasks. If the member is damaged and may be repaired, this returns before the
    /// repair, and [`Server::ready`] returns the repair's result.
    ///
    /// # Errors
    /// Fails if an option is invalid, a port is in use, the data directory is damaged or in use, or
    /// the cluster refuses the member.
    pub async fn start(self) -> Result<Server, Failure> {
        let data_dir = DataDir::new(self.flags.get("data-dir").cloned().unwrap_or_default());
        let settings = self.into_settings()?;
        Server::start(settings, DataDirReservation::reserve(&data_dir).await?).await
    }

    fn set_tls_flags(self, prefix: &str, Tls { cert_file, key_file, ca_file }: Tls) -> Builder {
        self.set_path_flag(&format!("{prefix}cert-file"), &cert_file)
            .set_path_flag(&format!("{prefix}key-file"), &key_file)
            .etcd_flag(&format!("{prefix}client-cert-auth"), ca_file.is_some().to_string())
            .set_path_flag(&format!("{prefix}trusted-ca-file"), &ca_file.unwrap_or_default())
    }

    fn set_path_flag(mut self, flag: &str, path: &Path) -> Builder {
        if let Some(text) = path.to_str() {
            return self.etcd_flag(flag, text);
        }
        self.invalid_path.get_or_insert_with(|| path.to_owned());
        self
    }

    /// Validates the builder's options as flags of etcd, and converts them to settings.
    fn into_settings(mut self) -> Result<Settings, Report> {
        let invalid = |what: String| {
            Report::usage(what, "correct the options of the builder, which set etcd's flags")
        };
        if let Some(path) = self.invalid_path {
            return Err(invalid(format!("the path {} is not UTF-8", path.display())));
        }
        let is_of_process =
            |flag: &&String| PROCESS_FLAG_PREFIXES.iter().any(|at| flag.starts_with(at));
        if let Some(flag) = self.flags.keys().find(is_of_process) {
            return Err(invalid(format!("--{flag} configures a process, not an embedded member")));
        }

        for (advertised, listened) in [
            ("advertise-client-urls", "listen-client-urls"),
            ("initial-advertise-peer-urls", "listen-peer-urls"),
        ] {
            let Some(urls) = self.flags.get(advertised).cloned() else { continue };
            if let Some(url) = urls.split(',').find(|url| url.ends_with(":0")) {
                return Err(invalid(format!("no client or member can connect to port 0: {url}")));
            }
            // By default, the member listens on the URLs that it advertises.
            self.flags.entry(listened.to_owned()).or_insert(urls);
        }

        let arguments: Vec<_> =
            self.flags.iter().map(|(name, value)| format!("--{name}={value}")).collect();
        let mut flags = Flags::parse(&arguments).map_err(|why| invalid(why.text))?;
        if let Some(name) = self.stateful_set {
            flags.variables.insert(STATEFULSET_VARIABLE.to_owned(), name);
        }

        let settings = Settings::from_flags(&flags).map_err(|why| invalid(why.text))?;
        Ok(settings.with_member_settings(self.given.validate()?))
    }
}

fn join_with_commas(items: impl IntoIterator<Item: AsRef<str>>) -> String {
    items.into_iter().map(|item| item.as_ref().to_owned()).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_option_is_named() {
        let builder = || Server::builder("a", "nowhere");
        for (builder, why) in [
            (builder().etcd_flag("--log-level", "debug"), "--log-level configures a process"),
            (builder().etcd_flag("colour", "red"), "not defined: -colour"),
            (builder().prefix_quotas("/a/"), "invalid prefix_quotas"),
            (builder().stateful_set("A"), "the name of a StatefulSet"),
            (builder().memory_limit(256), "invalid memory_limit"),
            (builder().peer_urls(["http://127.0.0.1:0"]), "port 0"),
            (builder().initial_cluster([("b", "http://b:1")]), "couldn't find local name \"a\""),
        ] {
            let what = builder.into_settings().unwrap_err().what;
            assert!(what.contains(why), "{what}");
        }
        let valid = builder().keep_history(Duration::from_secs(90)).quota_bytes(1 << 30);
        assert!(valid.client_urls(["http://127.0.0.1:1"]).into_settings().is_ok());
    }
}
