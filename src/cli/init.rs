//! `kat-agent init`: creates a cluster and runs its first node.

use clap::Args;

use crate::global::{GlobalArgs, block_on, print};
use crate::node_args::{NodeArgs, ready_banner_printer};
use kat_node::{init, plan};
use kat_server::config::Purpose;
use kat_server::errors::Failure;

const EXAMPLES: &str = "Examples:
  kat-agent init --config cluster.kat              create a cluster and run its first node
  kat-agent init --config cluster.kat --dry-run    describe what would be done
";

/// `kat-agent init ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Offset added to every port, to run several members on one machine
    #[arg(long, value_name = "N", default_value_t = 0)]
    port_offset: u16,
    /// Describe what would be done, and change nothing
    #[arg(long, short = 'n', conflicts_with = "endpoints")]
    dry_run: bool,
}

/// Creates a cluster, or runs the node of an existing one, until the process is asked to stop.
pub(crate) fn run(args: &InitArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let mut inputs = args.node.config_inputs(global)?;
    inputs.port_offset = args.port_offset;
    if args.dry_run {
        let text = block_on(plan(inputs))??;
        print(text.trim_end());
        return Ok(());
    }
    if args.node.endpoints.is_empty() {
        block_on(init(inputs, ready_banner_printer()))?
    } else {
        args.node.run_with_external_store(Purpose::Init, inputs)
    }
}
