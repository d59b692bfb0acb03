//! `kat-agent scrub --trust`: chooses the right store when stores differ and no majority agrees.

use std::time::Duration;

use clap::Args;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::confirm::confirm_cluster_id;
use crate::global::GlobalArgs;
use kat_ops::admin::QueryTarget;
use kat_server::errors::{Failure, Kind, Report};
use kat_server::log::printable;
use kat_server::member::scrub::{Arguments, FindingKind, QUERY, ScrubStatus, TRUST_QUERY};
use kat_wire::transport::MemberAnswer;

/// The timeout for a member's response, which may need one write to its disk.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
pub(crate) struct TrustArgs {
    /// Do not scrub, but settle a dispute: members that need a store may copy this member's
    #[arg(long, value_name = "NAME")]
    pub(crate) trust: Option<String>,
    /// With --trust: show the dispute, and change nothing
    #[arg(long, short = 'n', requires = "trust")]
    dry_run: bool,
    /// With --trust: the id of the cluster, instead of typing it when asked
    #[arg(long, value_name = "ID", requires = "trust")]
    confirm: Option<String>,
}

/// Ends the dispute about the store of the member with the name or ID `name`.
pub(crate) async fn run(
    name: &str,
    args: &TrustArgs,
    target: &QueryTarget,
    global: &GlobalArgs,
) -> Result<(), Failure> {
    // The ping only fetches the cluster's ID, for the confirmation.
    let (IgnoredAny, asked) = target.ask_named("ping", &(), QUERY_TIMEOUT).await?;
    // Without arguments, the query starts no scrub, and returns each member's last result.
    let answers = target.ask_all(QUERY, &Arguments::default(), QUERY_TIMEOUT).await?;
    let (id, status) = answer_of::<ScrubStatus>(name, answers)?;
    let print = |changed: bool, text: String| {
        global.print_result(&json!({"member": id, "changed": changed}), text);
    };

    let name = printable(name);
    if status.is_damaged {
        let what = format!("{name} is damaged, or differs from a majority: nothing was changed");
        return Err(Kind::UNSAFE.report(what, "kat-agent status   shows what to do").into());
    }
    let Some(dispute) = status.problems().find(|it| it.kind == FindingKind::Disputed) else {
        print(false, format!("The store of {name} is not disputed. Nothing was changed."));
        return Ok(());
    };

    let effect = format!("the store of {name} will outvote and replace the stores that differ");
    if args.dry_run {
        let dispute = printable(&dispute.text);
        print(false, format!("{name}: {dispute}.\nWithout --dry-run, {effect}."));
        return Ok(());
    }
    confirm_cluster_id(args.confirm.as_deref(), &asked.cluster, &effect)?;

    answer_of::<()>(&id, target.ask_all(TRUST_QUERY, &id, QUERY_TIMEOUT).await?)?;
    let next = "kat-agent scrub   once another member has copied that store";
    print(true, format!("Trusted   the store of {name}\nNext      {next}"));
    Ok(())
}

/// Returns the ID and the answer of the one member that has the name or ID `name`.
fn answer_of<T>(name: &str, mut answers: Vec<MemberAnswer<T>>) -> Result<(String, T), Report> {
    answers.retain(|it| it.name == name || it.member == name);
    let name = printable(name);
    let Ok([found]) = <[_; 1]>::try_from(answers) else {
        let what = format!("{name} does not name exactly one member");
        return Err(Kind::NO_MEMBER.report(what, "etcdctl member list   shows the names and IDs"));
    };

    let answer = found.answer.map_err(|why| {
        let fix = "repeat the command when that member runs this release, and no scrub";
        Kind::QUERY.report(format!("cannot trust the store of {name}"), fix).because(why)
    })?;
    Ok((found.member, answer))
}
