//! [`run_proxy`]: starts the proxy that the first argument asks for.

use std::convert::Infallible;

use super::flags::ProxyFlags;
use super::{flags, gateway, grpc};
use crate::agent::etcd::flag_error::FlagError;
use crate::agent::log::{self, Form, Output};

/// Whether the first argument asks for a proxy.
pub fn is_proxy(arguments: &[String]) -> bool {
    arguments.first().is_some_and(|word| ["gateway", "grpc-proxy"].contains(&word.as_str()))
}

/// The help of the proxy that the first argument names, if it is asked for.
pub fn proxy_help(arguments: &[String]) -> Option<String> {
    let (proxy, rest) = arguments.split_first()?;
    let asks = rest.iter().any(|word| ["--help", "-h", "help"].contains(&word.as_str()));
    asks.then(|| flags::help(proxy))
}

/// Runs a proxy. Returns only with an error.
///
/// # Errors
/// A flag cannot be used, or the port is taken.
pub async fn run_proxy(arguments: &[String]) -> Result<Infallible, FlagError> {
    let (command, rest) = match arguments.split_first() {
        Some((command, rest)) => (command.as_str(), rest),
        None => ("", arguments),
    };
    let flags = ProxyFlags::parse(command, rest)?;
    log::write_to(vec![Output::Stderr], Form::Etcd, log::filter("info"));
    let without_effect = flags.without_effect(command).join(",");
    if !without_effect.is_empty() {
        tracing::warn!(flags = without_effect, "accepted flags that have no effect here");
    }
    match command {
        "gateway" => gateway::run(&flags).await,
        _ => grpc::run(&flags).await,
    }
}
