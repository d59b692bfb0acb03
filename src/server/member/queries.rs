//! The queries with which a command reaches every member through one member.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use kat_wire::transport::{MemberAnswer, Transport};

/// The query that makes the checks of `migrate finish`, and changes nothing.
pub const FINISH_CHECK_QUERY: &str = "finish-check";

/// The upper bound on the per-member timeout of the query `all`.
const MEMBER_QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The arguments of the query `all`, which forwards another query to every member.
#[derive(Debug, Serialize, Deserialize)]
pub struct QueryAllArguments {
    /// The name of the forwarded query.
    pub name: String,
    /// The arguments of the forwarded query.
    pub arguments: Value,
    /// The timeout for each member's response.
    pub limit: Duration,
}

/// Registers the query `all`.
pub(super) fn register_query_all(transport: &Transport) {
    let own = transport.clone();
    transport.queries().register("all", move |QueryAllArguments { name, arguments, limit }| {
        let transport = own.clone();
        async move {
            if name == "all" {
                return Err(tonic::Status::invalid_argument("a query for all cannot be nested"));
            }
            let answers: Vec<MemberAnswer<Value>> =
                transport.query_all(&name, &arguments, limit.min(MEMBER_QUERY_TIMEOUT_MAX)).await;
            Ok(answers)
        }
    });
}

/// Registers [`FINISH_CHECK_QUERY`].
pub(super) fn register_finish_check(transport: &Transport) {
    let own = transport.clone();
    transport.queries().register(FINISH_CHECK_QUERY, move |()| {
        let transport = own.clone();
        async move { transport.check_ready_to_finish().await.map(drop) }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tonic::Code;

    use super::super::tests::{REQUEST_TIMEOUT, open_member, origin};
    use super::*;
    use crate::data_dir::{DataDir, Room};

    fn for_all(name: &str, arguments: Value) -> Value {
        json!(QueryAllArguments { name: name.to_owned(), arguments, limit: REQUEST_TIMEOUT })
    }

    #[tokio::test]
    async fn a_query_for_all_members_cannot_be_nested() {
        let (_folder, member) = open_member(&origin(false)).await;
        member.connect(&Room::new(&DataDir::default()));
        let peers = member.peers();
        register_query_all(peers);
        peers.queries().register("next", |number: u32| std::future::ready(Ok(number + 1)));
        let query = async |arguments: &Value| {
            let id = member.id();
            peers.query::<_, Vec<MemberAnswer<Value>>>(id, "all", arguments, REQUEST_TIMEOUT).await
        };

        let plain = for_all("next", json!(7));
        assert_eq!(query(&plain).await.unwrap()[0].answer, Ok(json!(8)));

        let refusal = query(&for_all("all", plain)).await.unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument);
        assert_eq!(refusal.message(), "a query for all cannot be nested");
    }
}
