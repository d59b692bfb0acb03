//! `kat-agent join`: adds this machine to a cluster, and runs its node.

use std::io::{IsTerminal as _, Write as _, stdout};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::Args;

use crate::global::{GlobalArgs, block_on, print};
use crate::node_args::{NodeIdentityArgs, ready_banner_printer};
use kat_node::{
    JoinProgress, JoinRequest, OnJoinProgress, join as join_cluster, join_and_exit,
    join_for_service, joins_as_service, read_secret, start_joined_service, unreadable_token,
};
use kat_server::errors::Failure;
use kat_server::log::printable;

const EXAMPLES: &str = "Examples:
  kat-agent token create                 on a node of the cluster: print the command to run here
  kat-agent join https://192.0.2.10:9115 --token-file token              the same, token in a file
  kat-agent join https://192.0.2.10:9115 --token-file token --dry-run    run the checks only
  kat-agent join https://192.0.2.10:9115 --token-file token --exit       join, then exit
";

/// How often progress is printed if standard output is not a terminal.
const PROGRESS_PRINT_EVERY: Duration = Duration::from_secs(5);

/// The terminal column at which the duration of each join step is printed.
const STEP_DURATION_COLUMN: usize = 48;

/// `kat-agent join ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct JoinArgs {
    /// The URL of a node of the cluster, as `token create` prints it
    url: String,
    /// The token; other users of this machine can see it while the command runs
    #[arg(long, value_name = "TOKEN", required_unless_present = "token_file")]
    token: Option<String>,
    /// The file with the token or with the output of `token create`, up to 64KiB; `-` for
    /// standard input
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    node: NodeIdentityArgs,
    /// Added to every port; for a second node on one machine, which also needs --node-name and
    /// --data-dir
    #[arg(long, value_name = "N", default_value_t = 0)]
    port_offset: u16,
    /// Join even if a voter is down
    #[arg(long)]
    allow_degraded: bool,
    /// Run all checks, and change nothing
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// Exit once the node has the data, without starting the service; the node becomes a voter at
    /// its next start. Succeeds again if it is repeated with the same token
    #[arg(long)]
    exit: bool,
}

/// Joins a cluster. The service then runs the node, or this process if there is no service.
pub(crate) fn run(args: &JoinArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let mut inputs = args.node.config_inputs(global)?;
    inputs.port_offset = args.port_offset;

    let token = match (&args.token, &args.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => {
            read_secret(file).map_err(|why| unreadable_token(file, &why, "--token-file"))?
        }
        (None, None) => String::new(),
    };
    let request = JoinRequest {
        url: args.url.clone(),
        token,
        allow_degraded: args.allow_degraded,
        is_dry_run: args.dry_run,
    };

    if args.exit && !args.dry_run {
        return block_on(join_and_exit(inputs, request, progress_printer()))?;
    }
    if !args.dry_run && joins_as_service(&inputs) {
        // The end of the first runtime closes the node's connections before the service starts.
        block_on(join_for_service(inputs.clone(), request, progress_printer()))??;
        return block_on(start_joined_service(inputs, progress_printer()))?;
    }
    // This process runs the node, and re-executes itself to repair a damaged store.
    args.node.allow_restart(global);
    block_on(join_cluster(inputs, request, progress_printer(), ready_banner_printer()))?
}

/// Returns a callback that prints the join's steps. On a terminal, each progress line overwrites
/// the previous line.
fn progress_printer() -> OnJoinProgress {
    let is_terminal = stdout().is_terminal();
    // When progress was last printed.
    let last: Mutex<Option<Instant>> = Mutex::default();
    Arc::new(move |news| {
        let mut last = last.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        // The escape sequence erases the last progress line.
        if is_terminal && last.is_some() {
            write!(stdout(), "\r\x1b[K").ok();
        }
        match news {
            JoinProgress::Progress(text) if is_terminal => {
                write!(stdout(), "{}", printable(&text)).and_then(|()| stdout().flush()).ok();
                *last = Some(Instant::now());
            }
            JoinProgress::Progress(text) => {
                if last.is_none_or(|last| last.elapsed() >= PROGRESS_PRINT_EVERY) {
                    print(text);
                    *last = Some(Instant::now());
                }
            }
            JoinProgress::Done(what, took) => {
                print(format_args!("{what:<STEP_DURATION_COLUMN$}{:>7.2} s", took.as_secs_f64()));
                *last = None;
            }
            JoinProgress::Note(text) => {
                print(text);
                *last = None;
            }
        }
    })
}
