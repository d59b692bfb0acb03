//! A node without a member: it takes part in a cluster whose store is elsewhere.
//!
//! It has no data directory and no listener. It reads the configuration of the cluster from
//! the store, and retries while the store is unavailable. The store may be that of another
//! node or stock etcd.

use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::task::JoinSet;

use crate::election::{Election, ElectionRole};
use crate::keys::{self, ClusterKeys, log_unusable_config};
use crate::runtime::lifecycle::{OnReady, ReadyInfo};
use crate::runtime::reload;
use crate::status;
use kat_proto::endpoint::Endpoint;
use kat_server::config::{Config, Inputs, Purpose, StoredConfig, load};
use kat_server::errors::{Failure, Kind, Report, store};
use kat_server::log;
use kat_server::migration::TlsFiles;
use kat_server::process::{SecondSignal, StopSignal, notify};
use kat_state::{Credentials, Error, EtcdStore, Options};

/// The pause before a request to an unavailable store is repeated.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of distinct errors that are logged while the store is unavailable.
const LOGGED_ERRORS_MAX: usize = 16;

/// The port of an `http` URL that names none.
const HTTP_PORT: u16 = 80;

/// The port of an `https` URL that names none.
const HTTPS_PORT: u16 = 443;

/// The fix that is suggested for an endpoint that is not a valid URL.
const BAD_ENDPOINT_HINT: &str = "correct --endpoints";

/// An external store, and how to connect to it.
#[derive(Clone, Debug)]
pub struct RemoteStore {
    /// The endpoints, as typed.
    pub endpoints: Vec<String>,
    /// User and password, if the store has authentication enabled.
    pub user: Option<(String, String)>,
    /// Whether plaintext connections over a network are allowed.
    pub allow_plaintext: bool,
}

/// Runs a node without a member, on the cluster in an external store, until it is asked to stop. If
/// `purpose` is `Init`, it first creates the cluster, unless the store has one with the same name.
/// `files` has the CA and the client certificate for TLS.
///
/// # Errors
/// Fails if the external store has no cluster or another one, or refuses the user.
pub async fn with_external_store(
    purpose: Purpose,
    inputs: Inputs,
    remote: RemoteStore,
    files: TlsFiles,
    on_ready: OnReady,
) -> Result<(), Failure> {
    let creates = purpose == Purpose::Init;
    // The cluster's settings are in the store, so this first load is only for connecting.
    // `run_election` loads the configuration again with them.
    let first = if creates { Purpose::Init } else { Purpose::Look };
    let config = load(&Inputs { purpose: first, ..inputs.clone() })?;
    let (state, stop) = connect_external_store(&config, remote, &files)?;

    let finding = async {
        if creates {
            create_cluster_keys(&state, &config).await
        } else {
            read_cluster_keys(&state).await
        }
    };
    let Some(cluster) = stop.token.run_until_cancelled(finding).await else { return Ok(()) };
    run_election(inputs, purpose, state, &stop, cluster?, on_ready).await
}

/// Reads the cluster's UID, name and configuration, retrying while the store is unavailable.
async fn read_cluster_keys(state: &EtcdStore) -> Result<ClusterKeys, Report> {
    let found = retry_while_unavailable(|| keys::read(state)).await;
    found.map_err(|error| store("read the cluster's keys", &error))?.ok_or_else(|| {
        let what = format!("that store has no {}", keys::CLUSTER_UID_KEY);
        let fix = "kat-agent init --endpoints URL --config cluster.kat   makes a cluster there";
        Kind::NO_KEYS.report(what, fix).because("run never makes a cluster")
    })
}

/// Writes the cluster's UID, name and configuration, unless the store has them already.
async fn create_cluster_keys(state: &EtcdStore, config: &Config) -> Result<ClusterKeys, Report> {
    let stored =
        StoredConfig { name: config.name.clone(), cluster_json: config.spec.cluster_json() };
    let new = ClusterKeys { uid: uuid::Uuid::new_v4().to_string(), stored };
    // A node refuses a txn that could write these keys, even if they exist.
    let created = match retry_while_unavailable(|| keys::read(state)).await {
        Ok(None) => retry_while_unavailable(|| keys::create_if_absent(state, &new)).await,
        found => found.map(|found| found.unwrap_or(new)),
    };
    let cluster = created.map_err(|error| store("store the cluster's keys", &error))?;

    if cluster.stored.name != config.name {
        let theirs = &cluster.stored.name;
        let ours = &config.name;
        let what = format!("that store belongs to cluster \"{theirs}\", not \"{ours}\"");
        return Err(Kind::OTHER_CLUSTER.report(what, "name another store in --endpoints"));
    }
    Ok(cluster)
}

/// Starts logging, checks the endpoints and TLS files, and returns a client of the store and the
/// process's stop signal.
fn connect_external_store(
    config: &Config,
    remote: RemoteStore,
    files: &TlsFiles,
) -> Result<(Arc<EtcdStore>, StopSignal), Failure> {
    log::start(config.spec.log_format, &config.spec.log_level);

    let has_files = files.authority.is_some() || files.certificate.is_some();
    let mut urls = Vec::new();
    for endpoint in &remote.endpoints {
        let url = parse_endpoint(endpoint, has_files)?;
        check_plaintext(&url, remote.allow_plaintext)?;
        urls.push(url);
    }

    let uses_tls = urls.iter().any(|url| url.is_secure);
    if has_files && !uses_tls {
        let what = "--cacert, --cert and --key are for TLS, and no endpoint uses TLS";
        return Err(Report::usage(what, "begin the endpoints with https://").into());
    }
    let tls = if uses_tls { Some(check_tls_files(files)?) } else { None };

    if let Some((_, password)) = &remote.user
        && let Some(oddity) = password_warning(password)
    {
        tracing::warn!("the password in --password-file {oddity}; it is used as it is");
    }

    let credentials = remote.user.map(|(user, password)| Credentials { user, password });
    let options = Options { credentials, ..Options::default() };
    let urls = Vec::from_iter(urls.iter().map(Endpoint::to_string));
    let state = match tls {
        None => EtcdStore::connect(&urls, options)
            .map_err(|why| Report::usage(why.to_string(), BAD_ENDPOINT_HINT))?,
        Some(tls) => EtcdStore::connect_tls(&urls, options, &tls)
            .map_err(|why| unusable_tls_error("--cacert, --cert or --key").because(why))?,
    };
    Ok((Arc::new(state), StopSignal::listen(SecondSignal::Exits)?))
}

/// Describes what is probably a mistake in a password that was read from a file.
fn password_warning(password: &str) -> Option<&'static str> {
    match password {
        "" => Some("is empty"),
        _ if password.contains('\n') => Some("has several lines"),
        _ if password.trim() != password => Some("begins or ends with white space"),
        _ if password.contains(char::is_control) => Some("has a control character"),
        _ => None,
    }
}

/// Parses an endpoint. As in etcdctl, an endpoint without a scheme uses TLS if TLS files are given.
fn parse_endpoint(endpoint: &str, has_files: bool) -> Result<Endpoint, Report> {
    if endpoint.contains('@') && !endpoint.starts_with("unix") {
        // The endpoint is not shown: it may hold a password.
        let fix = "give the user with --user, and the password with --password-file";
        return Err(Report::usage("an endpoint must not contain a user or a password", fix));
    }

    let url = match (endpoint.contains("://"), has_files) {
        (true, _) => endpoint.to_owned(),
        (false, true) => format!("https://{endpoint}"),
        (false, false) => format!("http://{endpoint}"),
    };
    let port = if url.to_ascii_lowercase().starts_with("https:") { HTTPS_PORT } else { HTTP_PORT };
    Endpoint::parse_or_port(url.trim_end_matches('/'), port)
        .map_err(|why| Report::usage(format!("{endpoint}: {why}"), BAD_ENDPOINT_HINT))
}

/// Validates the `--cacert`, `--cert` and `--key` files, so that an error can name the flag.
fn check_tls_files(files: &TlsFiles) -> Result<kat_state::TlsFiles, Report> {
    let options = files.options();
    options
        .check_client_files("")
        .map_err(|bad| unusable_tls_error(&bad.files).because(bad.why))?;
    let trusted = options.ca_file.map(kat_state::TlsFiles::trusted_ca).unwrap_or_default();
    Ok(trusted.identity(options.cert_file, options.key_file))
}

fn unusable_tls_error(files: &str) -> Report {
    Kind::CERTIFICATES.report(format!("cannot use {files}"), "correct the flag or the file")
}

/// Refuses a plaintext connection over a network, unless the operator allows it.
fn check_plaintext(url: &Endpoint, is_allowed: bool) -> Result<(), Report> {
    if url.is_secure || url.is_local() {
        return Ok(());
    }
    let endpoint = url.to_string();
    if is_allowed {
        let event = "plaintext_network";
        tracing::warn!(event, endpoint, "the store is reached in plaintext over a network");
        return Ok(());
    }
    let what = format!("{endpoint} would be reached in plaintext over a network");
    let fix = "use https:// or an endpoint on loopback, or accept the risk: --insecure-plaintext";
    Err(Kind::PLAINTEXT.report(what, fix))
}

/// Repeats a request while the store is unavailable.
async fn retry_while_unavailable<T, F: Future<Output = Result<T, Error>>>(
    request: impl Fn() -> F,
) -> F::Output {
    let mut logged = Vec::new();
    loop {
        let error = match request().await {
            Err(error) if error.is_unavailable() => error.to_string(),
            result => return result,
        };

        // The connection logs the first cause. A later one may be what the operator must fix,
        // such as a wrong CA after the store has started.
        if logged.len() < LOGGED_ERRORS_MAX && !logged.contains(&error) {
            let hint = tls_error_hint(&error);
            if !logged.is_empty() || hint.is_some() {
                tracing::warn!(event = "store_waiting", error, hint, "waiting for the store");
            }
            logged.push(error);
        }
        tokio::time::sleep(STORE_RETRY_DELAY).await;
    }
}

/// Suggests a fix for an error of a TLS endpoint. In TLS 1.3 a server rejects a client after the
/// handshake, so the client may see only a broken connection.
fn tls_error_hint(error: &str) -> Option<&'static str> {
    let has = |words: &[&str]| words.iter().any(|word| error.to_lowercase().contains(word));
    if has(&["failed to verify certificate"]) {
        return Some("check --cacert, and that the store's certificate names the endpoint's host");
    }
    let is_broken = has(&["fatal alert", "reset", "broken pipe", "closed", "canceled"]);
    if is_broken && has(&["https://", "unixs://"]) {
        return Some("the store may have rejected the client certificate: check --cert and --key");
    }
    None
}

/// Takes part in the KAT Leader election until the node is asked to stop.
async fn run_election(
    inputs: Inputs,
    purpose: Purpose,
    state: Arc<EtcdStore>,
    stop: &StopSignal,
    cluster: ClusterKeys,
    on_ready: OnReady,
) -> Result<(), Failure> {
    let (inputs, config) = load_stored_config(&Inputs { purpose, ..inputs }, &cluster.stored)?;
    let name = cluster.stored.name.as_str();
    let uid = cluster.uid.as_str();
    let node = config.node_name.as_str();
    tracing::info!(event = "client_only", cluster = name, uid, node, "Using an external store");

    let ttl = i64::from(config.spec.leader_lease_ttl_seconds);
    // `None` says that this node has no member of its own.
    let election = Election::enter(state, None, node, ttl);
    let mut background = JoinSet::new();
    background.spawn(reload::reload_on_signal(inputs));
    background
        .spawn(status::log_on_signal_without_member(election.role_receiver(), node.to_owned()));
    notify(&[NotifyState::Ready, NotifyState::Status("using an external store")]);

    // `on_ready` waits until the node knows its role in the election.
    let mut role = election.role_receiver();
    let has_role = async {
        let known = role.wait_for(|role| *role != ElectionRole::Unknown).await;
        known.map(drop).ok()
    };
    if stop.token.run_until_cancelled(has_role).await.is_some() {
        on_ready(&ReadyInfo {
            cluster: cluster.stored.name.clone(),
            uid: cluster.uid.clone(),
            node: config.node_name.clone(),
            client_urls: Vec::new(),
            data_dir: None,
        });
        stop.token.cancelled().await;
    }

    notify(&[NotifyState::Stopping]);
    election.shut_down().await;
    Ok(())
}

/// Loads the configuration with the `stored` cluster settings, and returns it with the inputs that
/// were used. Invalid stored settings are ignored, so that they keep no node from starting.
fn load_stored_config(inputs: &Inputs, stored: &StoredConfig) -> Result<(Inputs, Config), Failure> {
    let with = |stored: StoredConfig| Inputs { stored: Some(stored), ..inputs.clone() };
    let inputs = with(stored.clone());
    match load(&inputs) {
        Ok(config) => Ok((inputs, config)),
        Err(why) => {
            let inputs = with(StoredConfig { cluster_json: "{}".to_owned(), ..stored.clone() });
            let config = load(&inputs)?;
            log_unusable_config(&Failure::from(why).summary());
            Ok((inputs, config))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_stays_on_the_machine_unless_told_otherwise() {
        let check_plaintext =
            |url, is_allowed| check_plaintext(&parse_endpoint(url, false)?, is_allowed);
        for local in ["http://127.0.0.1:2379", "localhost:2379", "http://[::1]:2379"] {
            check_plaintext(local, false).unwrap();
        }
        check_plaintext("https://192.0.2.1:2379", false).unwrap();
        for far in ["http://192.0.2.1:2379", "store.example.org:2379", "127.0.0.1.nip.io:1"] {
            assert_eq!(check_plaintext(far, false).unwrap_err().exit, 9, "{far}");
            check_plaintext(far, true).unwrap();
        }
    }

    #[test]
    fn an_endpoint_without_a_scheme_uses_tls_if_there_are_files() {
        let url = |endpoint, has_files| parse_endpoint(endpoint, has_files).unwrap().to_string();
        assert_eq!(url("a:1", false), "http://a:1");
        assert_eq!(url("a:1", true), "https://a:1");
        assert_eq!(url("http://a", true), "http://a:80");
        assert_eq!(url("https://a/", false), "https://a:443");
    }
}
