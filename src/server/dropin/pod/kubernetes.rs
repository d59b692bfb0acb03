//! [`KubernetesClient`]: reads a StatefulSet and its volume claims from Kubernetes, as the pod's
//! service account.

use std::path::Path;
use std::sync::Once;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use axum::http::header::{ACCEPT, AUTHORIZATION, HOST, RETRY_AFTER};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::timeout;

use kat_proto::small_file;
use kat_upkeep::{Kubernetes, KubernetesError};
use kat_wire::net::outside::{ExternalClient, Failure};
use kat_wire::net::proxy::Proxies;

/// The directory in which the kubelet keeps the service account's token, CA and namespace.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const ACCOUNT_FILE_BYTES_MAX: u64 = 64 << 10;
const API_RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of characters that are reported from an error message of the Kubernetes API.
const API_ERROR_CHARS_MAX: usize = 300;
/// The longest `Retry-After` that is honoured: a stopping pod has little time for its decision.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(8);

/// A Kubernetes API client for one StatefulSet. It uses no proxy, because the API server has a
/// cluster-internal address.
pub(super) struct KubernetesClient {
    client: ExternalClient,
    /// The API server's `host:port`.
    server: String,
    namespace: String,
    name: String,
    /// The StatefulSet as of the last successful response.
    last: Mutex<StatefulSetSpec>,
    /// The end of the API server's `Retry-After` period. No request is sent before then.
    not_before: Mutex<Option<Instant>>,
    /// Ensures that the warning about unreadable volume claims is logged only once.
    warning: Once,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct StatefulSetSpec {
    replicas: usize,
    uid: String,
    /// The names of the StatefulSet's volume claim templates.
    claims: Vec<String>,
}

impl KubernetesClient {
    /// Creates a client for the StatefulSet `name`, from the variables and files that every pod
    /// has.
    pub(super) fn from_pod_environment(name: &str) -> Result<KubernetesClient, String> {
        // The name becomes a part of request paths.
        if !name.bytes().all(|it| it.is_ascii_lowercase() || b"0123456789-.".contains(&it)) {
            return Err("it must be the name of a StatefulSet in the pod's namespace".to_owned());
        }

        let variable = |name| std::env::var(name).ok().ok_or(format!("{name} is not set"));
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let ca = Path::new(SERVICE_ACCOUNT_DIR).join("ca.crt");
        // The client sees no proxy variables, so its requests go directly to the API server.
        Ok(KubernetesClient {
            server: format!("{host}:{}", variable("KUBERNETES_SERVICE_PORT")?),
            namespace: read_service_account_file("namespace")?,
            client: ExternalClient::new(Some(&ca), Proxies::new(|_| None, &[])),
            name: name.to_owned(),
            last: Mutex::default(),
            not_before: Mutex::default(),
            warning: Once::new(),
        })
    }

    /// Returns the UID of the StatefulSet, once it has been read.
    pub(super) fn stateful_set_uid(&self) -> String {
        self.last.lock().uid.clone()
    }

    /// Reads an object in the pod's namespace. The request has no resource version, so the API
    /// server does not respond from its cache.
    async fn get_object(
        &self,
        group: &str,
        object: &str,
    ) -> Result<(StatusCode, Value), KubernetesError> {
        let KubernetesClient { server, namespace, .. } = self;
        if self.not_before.lock().is_some_and(|end| Instant::now() < end) {
            return Err(KubernetesError::Silent(
                "the API has asked for a pause (Retry-After)".to_owned(),
            ));
        }

        // The token is read for each request, because the kubelet renews it.
        let token = read_service_account_file("token").map_err(KubernetesError::Silent)?;
        let request =
            Request::get(format!("https://{server}/{group}/namespaces/{namespace}/{object}"))
                .header(HOST, server)
                .header(ACCEPT, "application/json")
                .header(AUTHORIZATION, format!("Bearer {token}"))
                .body(Bytes::new());
        let request = request.map_err(|why| KubernetesError::Silent(why.to_string()))?;

        // The client limits connecting and the rest separately; `timeout` limits their sum.
        let sending =
            Box::pin(self.client.send(request, (API_RESPONSE_TIMEOUT, API_RESPONSE_TIMEOUT)));
        let response = timeout(API_RESPONSE_TIMEOUT, sending).await;
        let late = || Err(Failure::TimedOut(format!("no response from {server} in time")));
        let response = response.unwrap_or_else(|_elapsed| late()).map_err(|why| {
            let (Failure::TimedOut(text)
            | Failure::Broken(text)
            | Failure::Tls(text)
            | Failure::Proxy(text)
            | Failure::Invalid(text)) = why;
            KubernetesError::Silent(text)
        })?;

        *self.not_before.lock() =
            parse_retry_after(response.headers()).map(|pause| Instant::now() + pause);
        Ok((response.status(), serde_json::from_slice(response.body()).unwrap_or_default()))
    }
}

#[async_trait]
impl Kubernetes for KubernetesClient {
    async fn replicas(&self) -> Result<usize, KubernetesError> {
        let (status, body) =
            self.get_object("apis/apps/v1", &format!("statefulsets/{}", self.name)).await?;
        let declared = parse_stateful_set(status, &body)?;
        self.last.lock().clone_from(&declared);
        Ok(declared.replicas)
    }

    async fn bound_claim(&self, pod: usize) -> Result<Option<String>, KubernetesError> {
        let templates = self.last.lock().claims.clone();
        for claim in templates.iter().map(|template| format!("{template}-{}-{pod}", self.name)) {
            let (status, body) =
                self.get_object("api/v1", &format!("persistentvolumeclaims/{claim}")).await?;
            match (status, body["status"]["phase"].as_str()) {
                (StatusCode::OK, Some("Pending" | "Lost")) | (StatusCode::NOT_FOUND, _) => {}
                (StatusCode::OK, _) => return Ok(Some(claim)),
                (StatusCode::FORBIDDEN, _) => self.warning.call_once(|| {
                    let text = "this pod may not read a claim, so a new cluster ignores its volume";
                    tracing::warn!(claim, "{text}");
                }),
                _ => return Err(temporary_api_error(status, &body)),
            }
        }
        Ok(None)
    }
}

/// Returns the `Retry-After` of a response, capped at `RETRY_AFTER_MAX`.
fn parse_retry_after(headers: &axum::http::HeaderMap) -> Option<Duration> {
    let seconds = headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(RETRY_AFTER_MAX.min(Duration::from_secs(seconds)))
}

/// Reads the API's response for a `StatefulSet`. `Silent` may be temporary; `Gone` means
/// that the set is deleted, or that the members cannot follow it.
fn parse_stateful_set(
    status: StatusCode,
    body: &Value,
) -> Result<StatefulSetSpec, KubernetesError> {
    let spec = &body["spec"];
    let metadata = &body["metadata"];
    if status == StatusCode::NOT_FOUND {
        return Err(KubernetesError::Gone(describe_api_error(status, body)));
    }

    let replicas = spec["replicas"].as_u64().and_then(|replicas| replicas.try_into().ok());
    let (StatusCode::OK, Some(replicas), Some(uid)) = (status, replicas, metadata["uid"].as_str())
    else {
        return Err(temporary_api_error(status, body));
    };
    if !metadata["deletionTimestamp"].is_null() {
        return Err(KubernetesError::Gone("it is being deleted".to_owned()));
    }
    if spec["ordinals"]["start"].as_u64().is_some_and(|start| start != 0) {
        return Err(KubernetesError::Gone("its ordinals must start at 0".to_owned()));
    }

    let templates = spec["volumeClaimTemplates"].as_array().into_iter().flatten();
    let claims =
        templates.filter_map(|claim| claim["metadata"]["name"].as_str()).map(str::to_owned);
    Ok(StatefulSetSpec { replicas, uid: uid.to_owned(), claims: claims.collect() })
}

/// Returns the error for a response that is neither the object nor proof of its deletion.
fn temporary_api_error(status: StatusCode, body: &Value) -> KubernetesError {
    let text = describe_api_error(status, body);
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => KubernetesError::Denied(text),
        _ => KubernetesError::Silent(text),
    }
}

fn describe_api_error(status: StatusCode, body: &Value) -> String {
    let message = body["message"].as_str().unwrap_or("the response is not the object");
    let message = message.chars().filter(|it| !it.is_control()).take(API_ERROR_CHARS_MAX);
    format!("{status}: {}", String::from_iter(message))
}

fn read_service_account_file(name: &str) -> Result<String, String> {
    let path = Path::new(SERVICE_ACCOUNT_DIR).join(name);
    let text = small_file::read_text(&path, ACCOUNT_FILE_BYTES_MAX).map_err(|why| {
        format!("cannot read {}: {why}; set automountServiceAccountToken", path.display())
    })?;
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pause_that_the_api_asks_for_is_bounded() {
        let asked = |text: &str| {
            parse_retry_after(&[(RETRY_AFTER, text.parse().unwrap())].into_iter().collect())
        };
        assert_eq!(
            ["2", "3600", "soon"].map(asked),
            [Some(Duration::from_secs(2)), Some(RETRY_AFTER_MAX), None]
        );
    }

    #[test]
    fn only_a_whole_statefulset_that_stays_has_a_size() {
        let set = json!({
            "metadata": { "uid": "u" },
            "spec": { "replicas": 3, "volumeClaimTemplates": [{ "metadata": { "name": "data" } }] },
        });
        let expected =
            StatefulSetSpec { replicas: 3, uid: "u".into(), claims: vec!["data".into()] };
        assert_eq!(parse_stateful_set(StatusCode::OK, &set), Ok(expected));
        let changed = |part: &str, field: &str, value: Value| {
            let mut set = set.clone();
            set[part][field] = value;
            parse_stateful_set(StatusCode::OK, &set)
        };
        for silent in [
            changed("spec", "replicas", Value::Null),
            changed("spec", "replicas", json!(-1)),
            parse_stateful_set(StatusCode::OK, &Value::Null),
            parse_stateful_set(StatusCode::TOO_MANY_REQUESTS, &set),
        ] {
            assert!(matches!(silent, Err(KubernetesError::Silent(_))), "{silent:?}");
        }
        for status in [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN] {
            let denied = parse_stateful_set(status, &Value::Null);
            assert!(matches!(denied, Err(KubernetesError::Denied(_))), "{denied:?}");
        }
        for gone in [
            changed("metadata", "deletionTimestamp", json!("2026-01-01T00:00:00Z")),
            changed("spec", "ordinals", json!({ "start": 1 })),
            parse_stateful_set(StatusCode::NOT_FOUND, &json!({ "message": "not found" })),
        ] {
            assert!(matches!(gone, Err(KubernetesError::Gone(_))), "{gone:?}");
        }
    }
}
