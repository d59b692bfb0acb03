//! The response of `/version`, for clients and for other members.

use axum::response::Response;
use http::StatusCode;

use crate::net::respond::{JSON_CONTENT_TYPE, respond};
use crate::net::version::ETCD_VERSION;
use kat_core::store::Reader;

/// Builds the `/version` response with the server and cluster versions. Peers also get `format`,
/// the newest storage format that this member supports.
///
/// For peers, the cluster version is unparsable on purpose, unless a migration from etcd is
/// unfinished. Stock etcd reads it before it joins, and then refuses to start instead of failing on
/// kat's log entries.
pub(crate) fn build_version_response(reader: &Reader, format: Option<u32>) -> Response {
    let cluster = reader.cluster_version();
    let storage = cluster.as_deref().unwrap_or("unknown");
    let cluster = cluster.as_deref().unwrap_or("not_decided");

    let cluster_prefix = if format.is_some() && !reader.is_compatible() { "kat " } else { "" };
    let cluster = format!("{cluster_prefix}{cluster}");
    let format = match format {
        Some(format) => format!(r#","katformat":{format}"#),
        None => String::new(),
    };

    let server = ETCD_VERSION;
    let body = format!(
        r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{storage}"{format}}}"#
    );
    respond(StatusCode::OK, JSON_CONTENT_TYPE, body)
}
