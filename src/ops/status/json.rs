//! The form of a [`Row`] in the JSON of the status: one object, without the members' notes.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use kat_server::member::status::facts::NodeStatus;
use kat_server::member::status::{Notes, Program, Row, RowExtras};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RowJson {
    #[serde(flatten)]
    node: NodeStatus,
    program: Option<Program>,
    can_go_back: Option<bool>,
    #[serde(default)]
    client_urls: Vec<String>,
    #[serde(default)]
    details: BTreeMap<String, Value>,
}

pub(super) fn serialize<S: Serializer>(rows: &[Row], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(rows.iter().cloned().map(|Row { node, extra }| {
        let RowExtras { program, is_way_back_closed, client_urls, notes } = extra;
        let can_go_back = is_way_back_closed.map(|it| !it);
        RowJson { node, program, can_go_back, client_urls, details: notes.details }
    }))
}

pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<Row>, D::Error> {
    let row = |RowJson { node, program, can_go_back, client_urls, details }| {
        let mut notes = Notes::default();
        let is_way_back_closed = can_go_back.map(|it| !it);
        notes.details = details;
        Row { node, extra: RowExtras { program, is_way_back_closed, client_urls, notes } }
    };
    Ok(Vec::deserialize(from)?.into_iter().map(row).collect())
}
