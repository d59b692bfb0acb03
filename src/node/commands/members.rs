//! `kat-agent token` and `kat-agent member`: requests to the node of this machine.

use std::time::Duration;

use crate::data_dir::place::local_node;
use crate::join::admin_routes::RemoveMemberRequest;
use crate::join::removal::Removal;
use crate::join::wire::{CreateTokenRequest, NewToken, TokenRow};
use kat_server::config::Inputs;
use kat_server::errors::Failure;

/// Creates a join token for one node, valid for `ttl`. With `is_learner`, that node stays a
/// learner.
///
/// # Errors
/// Fails if no node runs on this machine, or the cluster has no quorum.
pub async fn create_token(
    inputs: Inputs,
    is_learner: bool,
    ttl: Duration,
) -> Result<NewToken, Failure> {
    let wish = CreateTokenRequest { is_learner, seconds: ttl.as_secs() };
    local_node(inputs)?.post("/tokens", &wish).await
}

/// Lists the cluster's join tokens, without their secrets.
///
/// # Errors
/// Fails if no node runs on this machine, or the cluster has no quorum.
pub async fn list_tokens(inputs: Inputs) -> Result<Vec<TokenRow>, Failure> {
    local_node(inputs)?.get("/tokens").await
}

/// Deletes a join token. Returns whether the token existed.
///
/// # Errors
/// Fails if no node runs on this machine, or the cluster has no quorum.
pub async fn delete_token(inputs: Inputs, id: &str) -> Result<bool, Failure> {
    local_node(inputs)?.post("/tokens/delete", &id).await
}

/// Removes the member with this name or id. With `is_plan`, only returns what the result would be.
///
/// # Errors
/// Fails if no node runs on this machine, there is no such member, or the cluster would lose its
/// quorum.
pub async fn remove_member(
    inputs: Inputs,
    member: &str,
    is_plan: bool,
) -> Result<Removal, Failure> {
    let wish = RemoveMemberRequest { member: member.to_owned(), is_plan };
    local_node(inputs)?.post("/members/remove", &wish).await
}
