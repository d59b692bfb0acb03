//! `kat-agent recover`: makes a cluster of one member after a quorum is permanently lost.

use clap::Args;

use crate::confirm::{confirm_cluster_name, read_line};
use crate::endpoints::EndpointArgs;
use crate::global::{GlobalArgs, block_on, print, print_error};
use crate::member_args::{
    MemberArgs, confirm_member, print_member, print_next_node_steps, print_next_step, print_row,
    print_rows, with_member_hint,
};
use crate::progress::unless_interrupted;
use kat_node::examine;
use kat_ops::host::await_stopped;
use kat_ops::recovery::{Rejoin, examine_member, join_command};
use kat_server::dropin::InstalledMember;
use kat_server::errors::Failure;
use kat_server::log::printable;
use kat_server::member::status::facts::Role;
use kat_server::member::{RevisionChoice, check_revision_flags};

const EXAMPLES: &str = "Examples:
  kat-agent recover --dry-run         compare this node with the others, and change nothing
  kat-agent recover --confirm home    keep only this node; home is the cluster's name
";

const WHAT_IS_LOST: &str = "
Recovery keeps what this member has, and removes all other members permanently.
What only they have is lost: choose the member whose store has the highest term and, of
those with the same term, the highest index. Do not choose by the time of the last write.
The revision is raised and the history is compacted, so watchers list their keys again.";

const INTERRUPTED: &str = "run the same command again; until then, the member may refuse to start";

/// `kat-agent recover ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES)]
pub(crate) struct RecoverArgs {
    /// Show what this node and the others have and what would be done, and change nothing
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// The name of the cluster, or of a drop-in member, instead of typing it when asked
    #[arg(long, value_name = "NAME", conflicts_with = "dry_run")]
    confirm: Option<String>,
    /// Recover from this node even if another one has newer data; that data is lost
    #[arg(long)]
    allow_older: bool,
    /// The highest revision that clients have seen, if a clock is or was wrong
    #[arg(long, value_name = "REVISION", conflicts_with = "join")]
    above_revision: Option<i64>,
    /// Add exactly N to the highest known revision, instead of using the clock
    #[arg(long, value_name = "N", conflicts_with = "join")]
    bump_revision: Option<i64>,
    /// Add this drop-in member to the cluster at a client URL instead, and set its data aside
    #[arg(long, value_name = "URL", conflicts_with = "allow_older")]
    join: Option<String>,
    /// With --join: stay a learner, which receives all data and never votes
    #[arg(long, requires = "join")]
    learner: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Shows the state of this node, asks for confirmation, and removes the other members.
pub(crate) fn run(args: &RecoverArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let confirmed = args.confirm.as_deref();
    if let Some(url) = &args.join {
        return block_on(join_member(&args.member.require(global)?, url, args))?;
    }
    let revision = check_revision_flags(args.above_revision, args.bump_revision)?;
    match args.member.select(global, confirmed)? {
        Some(member) => block_on(recover_member(&member, args, revision))?,
        None => block_on(recover_node(args, global, revision))?.map_err(with_member_hint),
    }
}

/// Makes this node the only member of its cluster, after the operator has confirmed.
async fn recover_node(
    args: &RecoverArgs,
    global: &GlobalArgs,
    revision: RevisionChoice,
) -> Result<(), Failure> {
    let node = examine(global.config_inputs()).await?;
    print_rows(node.rows().into_iter().chain(node.survivor.rows(revision)));
    if !node.survivor.has_other_members {
        print("\nThis node is the only member: there is nothing to recover.");
        print_row("Next", &node.next);
        return Ok(());
    }

    print(WHAT_IS_LOST);
    print("Certificates and tokens that were revoked while this node was away work again. The");
    print("other nodes are locked out, with the certificates that they have issued meanwhile.");
    if args.dry_run {
        return Ok(());
    }

    node.survivor.check(args.allow_older)?;
    confirm_cluster_name(args.confirm.as_deref(), node.cluster(), "", async || read_line()).await?;
    unless_interrupted(node.recover(revision), INTERRUPTED).await?;
    print("\nThis node is a cluster of one now.");
    print_next_node_steps(&node.next);
    Ok(())
}

/// Makes a drop-in or embedded member the only one of its cluster.
async fn recover_member(
    member: &InstalledMember,
    args: &RecoverArgs,
    revision: RevisionChoice,
) -> Result<(), Failure> {
    print_member(member);
    await_stopped(member).await?;
    let survivor = examine_member(member).await?;
    print_rows(survivor.rows(revision));
    print(WHAT_IS_LOST);
    survivor.check(args.allow_older)?;
    if args.dry_run {
        return Ok(());
    }

    confirm_member(args.confirm.as_deref(), member, async || read_line()).await?;
    unless_interrupted(survivor.recover(revision, || Ok(())), INTERRUPTED).await?;
    print("\nThis member is a cluster of one now.");
    print_next_step(member, None);
    print_row("Other hosts", "stop the member, and run:");
    print_row("", join_command(&survivor.own, &member.selection()));
    Ok(())
}

/// Adds a member to the cluster at the client URL `url`.
async fn join_member(
    member: &InstalledMember,
    url: &str,
    args: &RecoverArgs,
) -> Result<(), Failure> {
    print_member(member);
    if !args.dry_run {
        await_stopped(member).await?;
    }

    let remote = EndpointArgs::for_url(url).explicit_remote_cluster(&GlobalArgs::default())?;
    let report_wait = |reason: String| print_error(format!("Waiting {}", printable(&reason)));
    let rejoin = Rejoin::plan(member, &remote, report_wait).await?;
    for other in &rejoin.others {
        let name =
            if other.name.is_empty() { "a member that has not started" } else { &other.name };
        print_row("Joins", format!("{name} ({})", other.peer_ur_ls.join(", ")));
    }

    print("\nThis member gets the data of that cluster. Its own data is set aside.");
    let role = if args.learner { Role::Learner } else { Role::Voter };
    print(match role {
        Role::Voter => "It gets its vote when it has started, and has caught up.",
        Role::Learner => "It stays a learner, and never votes.",
    });
    if args.dry_run {
        return Ok(());
    }

    confirm_member(args.confirm.as_deref(), member, async || read_line()).await?;
    let old = unless_interrupted(rejoin.carry_out(role), INTERRUPTED).await?;
    print_next_step(member, old.as_deref());
    Ok(())
}
