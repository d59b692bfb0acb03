//! The query `all`, with which a command asks every member through one of them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use kat_wire::transport::{Answered, Transport};

/// The longest time that a member waits for the others.
const LIMIT_MAX: Duration = Duration::from_secs(3600);

/// The arguments of the query `all`, which asks another query of every member.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForAll {
    /// The name of that query.
    pub name: String,
    /// Its arguments.
    pub arguments: Value,
    /// The time that each member has.
    pub limit: Duration,
}

/// Registers the query.
pub(super) fn register(transport: &Transport) {
    let own = transport.clone();
    transport.queries().register("all", move |ForAll { name, arguments, limit }| {
        let transport = own.clone();
        async move {
            if name == "all" {
                return Err(tonic::Status::invalid_argument("a query for all cannot be nested"));
            }
            let answers: Vec<Answered<Value>> =
                transport.query_all(&name, &arguments, limit.min(LIMIT_MAX)).await;
            Ok(answers)
        }
    });
}
