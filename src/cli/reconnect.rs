//! `kat-agent reconnect`: gives the running node the new address of another node.

use clap::Args;
use serde_json::json;

use crate::global::{GlobalArgs, OutputFormat, block_on, print};
use kat_node::{RECONNECT, Reconnection, local_node};
use kat_server::errors::Failure;

const EXAMPLES: &str = "Examples:
  kat-agent reconnect 192.0.2.21               after all node addresses have changed
  kat-agent reconnect 192.0.2.21 192.0.2.22    the same, for several nodes at once
";

/// `kat-agent reconnect ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct ReconnectArgs {
    /// The new IP address or name of another node, with its peer port if that has changed too
    #[arg(value_name = "ADDRESS", required = true)]
    addresses: Vec<String>,
}

/// Asks the local node to look for the other nodes at these addresses, and prints which answer.
pub(crate) fn run(args: &ReconnectArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let node = local_node(global.config_inputs())?;
    let found: Reconnection = block_on(node.post(RECONNECT, &args.addresses))??;
    if global.format() == OutputFormat::Json {
        print(json!(found));
        return Ok(());
    }

    for node in &found.nodes {
        let name = node.name.escape_debug();
        match &node.url {
            Some(url) => print(format_args!("Found     {name} at {url}")),
            None => print(format_args!("Missing   {name}")),
        }
    }

    print(if found.has_majority {
        "Voters    a majority answers, and can elect a raft leader"
    } else {
        "Voters    too few answer for a quorum"
    });
    print(if found.nodes.iter().all(|node| node.url.is_some()) {
        "Next      kat-agent status"
    } else {
        "Next      kat-agent reconnect ADDRESS   with the address of a missing node"
    });
    Ok(())
}
