//! `kat-agent recover` for a drop-in member: on the survivor, and with `--join` on the other hosts.

use super::selection::{confirm_member, print_member, print_next_step, print_row};
use crate::confirm::read_line;
use crate::endpoints::EndpointArgs;
use crate::global::{print, print_error};
use kat_node::dropin::{Rejoin, Survivor, await_stopped};
use kat_server::dropin::InstalledMember;
use kat_server::errors::Failure;
use kat_server::log::printable;
use kat_server::member::RevisionChoice;

/// Makes a member the only one of its cluster.
pub(crate) async fn recover_member(
    member: &InstalledMember,
    confirmed: Option<&str>,
    dry_run: bool,
    allow_older: bool,
    revision: RevisionChoice,
) -> Result<(), Failure> {
    print_member(member);
    await_stopped(member).await?;
    let survivor = Survivor::examine(member).await?;

    print_row("Store", survivor.position);
    for other in &survivor.removed {
        print_row("To remove", other);
    }

    print("\nWrites that only other members have are lost: recover the member with the highest");
    print("term and then the highest index. The revision is raised, so that watchers begin anew.");
    survivor.check(member, allow_older)?;
    if dry_run {
        return Ok(());
    }

    confirm_member(confirmed, member, async || read_line()).await?;
    Survivor::recover(member, revision).await?;
    print("\nThis member is a cluster of one now.");
    print_next_step(member, None);
    let url = survivor.client_url.as_deref().unwrap_or("URL");
    print_row("Other hosts", "one at a time, stop the member, and run:");
    print_row("", format!("kat-agent recover --join {url}"));
    Ok(())
}

/// Adds a member to the cluster at the client URL `url`.
pub(crate) async fn join_member(
    member: &InstalledMember,
    url: &str,
    confirmed: Option<&str>,
    dry_run: bool,
) -> Result<(), Failure> {
    print_member(member);
    if !dry_run {
        await_stopped(member).await?;
    }

    let remote = EndpointArgs::for_url(url).explicit_remote_cluster()?;
    let report_wait = |reason: String| print_error(format!("Waiting {}", printable(&reason)));
    let rejoin = Rejoin::plan(member, &remote, report_wait).await?;
    for other in &rejoin.others {
        let name =
            if other.name.is_empty() { "a member that has not started" } else { &other.name };
        print_row("Joins", format!("{name} ({})", other.peer_ur_ls.join(", ")));
    }

    print("\nThis member gets the data of that cluster. Its own data is set aside.");
    if rejoin.others.len() == 1 {
        print("The cluster then accepts no writes until this member has started.");
    }
    if dry_run {
        return Ok(());
    }

    confirm_member(confirmed, member, async || read_line()).await?;
    let old = rejoin.carry_out().await?;
    print_next_step(member, old.as_deref());
    Ok(())
}
