//! `kat-agent cert rotate-ca`: replaces the CA of a running cluster.
//!
//! The command stops halfway if recorded clients would lose their access, so that they can get new
//! certificates while both CAs are trusted.
//!
//! Nodes finish an interrupted rotation by themselves. Repeating the command then only reports that
//! the rotation has ended, because another new CA would lock out the clients that have just moved.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::confirm::confirm_unless_scripted;
use crate::global::{GlobalArgs, OutputFormat, block_on, print, print_error};
use kat_node::{LagCause, LaggingMember, RotationGoal, RotationState, local_node};
use kat_server::config::Inputs;
use kat_server::errors::{Failure, Kind, Report};

const EXAMPLES: &str = "Examples:
  kat-agent cert rotate-ca --dry-run         show the state, and which clients need new files
  kat-agent cert rotate-ca --keep-old        trust both CAs, and issue from the new one
  kat-agent cert rotate-ca --confirm home    drop the old CA, even if clients still need it

Without a flag, the old CA is dropped unless a client on record has no certificate of the new one.
";

/// The timeout for the local node to synchronise its certificate records with the cluster. Commands
/// continue without that step if it times out.
const CERTIFICATE_PUBLISH_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeouts of one step of a CA rotation: the normal one, and the shorter one for when all
/// remaining members are unreachable, stuck or on an older version.
const ROTATION_STEP_TIMEOUT: Duration = Duration::from_secs(60);
const STUCK_MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
const ROTATION_POLL_EVERY: Duration = Duration::from_millis(100);

/// `kat-agent cert rotate-ca ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct RotateCaArgs {
    /// Show the state, and change nothing
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// Stop when both CAs are trusted, to give clients new certificates
    #[arg(long, conflicts_with = "dry_run")]
    keep_old: bool,
    /// The name of the cluster: drop the old CA even if clients lose their access
    #[arg(long, value_name = "NAME", conflicts_with_all = ["dry_run", "keep_old"])]
    confirm: Option<String>,
}

/// Runs `kat-agent cert rotate-ca`: begins a CA rotation, or resumes an unfinished one.
pub(crate) fn run(args: &RotateCaArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let go = |goal| block_on(advance_rotation(global.config_inputs(), goal))?;
    if !args.dry_run {
        // A node that has just come back does not know yet how far the rotation is.
        block_on(publish_certificates(global.config_inputs()))?;
    }
    let state = go(RotationGoal::Look)?;
    if args.dry_run {
        print_rotation_state(&state, false, global.format());
        return Ok(());
    }

    // An earlier command has already instructed the nodes to drop the old CA.
    let is_decided = state.finishes || state.is_unreported;
    if args.confirm.is_some() || !(args.keep_old || is_decided) {
        let about =
            "Replace the CA for good? Clients that trust only the old CA cannot connect then.";
        confirm_unless_scripted(args.confirm.as_deref(), about, global)?;
    }

    let report_end = |state: &RotationState| {
        print_rotation_state(state, true, global.format());
        // If this fails, the next command reports the same end again.
        go(RotationGoal::Reported).ok();
    };
    // The rotation ended after its command was interrupted: report it, and begin no new one.
    if state.is_unreported && !args.keep_old {
        let state = RotationState { clients: Vec::new(), ..state };
        report_end(&state);
        return Ok(check_key_not_exposed(&state)?);
    }

    let state = if state.finishes { state } else { go(RotationGoal::TrustBoth)? };
    // `clients` have valid certificates only from the old CA. `--confirm` locks them out.
    let needs_old = !state.clients.is_empty() && args.confirm.is_none() && !state.finishes;
    if args.keep_old {
        print_rotation_state(&state, false, global.format());
        return Ok(());
    }
    if needs_old {
        print_rotation_state(&state, false, global.format());
        let what = format!(
            "the old CA is kept, because it is needed by {}",
            join_escaped_names(&state.clients)
        );
        let report = Report::unconfirmed(what, &state.cluster);
        let fix = format!("give them new certificates, or lock them out: {}", report.fix);
        return Err(Report { fix, ..report }.into());
    }

    let done = go(RotationGoal::DropOld)?;
    report_end(&RotationState { clients: state.clients, is_unreported: false, ..done });
    Ok(())
}

/// Asks the local node to synchronise its certificate records with the cluster. Returns whether
/// that succeeded; if not, the node retries later.
pub(crate) async fn publish_certificates(inputs: Inputs) -> bool {
    let Ok(node) = local_node(inputs) else { return false };
    matches!(
        timeout(CERTIFICATE_PUBLISH_TIMEOUT, node.post("/certs/publish", &())).await,
        Ok(Ok(()))
    )
}

/// Advances the CA rotation to `goal`, and waits until all members have reached that stage.
async fn advance_rotation(inputs: Inputs, goal: RotationGoal) -> Result<RotationState, Failure> {
    let node = local_node(inputs)?;
    let begin = Instant::now();
    let mut state: RotationState = node.post("/certs/rotate", &goal).await?;
    loop {
        // `is_open` means that a rotation has begun, and that some node still trusts the old CA.
        let is_reached = match goal {
            RotationGoal::Look | RotationGoal::Reported => true,
            RotationGoal::TrustBoth => !state.is_open || state.is_trusted,
            RotationGoal::DropOld => !state.is_open,
        };
        if is_reached {
            return Ok(state);
        }

        let is_absent = |member: &LaggingMember| {
            matches!(member.cause, LagCause::Silent | LagCause::OldVersion | LagCause::Stuck)
        };
        let is_held_up = !state.waiting.is_empty() && state.waiting.iter().all(is_absent);
        let limit = if is_held_up { STUCK_MEMBER_TIMEOUT } else { ROTATION_STEP_TIMEOUT };
        if begin.elapsed() >= limit {
            let what = "the rotation of the CA is not complete: the old CA is still trusted";
            let fix = "the cluster works meanwhile. When all members are up with this version, \
                       kat-agent cert rotate-ca --dry-run   shows what is left to do";
            let why = if state.waiting.is_empty() {
                "the next step was not committed: is there a quorum?".to_owned()
            } else {
                LaggingMember::lines(&state.waiting)
            };
            return Err(Kind::INCOMPLETE.report(what, fix).because(why).into());
        }

        sleep(ROTATION_POLL_EVERY).await;
        state = node.post("/certs/rotate", &RotationGoal::Look).await?;
    }
}

/// Fails if a removed member has had the current CA's private key. It runs when `rotate-ca` only
/// reports an earlier rotation, because the operator may have wanted a new rotation for that
/// reason.
fn check_key_not_exposed(state: &RotationState) -> Result<(), Report> {
    if state.exposed_to.is_empty() {
        return Ok(());
    }
    let what = "no new CA was made, and former members have had the key of the present one";
    let fix = "unless they are under your control, the next command begins a new rotation:\n\
                   kat-agent cert rotate-ca --keep-old   lets clients keep their access meanwhile";
    Err(Kind::INCOMPLETE.report(what, fix))
}

/// Prints the phase of the CA rotation and the next steps. With `is_done`, reports its end.
fn print_rotation_state(state: &RotationState, is_done: bool, format: OutputFormat) {
    let RotationState { is_open, is_trusted, finishes, waiting, clients, exposed_to, .. } = state;
    let (phase, text) = match (is_done, is_open, is_trusted, finishes) {
        (true, ..) => ("done", "all nodes have certificates of the new CA, and trust no other"),
        (_, false, ..) if state.is_unreported => ("none", "the interrupted one has ended"),
        (_, false, ..) => ("none", "none is open; the next one makes a new CA"),
        (_, _, false, _) => ("announced", "the nodes receive the new CA"),
        (_, _, _, false) => ("trusted", "all nodes trust both CAs; the new one signs for clients"),
        _ => ("switching", "the nodes get new certificates, and then drop the old CA"),
    };

    let is_repeated = is_done && state.is_unreported;
    if format == OutputFormat::Json {
        return print(json!({
            "cluster": state.cluster, "phase": phase, "waiting": waiting, "clients": clients,
            "exposedTo": exposed_to, "keptKeys": state.kept_keys, "repeated": is_repeated,
        }));
    }

    print(format_args!("Rotation  {text}"));
    if is_repeated {
        print("Repeated  the interrupted rotation had ended by itself, and no CA was made now;");
        print("          to replace the present CA too, run the same command again");
    }
    for laggard in waiting {
        print(format_args!("Waiting   {laggard}"));
    }
    if !state.kept_keys.is_empty() {
        let nodes = join_escaped_names(&state.kept_keys);
        print(format_args!("Old keys  still work until these nodes run this version: {nodes}"));
    }
    if !clients.is_empty() {
        let verb = if is_done { "locked out" } else { "need a certificate of the new CA" };
        print(format_args!("Clients   {verb}: {}", join_escaped_names(clients)));
    }

    match phase {
        "trusted" => {
            print("Next      kat-agent cert issue NAME --out DIR   for each client, with ca.crt");
            print("          kat-agent cert rotate-ca   when they use these files");
        }
        "done" => {
            print("Note      certificates and join tokens of the old CA no longer work");
            print("Next      copy pki/ and save a snapshot: older backups bring the old CA back");
        }
        _ => {}
    }
    if is_done {
        warn_of_key_exposure(exposed_to);
    }
}

/// Warns that these removed nodes have had the key of the newest CA, unless the list is empty.
pub(crate) fn warn_of_key_exposure(nodes: &[String]) {
    if !nodes.is_empty() {
        let nodes = join_escaped_names(nodes);
        print_error(format_args!("Removed nodes have had the key of the newest CA: {nodes}."));
        print_error("Unless they have deleted it, replace the CA: kat-agent cert rotate-ca");
    }
}

fn join_escaped_names(names: &[String]) -> String {
    names.iter().map(|name| name.escape_debug().to_string()).collect::<Vec<_>>().join(", ")
}
