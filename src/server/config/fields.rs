//! The table of all configuration fields: names, value types (`FieldShape`), scopes and defaults.
//!
//! Parsing, printing, the JSON Schema and the stored JSON are all derived from this table. A new
//! field needs a row here, and a field of `Spec` if the agent reads it.

use serde_json::{Value as Json, json};

use self::FieldScope::{Cluster, Node};
use super::diagnose::{Problem, ProblemKind};
use super::shape::FieldShape::{
    self, Advertise, Archive, Cidr, Domain, FileOr, Label, Level, MaybeUrl, Memory, Names, Path,
    Quotas, Server, Urls, Whole, Words, ZeroOr,
};
use super::value::{TypedValue, YamlValue};

/// The scope of a configuration field: the whole cluster or one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldScope {
    /// A cluster-wide field: it is kept in the store, and is the same on all nodes.
    Cluster,
    /// A per-node field: it is never kept in the store.
    Node,
}

/// The value of `Field::change`, and the schema's text, for a field that nothing reads yet.
pub(super) const RESERVED: &str = "reserved: nothing reads it yet";
const FIXED: &str = "fixed after init";
const RESTART: &str = "applied at the next start";
pub(super) const LIVE: &str = "applied live";

/// The definition of one configuration field: a row of `FIELDS`.
pub(super) struct Field {
    /// The dotted path of the field; relative to `spec`, unless it begins with `metadata.`.
    pub(super) path: &'static str,
    /// The environment variable that sets the field.
    pub(super) variable: &'static str,
    pub(super) scope: FieldScope,
    /// The time at which a new value takes effect: `RESERVED`, `FIXED`, `RESTART` or `LIVE`.
    pub(super) change: &'static str,
    pub(super) shape: FieldShape,
    /// The default, as it would be typed after `--set`.
    default: &'static str,
    /// The field's description, for the schema, the manual and error hints.
    pub(super) why: &'static str,
}

const fn row(
    path: &'static str,
    variable: &'static str,
    (scope, change): (FieldScope, &'static str),
    shape: FieldShape,
    default: &'static str,
    why: &'static str,
) -> Field {
    Field { path, variable, scope, change, shape, default, why }
}

const PORT: FieldShape = Whole(1, 65535);
const COUNT: FieldShape = Whole(0, 100_000);

#[rustfmt::skip]
pub(super) static FIELDS: &[Field] = &[
    row("metadata.name", "KAT_METADATA_NAME", (Cluster, FIXED), Label, "",
        "shown in output, part of backup names, typed to confirm dangerous commands"),
    row("clusterCIDR", "KAT_CLUSTER_CIDR", (Cluster, RESERVED), Cidr, "10.100.0.0/16",
        "container addresses"),
    row("serviceCIDR", "KAT_SERVICE_CIDR", (Cluster, RESERVED), Cidr, "10.200.0.0/16",
        "service addresses"),
    row("nodeSubnetBits", "KAT_NODE_SUBNET_BITS", (Cluster, RESERVED), Whole(1, 15), "7",
        "bits added to the clusterCIDR prefix, not a prefix length: /16 and 7 bits make a /23 \
         per node"),
    row("clusterDomain", "KAT_CLUSTER_DOMAIN", (Cluster, RESERVED), Domain, "kat.cluster.local",
        "names in certificates and DNS"),
    row("agentPort", "KAT_AGENT_PORT", (Cluster, RESERVED), PORT, "9116",
        "agent to agent"),
    row("apiPort", "KAT_API_PORT", (Cluster, RESTART), PORT, "9115",
        "KAT API: join, certificates"),
    row("etcdClientPort", "KAT_ETCD_CLIENT_PORT", (Cluster, RESTART), PORT, "2379", "etcd API"),
    row("etcdPeerPort", "KAT_ETCD_PEER_PORT", (Cluster, RESTART), PORT, "2380",
        "member to member"),
    row("etcdClientURLs", "KAT_ETCD_CLIENT_URLS", (Node, RESTART), Urls, "",
        "listen addresses of the etcd API, derived if empty"),
    row("etcdPeerURLs", "KAT_ETCD_PEER_URLS", (Node, RESTART), Urls, "",
        "listen addresses for other members, derived if empty"),
    row("advertiseAddress", "KAT_ADVERTISE_ADDRESS", (Node, RESTART), Advertise, "auto",
        "address that this node advertises"),
    row("dataDir", "KAT_DATA_DIR", (Node, RESTART), Path, "", "the store"),
    row("volumeBasePath", "KAT_VOLUME_BASE_PATH", (Cluster, RESERVED), Path, "", "volumes"),
    row("backupPath", "KAT_BACKUP_PATH", (Cluster, RESTART), Path, "", "backups"),
    row("backupIntervalMinutes", "KAT_BACKUP_INTERVAL_MINUTES", (Cluster, RESTART),
        Whole(0, 10080), "30", "schedule, 0 is off"),
    row("backupRetention.keep", "KAT_BACKUP_RETENTION_KEEP", (Cluster, RESTART),
        Whole(1, 100_000), "48", "most recent backups to keep"),
    row("backupRetention.daily", "KAT_BACKUP_RETENTION_DAILY", (Cluster, RESTART), COUNT, "7",
        "daily backups to keep"),
    row("backupRetention.weekly", "KAT_BACKUP_RETENTION_WEEKLY", (Cluster, RESTART), COUNT, "4",
        "weekly backups to keep"),
    row("archive.url", "KAT_ARCHIVE", (Cluster, RESTART), Archive, "",
        "the archive of all changes; its four variables override the fields on one node"),
    row("archive.keyFile", "KAT_ARCHIVE_KEY_FILE", (Cluster, RESTART), FileOr("none"), "",
        "the age key that encrypts the archive; a bucket needs one, or none"),
    row("archive.credentials", "KAT_ARCHIVE_CREDENTIALS", (Cluster, RESTART), FileOr("metadata"),
        "", "credentials for the bucket; empty is the variables AWS_*"),
    row("archive.retentionDays", "KAT_ARCHIVE_RETENTION_DAYS", (Cluster, RESTART), Whole(1, 3650),
        "7", "days that can be restored"),
    row("agentTickSeconds", "KAT_AGENT_TICK_SECONDS", (Cluster, RESERVED), Whole(1, 300), "15",
        "heartbeat"),
    row("nodeLossTimeoutSeconds", "KAT_NODE_LOSS_TIMEOUT_SECONDS", (Cluster, RESERVED),
        Whole(2, 86400), "60", "time until an unresponsive node counts as lost"),
    row("leaderLeaseTTLSeconds", "KAT_LEADER_LEASE_TTL_SECONDS", (Cluster, RESTART),
        Whole(5, 300), "15", "KAT Leader lease"),
    row("storeProfile", "KAT_STORE_PROFILE", (Cluster, RESTART),
        Words(&["default", "slow-disk", "wan"]), "default",
        "raft heartbeat/election timeout: 100/1000, 250/2500, 500/5000 ms"),
    row("storeQuotaMiB", "KAT_STORE_QUOTA_MIB", (Cluster, LIVE), ZeroOr(16), "0",
        "size limit before the NOSPACE alarm, 0 is a share of the file system"),
    row("storeCompactionHours", "KAT_STORE_COMPACTION_HOURS", (Cluster, RESTART),
        Whole(0, 168), "1", "history that automatic compaction keeps, 0 is off"),
    row("maxTxnOps", "KAT_MAX_TXN_OPS", (Cluster, RESTART), Whole(16, 1_000_000), "128",
        "operations in one list of a txn, as etcd's --max-txn-ops"),
    row("maxRequestBytes", "KAT_MAX_REQUEST_BYTES", (Cluster, RESTART),
        Whole(64 << 10, 128 << 20), "1572864", "size of a write, as etcd's --max-request-bytes"),
    row("prefixQuotas", "KAT_PREFIX_QUOTAS", (Cluster, LIVE), Quotas, "",
        "sizes above which prefixes take no new keys; auto closes the one that fills the store"),
    row("repair", "KAT_REPAIR", (Cluster, RESTART), Words(&["off", "store", "replace"]), "replace",
        "damage that a member repairs by itself; the variable overrides it on one node"),
    row("memoryLimit", "KAT_MEMORY_LIMIT", (Node, RESTART), Memory, "auto",
        "memory to which caches and queues are scaled, auto is the limit of the cgroup"),
    row("tls.clientTLS", "KAT_TLS_CLIENT_TLS", (Cluster, RESTART), Words(&["auto", "always"]),
        "auto", "always: TLS on loopback too; a node obeys it in its own file too"),
    row("tls.certLifetimeDays", "KAT_TLS_CERT_LIFETIME_DAYS", (Cluster, RESTART), Whole(1, 825),
        "90", "leaf certificates"),
    row("tls.extraSANs", "KAT_TLS_EXTRA_SANS", (Node, RESTART), Names, "",
        "additional names in this node's certificate"),
    row("tls.pkiDir", "KAT_TLS_PKI_DIR", (Node, RESTART), Path, "", "keys and certificates"),
    row("logging.level", "KAT_LOG_LEVEL", (Node, LIVE), Level, "info", "what is logged"),
    row("logging.format", "KAT_LOG_FORMAT", (Node, RESTART),
        Words(&["auto", "human", "json", "journald"]), "auto", "log format"),
    row("telemetry.metricsListen", "KAT_TELEMETRY_METRICS_LISTEN", (Node, RESTART), MaybeUrl,
        "http://127.0.0.1:2381", "metrics, health and the status page, for this machine"),
    row("telemetry.metrics", "KAT_TELEMETRY_METRICS", (Cluster, RESTART),
        Words(&["basic", "extensive"]), "basic", "extensive: histograms for gRPC"),
    row("join.url", "KAT_JOIN_URL", (Node, RESTART), Server, "",
        "a node of the cluster that run joins if this machine has no node yet"),
    row("join.tokenFile", "KAT_JOIN_TOKEN_FILE", (Node, RESTART), Path, "",
        "the file with the token for join.url"),
];

/// Fields that are stored only if they differ from their default, as in all stored configurations.
pub(super) const FIELDS_STORED_IF_SET: &[&str] = &[
    "maxTxnOps",
    "maxRequestBytes",
    "prefixQuotas",
    "repair",
    ARCHIVE_FIELDS[0],
    ARCHIVE_FIELDS[1],
    ARCHIVE_FIELDS[2],
    ARCHIVE_FIELDS[3],
];

/// The paths of the archive's fields, in the order of `kat_archive::VARIABLES`.
pub(super) const ARCHIVE_FIELDS: [&str; 4] =
    ["archive.url", "archive.keyFile", "archive.credentials", "archive.retentionDays"];

/// Fields of earlier versions: a file may still have them, without effect.
pub(super) const REMOVED_FIELDS: &[&str] =
    &["backupCopies", "backupS3", "telemetry.otlpEndpoint", "telemetry.sampleRatio"];

/// Returns whether a field, or the group that contains it, existed only in earlier versions.
pub(super) fn is_removed_field(path: &str) -> bool {
    let group = path.split('.').next().unwrap_or(path);
    REMOVED_FIELDS.iter().any(|removed| *removed == path || *removed == group)
}

/// Returns the field with the given dotted path, in any accepted spelling.
pub(super) fn find_field(path: &str) -> Option<&'static Field> {
    FIELDS.iter().find(|field| is_spelling_of(path, field.path))
}

/// Returns whether `name` is an accepted spelling of the canonical name `proper`. Protobuf writes
/// `clusterCIDR` as `cluster_cidr`, and in JSON as `clusterCidr`.
pub(super) fn is_spelling_of(name: &str, proper: &str) -> bool {
    name.starts_with(char::is_lowercase) && name.replace('_', "").eq_ignore_ascii_case(proper)
}

impl Field {
    /// Returns the default value, or null if the agent chooses the value or the operator must set
    /// it.
    pub(super) fn default_value(&self) -> Json {
        match (self.shape, self.default) {
            (Label | Path | Server, "") => Json::Null,
            (shape, text) => {
                self.validate_value(&shape.value_from_text(text)).expect("a default is legal")
            }
        }
    }

    /// Validates a value for this field, and returns it as the JSON that is stored and printed.
    pub(super) fn validate_value(&self, value: &YamlValue) -> Result<Json, Problem> {
        let refused = |kind, value: &YamlValue, ending: &str, hint: &str| {
            let what =
                format!("{} must be {}{ending}", self.path, self.shape.describe_accepted_values());
            let fix = "kat-agent config schema   shows what every field accepts";
            Problem::new(kind, what, fix).with_label(value.place, hint)
        };

        let wrong_type = |value: &YamlValue, subject: &str, hint: &str| {
            let ending = format!(", and {subject} {}", value.type_name());
            Err(refused(ProblemKind::WRONG_TYPE, value, &ending, hint))
        };

        // `subject` continues the message, as in "must be X, and an item is a number".
        let text = |value: &YamlValue, subject: &str| match value.typed_value() {
            TypedValue::Text(text) => self
                .shape
                .validate_text(text)
                .map_err(|hint| refused(ProblemKind::BAD_VALUE, value, "", &hint)),
            TypedValue::Bool | TypedValue::Whole(_) | TypedValue::Number => {
                wrong_type(value, subject, "put it in quotes")
            }
            _ => wrong_type(value, subject, ""),
        };

        match (self.shape, value.typed_value()) {
            (Whole(least, most), TypedValue::Whole(number)) => match i64::try_from(number) {
                Ok(number) if (least..=most).contains(&number) => Ok(json!(number)),
                _ => Err(refused(ProblemKind::BAD_VALUE, value, "", self.why)),
            },
            (ZeroOr(least), TypedValue::Whole(number)) => match i64::try_from(number) {
                Ok(number) if number == 0 || number >= least => Ok(json!(number)),
                _ => Err(refused(ProblemKind::BAD_VALUE, value, "", self.why)),
            },
            (Memory, TypedValue::Whole(bytes)) => {
                let read = self.shape.validate_text(&bytes.to_string());
                read.map_err(|hint| refused(ProblemKind::BAD_VALUE, value, "", &hint))
            }
            // The list is stored as one string.
            (Quotas, TypedValue::List(list)) => {
                list.iter().try_for_each(|item| text(item, "an item is").map(drop))?;
                let items: Vec<_> = list.iter().map(YamlValue::scalar_text).collect();
                // The text counts as quoted, so it is read as a string whatever it looks like.
                let joined = YamlValue::scalar(&items.join(","), true);
                text(&YamlValue { place: value.place, ..joined }, "is")
            }
            (Urls | Names, TypedValue::List(list)) => {
                list.iter().map(|item| text(item, "an item is")).collect()
            }
            // Templates quote every value.
            (Whole(..) | ZeroOr(_), TypedValue::Text(_)) if value.is_quoted_number() => {
                let bare = YamlValue::scalar(value.scalar_text(), false);
                self.validate_value(&YamlValue { place: value.place, ..bare })
            }
            (Whole(..) | ZeroOr(_) | Urls | Names, _) => wrong_type(value, "is", ""),
            _ => text(value, "is"),
        }
    }
}
