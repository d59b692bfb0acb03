//! `Spec`: the typed fields of a valid configuration, and their stored JSON form.
//!
//! The cluster's fields are stored as JSON under `/kat/config/cluster_config`,
//! written by one version and read by another: an unknown field is ignored, and
//! a missing one has its default. Ports are as written; `--port-offset` is added
//! by [`Config`](super::Config), never stored.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::{Map, Value as Json};

use super::diagnose::{InvalidConfig, Problem, ProblemKind};
use super::fields::{ARCHIVE_FIELDS, FIELDS, FIELDS_STORED_IF_SET, Field, FieldScope};
use super::member::MemberSettings;
use super::value::YamlValue;
use kat_core::store::PrefixQuotas;

/// The value of every configuration field by path, null where none is set.
pub(super) type FieldValues = BTreeMap<&'static str, Json>;

/// The typed fields of `spec` in `cluster.kat` that the agent reads.
///
/// A directory is `None` unless the operator set it; the node then chooses the directory.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// The port of the KAT API, through which other nodes join.
    pub api_port: u16,
    /// The port of the etcd API.
    pub etcd_client_port: u16,
    /// The port for peer traffic between members.
    pub etcd_peer_port: u16,
    /// The TLS mode of the etcd API: `auto`, or `always` for TLS on loopback too.
    #[serde(rename = "tls.clientTLS")]
    pub client_tls: String,
    /// The lifetime of leaf certificates, in days.
    #[serde(rename = "tls.certLifetimeDays")]
    pub cert_lifetime_days: u32,
    /// Additional subject alternative names in this node's certificate.
    #[serde(rename = "tls.extraSANs")]
    pub extra_sans: Vec<String>,
    /// The listen URLs of the etcd API, or empty if derived; see `Config::client_urls`.
    #[serde(rename = "etcdClientURLs")]
    pub etcd_client_urls: Vec<String>,
    /// The listen URLs for peers, or empty if derived; see `Config::peer_urls`.
    #[serde(rename = "etcdPeerURLs")]
    pub etcd_peer_urls: Vec<String>,
    /// The address advertised to other nodes: an IP address, a DNS name or `auto`.
    pub advertise_address: String,
    /// The data directory, which holds the store.
    pub data_dir: Option<PathBuf>,
    /// The base directory of volumes.
    pub volume_base_path: Option<PathBuf>,
    /// The directory of backups.
    pub backup_path: Option<PathBuf>,
    /// The minutes between the backups of each node; 0 turns scheduled backups off.
    pub backup_interval_minutes: u32,
    /// The number of most recent backups that are kept.
    #[serde(rename = "backupRetention.keep")]
    pub backups_kept: u32,
    /// The number of days for which the day's last backup is kept.
    #[serde(rename = "backupRetention.daily")]
    pub backups_kept_daily: u32,
    /// The number of weeks for which the week's last backup is kept.
    #[serde(rename = "backupRetention.weekly")]
    pub backups_kept_weekly: u32,
    /// The TTL of the KAT Leader's lease, in seconds.
    #[serde(rename = "leaderLeaseTTLSeconds")]
    pub leader_lease_ttl_seconds: u32,
    /// The preset for raft's heartbeat interval and election timeout.
    pub store_profile: StoreProfile,
    /// The store's size quota, in MiB; 0 means a share of the store's file system.
    #[serde(rename = "storeQuotaMiB")]
    pub store_quota_mib: u64,
    /// The hours of history that automatic compaction keeps; 0 turns automatic compaction off.
    pub store_compaction_hours: u32,
    /// The maximum number of operations in one list of a txn, as etcd's `--max-txn-ops`.
    pub max_txn_ops: usize,
    /// The maximum size of a write request in bytes, as etcd's `--max-request-bytes`.
    pub max_request_bytes: usize,
    /// The directory of keys and certificates.
    #[serde(rename = "tls.pkiDir")]
    pub pki_dir: Option<PathBuf>,
    /// The log filter: a level, or a list such as `info,store=debug`.
    #[serde(rename = "logging.level")]
    pub log_level: String,
    /// The format of log lines.
    #[serde(rename = "logging.format")]
    pub log_format: LogFormat,
    /// The listen URL of the metrics, or empty if they are not served.
    #[serde(rename = "telemetry.metricsListen")]
    pub metrics_listen: String,
    /// The detail of the metrics: `basic`, or `extensive` for histograms of gRPC calls.
    #[serde(rename = "telemetry.metrics")]
    pub metrics: String,
    /// The URL through which `run` joins a cluster if this machine has no node yet.
    #[serde(rename = "join.url")]
    pub join_url: Option<String>,
    /// The file with the join token for `join_url`.
    #[serde(rename = "join.tokenFile")]
    pub join_token_file: Option<PathBuf>,
    /// The JSON values of all fields, including the fields that the agent only stores.
    #[serde(skip)]
    pub(super) values: FieldValues,
}

/// A preset for raft's heartbeat interval and election timeout, for slower disks and networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StoreProfile {
    /// Heartbeats every 100 ms, elections after 1000 ms.
    Default,
    /// Heartbeats every 250 ms, elections after 2500 ms.
    SlowDisk,
    /// Heartbeats every 500 ms, elections after 5000 ms.
    Wan,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// The format is chosen by the destination of the log.
    Auto,
    /// Human-readable lines, for a terminal.
    Human,
    /// One JSON object per line.
    Json,
    /// Native journald fields.
    Journald,
}

impl StoreProfile {
    /// Returns the raft heartbeat interval in milliseconds.
    pub fn heartbeat_millis(self) -> u32 {
        match self {
            StoreProfile::Default => 100,
            StoreProfile::SlowDisk => 250,
            StoreProfile::Wan => 500,
        }
    }

    /// Returns the raft election timeout in milliseconds.
    pub fn election_millis(self) -> u32 {
        10 * self.heartbeat_millis()
    }
}

impl Spec {
    /// Converts validated JSON values to typed fields.
    pub(super) fn new(values: FieldValues) -> Self {
        let set = values.iter().filter(|(_, value)| !value.is_null());
        let fields = set.map(|(path, value)| ((*path).to_owned(), value.clone())).collect();
        let typed = serde_json::from_value(Json::Object(fields));
        Self { values, ..typed.expect("the types fit the shapes of the table") }
    }

    /// Returns the cluster's fields as compact JSON with sorted keys.
    ///
    /// Defaults are filled in, except for paths and the fields in `FIELDS_STORED_IF_SET`. The
    /// cluster's name and the per-node fields are left out.
    pub fn cluster_json(&self) -> String {
        let is_left_out = |field: &Field| {
            FIELDS_STORED_IF_SET.contains(&field.path)
                && self.values[field.path] == field.default_value()
        };
        to_nested_json(&self.values, |field| is_stored_spec_field(field) && !is_left_out(field))
            .to_string()
    }

    /// Returns the kat-specific settings of the node's member: archive, repair, prefix quotas and
    /// memory limit.
    pub fn member_settings(&self) -> MemberSettings {
        const CHECKED: &str = "the table of fields has checked the value";
        let text = |field: &str| self.values[field].as_str().expect(CHECKED);
        MemberSettings {
            archive: self.archive_settings().expect("the fields were checked together"),
            repair: text("repair").parse().expect(CHECKED),
            prefix_quotas: text("prefixQuotas").parse().expect(CHECKED),
            memory_limit: text("memoryLimit").parse().expect(CHECKED),
        }
    }

    /// Returns the settings of the archive, or `None` if the archive is off.
    pub(super) fn archive_settings(&self) -> Result<Option<kat_archive::Settings>, String> {
        let text = |field: &str| {
            self.values[field]
                .as_str()
                .map_or_else(|| self.values[field].to_string(), str::to_owned)
        };
        kat_archive::Settings::of_member(ARCHIVE_FIELDS.map(text).each_ref().map(String::as_str))
    }

    /// Parses the output of `cluster_json`. The per-node fields get their defaults.
    pub fn from_cluster_json(json: &str) -> Result<Self, InvalidConfig> {
        let mut values = default_values();
        read_stored_fields(json, &mut values)?;
        Ok(Self::new(values))
    }
}

/// Returns the default of every field.
pub(super) fn default_values() -> FieldValues {
    FIELDS.iter().map(|field| (field.path, field.default_value())).collect()
}

fn is_stored_spec_field(field: &Field) -> bool {
    field.scope == FieldScope::Cluster && field.path != "metadata.name"
}

/// Returns the non-null fields that `is_chosen` accepts, as nested JSON objects.
pub(super) fn to_nested_json(values: &FieldValues, is_chosen: impl Fn(&Field) -> bool) -> Json {
    let mut root = Json::Object(Map::new());
    for field in FIELDS.iter().filter(|field| is_chosen(field) && !values[field.path].is_null()) {
        let value = values[field.path].clone();
        match field.path.split_once('.') {
            None => root[field.path] = value,
            Some((group, name)) => root[group][name] = value,
        }
    }
    root
}

/// Parses the stored JSON into `values`, and returns the paths of the fields that it had.
pub(super) fn read_stored_fields(
    json: &str,
    values: &mut FieldValues,
) -> Result<Vec<&'static str>, Problem> {
    let broken = |why: String| {
        let what = "the cluster's stored configuration cannot be read";
        let fix = "kat-agent config schema   shows what every field accepts";
        Problem::new(ProblemKind::BAD_VALUE, what, fix).because(why)
    };
    let root: Json = serde_json::from_str(json).map_err(|error| broken(error.to_string()))?;
    if !root.is_object() {
        return Err(broken("it is not a JSON object".to_owned()));
    }

    let mut given = Vec::new();
    for field in FIELDS.iter().filter(|field| is_stored_spec_field(field)) {
        let stored = root.pointer(&format!("/{}", field.path.replace('.', "/")));
        let Some(stored) = stored.filter(|stored| !stored.is_null()) else { continue };

        // kat 0.3.0 may have stored prefixes that are now refused unless they are escaped.
        let quotas = if field.path == "prefixQuotas" { stored.as_str() } else { None };
        let escaped = quotas.and_then(PrefixQuotas::escape_stored).map(Json::from);
        let stored = escaped.as_ref().unwrap_or(stored);
        let value =
            field.validate_value(&YamlValue::from_json(stored)).map_err(|why| broken(why.what))?;
        values.insert(field.path, value);
        given.push(field.path);
    }
    Ok(given)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_compact_sorted_and_complete() {
        let stored = concat!(
            r#"{"agentPort":9116,"agentTickSeconds":15,"apiPort":9115,"#,
            r#""backupIntervalMinutes":30,"#,
            r#""backupRetention":{"daily":7,"keep":48,"weekly":4},"#,
            r#""clusterCIDR":"10.100.0.0/16","clusterDomain":"kat.cluster.local","#,
            r#""etcdClientPort":2379,"etcdPeerPort":2380,"leaderLeaseTTLSeconds":15,"#,
            r#""nodeLossTimeoutSeconds":60,"nodeSubnetBits":7,"#,
            r#""serviceCIDR":"10.200.0.0/16","storeCompactionHours":1,"#,
            r#""storeProfile":"default","storeQuotaMiB":0,"#,
            r#""telemetry":{"metrics":"basic"},"#,
            r#""tls":{"certLifetimeDays":90,"clientTLS":"auto"}}"#,
        );
        let read = |json: &str| Spec::from_cluster_json(json).unwrap().cluster_json();
        assert_eq!(read("{}"), stored);
        let other =
            stored.replace("9116", "7").replace("\"backupR", "\"backupPath\":\"/mnt\",\"backupR");
        assert_eq!(read(&other), other);
        let later = r#"{"agentPort":7,"backupPath":"/mnt","backupCopies":2,"later":{"x":1}}"#;
        assert_eq!(read(later), other);
    }

    #[test]
    fn a_stored_form_that_is_damaged_says_where() {
        for (json, why) in [
            ("", "EOF while parsing a value at line 1 column 0"),
            ("[]", "it is not a JSON object"),
            (r#"{"agentPort":0}"#, "agentPort must be an integer from 1 to 65535"),
        ] {
            let invalid = Spec::from_cluster_json(json).unwrap_err();
            assert_eq!(invalid.problems[0].why.as_deref(), Some(why));
        }
    }
}
