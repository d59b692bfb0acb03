//! Starts the proxy that the first argument names, and stops it on a signal.

use sd_notify::NotifyState;
use signal_hook::consts::SIGTERM;
use tokio_util::sync::CancellationToken;

use super::flags::ProxyFlags;
use super::{flags, gateway, grpc};
use crate::dropin::flag_error::FlagError;
use crate::log::{self, LineFormat, Output};
use crate::process::{SecondSignal, StopSignal, notify};
use kat_core::tasks::boxed;

/// Whether the first argument is `gateway` or `grpc-proxy`.
pub fn is_proxy(arguments: &[String]) -> bool {
    arguments.first().is_some_and(|word| ["gateway", "grpc-proxy"].contains(&word.as_str()))
}

/// Returns the help text of the proxy that the first argument names, if the arguments request help.
pub fn proxy_help(arguments: &[String]) -> Option<String> {
    let (proxy, rest) = arguments.split_first()?;
    let asks = rest.iter().any(|word| ["--help", "-h", "help"].contains(&word.as_str()));
    asks.then(|| flags::help_text(proxy))
}

/// Runs a proxy until SIGTERM or SIGINT, and returns that signal.
///
/// # Errors
/// Fails if a flag is invalid, or the listen port is in use.
pub async fn run_proxy(arguments: &[String]) -> Result<i32, FlagError> {
    let stop =
        StopSignal::listen(SecondSignal::IsIgnored).map_err(|why| FlagError::new(why.what))?;
    let token = stop.token.clone();
    tokio::spawn(boxed(async move {
        token.cancelled().await;
        notify(&[NotifyState::Stopping]);
    }));
    run_proxy_until_cancelled(arguments, &stop.token).await?;
    Ok(stop.signal().unwrap_or(SIGTERM))
}

/// Runs the gateway or the gRPC proxy, as the first argument says, until `stop` is cancelled.
async fn run_proxy_until_cancelled(
    arguments: &[String],
    stop: &CancellationToken,
) -> Result<(), FlagError> {
    let (command, rest) = match arguments.split_first() {
        Some((command, rest)) => (command.as_str(), rest),
        None => ("", arguments),
    };
    let flags = ProxyFlags::parse(command, rest)?;

    log::write_to(vec![Output::Stderr], LineFormat::Etcd, log::filter("info"));
    let without_effect = flags.flags_without_effect(command).join(",");
    if !without_effect.is_empty() {
        tracing::warn!(flags = without_effect, "accepted flags that have no effect here");
    }

    if command == "gateway" {
        let ended = stop.run_until_cancelled(Box::pin(gateway::run_gateway(&flags))).await;
        return ended.transpose().map(drop);
    }
    // The start may wait for a name server.
    if let Some(proxy) = stop.run_until_cancelled(Box::pin(grpc::bind_grpc_proxy(&flags))).await {
        Box::pin(proxy?.serve(stop)).await;
    }
    Ok(())
}
