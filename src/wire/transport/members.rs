//! The list of members as JSON, in etcd's form.

use serde::{Deserialize, Serialize};

use kat_proto::etcdserverpb::Member;

/// A member in etcd's JSON. Empty fields are omitted, and etcd writes some empty lists as `null`.
#[derive(Deserialize, Serialize)]
struct MemberJson {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(default, rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(default, rename = "clientURLs", skip_serializing_if = "Option::is_none")]
    client_urls: Option<Vec<String>>,
}

/// Encodes a member list as etcd's JSON.
pub(crate) fn encode(members: &[Member]) -> String {
    let row = |member: &Member| MemberJson {
        id: member.id,
        peer_urls: Some(member.peer_ur_ls.clone()),
        is_learner: member.is_learner,
        name: member.name.clone(),
        client_urls: Some(member.client_ur_ls.clone()).filter(|urls| !urls.is_empty()),
    };
    let rows: Vec<MemberJson> = members.iter().map(row).collect();
    serde_json::to_string(&rows).expect("a list of strings is JSON")
}

/// Decodes a member list from etcd's JSON.
///
/// # Errors
/// Fails if the JSON is not a member list.
pub(super) fn decode(json: &[u8]) -> serde_json::Result<Vec<Member>> {
    let member = |row: MemberJson| Member {
        id: row.id,
        peer_ur_ls: row.peer_urls.unwrap_or_default(),
        is_learner: row.is_learner,
        name: row.name,
        client_ur_ls: row.client_urls.unwrap_or_default(),
    };
    Ok(serde_json::from_slice::<Vec<MemberJson>>(json)?.into_iter().map(member).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_empty_is_left_out() {
        let started = Member {
            id: 10_276_657_743_932_975_437,
            name: "a".to_owned(),
            peer_ur_ls: vec!["http://a:2380".to_owned()],
            client_ur_ls: vec!["http://a:2379".to_owned()],
            is_learner: false,
        };
        let added = Member { id: 1, is_learner: true, ..Member::default() };
        let json = concat!(
            r#"[{"id":10276657743932975437,"peerURLs":["http://a:2380"],"name":"a","#,
            r#""clientURLs":["http://a:2379"]},{"id":1,"peerURLs":[],"isLearner":true}]"#
        );
        assert_eq!(encode(&[started.clone(), added.clone()]), json);
        assert_eq!(decode(json.as_bytes()).unwrap(), [started, added]);
        let null = decode(br#"[{"id":1,"peerURLs":null,"clientURLs":null}]"#).unwrap();
        assert_eq!(null, [Member { id: 1, ..Member::default() }]);
        assert!(decode(b"{}").is_err());
    }
}
