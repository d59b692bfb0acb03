//! The parts of the page that come from queries: the samples of all members, `du`, `top` and
//! `history`.

use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use http::{StatusCode, Uri};
use serde_json::{Map, Value, json};

use super::keys::is_hidden;
use super::responses::{Query, failed, malformed, respond};
use crate::admin::QueryTarget;
use kat_server::member::status::PingResponse;

/// The timeout for the query of one member's chart samples.
const SAMPLES_WITHIN: Duration = Duration::from_secs(2);
/// The timeout for the query behind the `du`, `top` or `history` table.
const TABLE_WITHIN: Duration = Duration::from_secs(12);
/// The maximum number of rows in the `du` and `top` tables; `history` has twice as many.
const ROWS_MAX: usize = 15;

/// Returns the route for the charts, which gets all members' samples through `target`.
pub(super) fn chart_router(target: QueryTarget) -> Router {
    Router::new().route("/page/members", get(samples)).with_state(target)
}

/// Returns the routes of the tables. The tables name keys and clients, so the caller must guard
/// them.
pub(super) fn table_router(target: QueryTarget) -> Router {
    Router::new()
        .route("/page/du", get(usage))
        .route("/page/top", get(load))
        .route("/page/history", get(history))
        .with_state(target)
}

async fn samples(State(target): State<QueryTarget>, uri: Uri) -> Response {
    let seconds = Query::of(&uri).number("seconds").and_then(|it| u32::try_from(it).ok());
    let Some(seconds) = seconds else { return malformed() };
    match target.ask_all::<_, Value>("samples", &seconds, SAMPLES_WITHIN).await {
        Ok(answers) => respond(StatusCode::OK, &answers),
        Err(failure) => failed(&failure),
    }
}

async fn usage(State(target): State<QueryTarget>, uri: Uri) -> Response {
    let prefix = Query::of(&uri).bytes("prefix").and_then(|it| String::from_utf8(it.into()).ok());
    let Some(prefix) = prefix else { return malformed() };
    read(&target, "du", json!({ "prefix": prefix, "limit": ROWS_MAX })).await
}

async fn load(State(target): State<QueryTarget>, uri: Uri) -> Response {
    let is_known = |by: &&str| ["prefix", "client", "key", "watch"].contains(by);
    let Some(by) = Query::of(&uri).text("by").filter(is_known) else { return malformed() };
    read(&target, "top", json!({ "by": by, "limit": ROWS_MAX })).await
}

async fn history(State(target): State<QueryTarget>, uri: Uri) -> Response {
    let prefix = Query::of(&uri).bytes("prefix").and_then(|it| String::from_utf8(it.into()).ok());
    let Some(prefix) = prefix else { return malformed() };
    let arguments = json!({ "key": prefix, "prefix": true, "limit": 2 * ROWS_MAX });
    match target
        .ask_named::<_, Result<_, kat_archive::Error>>("history", &arguments, TABLE_WITHIN)
        .await
    {
        Ok((Ok(table), asked)) => show(table, &asked),
        Ok((Err(why), _)) => failed(&why.into()),
        Err(failure) => failed(&failure),
    }
}

async fn read(target: &QueryTarget, name: &str, arguments: Value) -> Response {
    match target.ask_named(name, &arguments, TABLE_WITHIN).await {
        Ok((table, asked)) => show(table, &asked),
        Err(failure) => failed(&failure),
    }
}

fn show(mut table: Map<String, Value>, asked: &PingResponse) -> Response {
    table.insert("asked".to_owned(), json!(asked.to_string()));
    respond(StatusCode::OK, &without_tokens(table.into()))
}

/// Removes the rows that name the join tokens of nodes.
fn without_tokens(mut table: Value) -> Value {
    let names_token = |row: &Value| {
        let mut names = ["prefix", "key"].into_iter().filter_map(|field| row[field].as_str());
        names.any(|name| is_hidden(name.as_bytes()))
    };
    let fields = table.as_object_mut().into_iter().flat_map(Map::values_mut);
    for rows in fields.filter_map(Value::as_array_mut) {
        rows.retain(|row| !names_token(row));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_table_names_a_join_token() {
        let (token, other) = ("/kat/join/tokens/abc", json!({"prefix": "/kat/"}));
        let table = json!({"rows": [{"prefix": token}, other], "longHistories": [{"key": token}]});
        assert_eq!(without_tokens(table), json!({"rows": [other], "longHistories": []}));
    }
}
