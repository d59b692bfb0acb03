//! Queries the other members for the program that they run, before a takeover joins them.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::plan::TakeoverPlan;
use crate::errors::{Kind, Report};
use kat_proto::etcdserverpb::Member;
use kat_proto::ids::MemberId;
use kat_wire::net::tls::{ClientTls, TlsOptions};
use kat_wire::transport::{Program, Transport, check_stock_version, overwrites_role};

/// The timeout for a peer's response. A peer that is being taken over itself does not respond.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The CA, certificate and key files with which a command connects over TLS.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    pub authority: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl TlsFiles {
    pub fn options(&self) -> TlsOptions {
        TlsOptions {
            cert_file: self.certificate.clone().unwrap_or_default(),
            key_file: self.key.clone().unwrap_or_default(),
            ca_file: self.authority.clone(),
            ..TlsOptions::default()
        }
    }

    pub fn load(&self) -> Result<ClientTls, Report> {
        ClientTls::new(&self.options()).map_err(|why| {
            Report::usage(format!("cannot load the TLS files: {why}"), "correct their flags")
        })
    }
}

/// A peer, and the program that it runs if it has responded.
pub(super) type PeerProgram = (Member, Option<Program>);

/// Queries each peer for the program that it runs: stock etcd or kat. Fails if kat cannot be in one
/// cluster with a peer.
pub(super) async fn query_peer_programs(
    plan: &TakeoverPlan,
    transport: &Transport,
) -> Result<Vec<PeerProgram>, Report> {
    let own = plan.takeover.identity().member.0;
    let members = plan.takeover.members().into_iter().filter(|member| member.id != own);
    let others = join_all(members.map(async |member| {
        let answer = timeout(PEER_QUERY_TIMEOUT, transport.version(&member.peer_ur_ls)).await;
        (member, answer.ok().and_then(Result::ok).map(Program::from))
    }))
    .await;

    for (member, program) in &others {
        let Some(program) = program else { continue };
        check_peer_compatibility(member, program, plan.facts.is_auth_on, plan.is_restored)?;
        if let Program::Stock(version) = program {
            check_member_list_roles(plan, transport, member, version).await?;
        }
    }
    Ok(others)
}

/// Refuses the takeover if kat cannot share a cluster with a peer that runs `program`.
fn check_peer_compatibility(
    member: &Member,
    program: &Program,
    is_auth_on: bool,
    is_restored: bool,
) -> Result<(), Report> {
    let name = format!("member {} ({})", MemberId(member.id), member.name);
    let (why, fix) = match program {
        Program::Stock(version) => {
            let Err(why) = check_stock_version(version, is_auth_on) else { return Ok(()) };
            let fix = "upgrade etcd first; or stop all members, and then start kat on each";
            (format!("{name}: {why}"), fix)
        }
        Program::Finished if !is_restored => {
            let fix = "this directory is outdated: start the member with the one that kat has \
                       written; without it, remove the member and add it again";
            (format!("{name} runs kat in a cluster that takes no members of etcd"), fix)
        }
        Program::Finished | Program::Compatible => return Ok(()),
    };

    let fix = format!("nothing was changed; {fix}");
    Err(Kind::TAKEOVER.report("kat cannot join the other members", fix).because(why))
}

/// Refuses the takeover if the member list of the stock etcd member `stock` shows a voter as a
/// learner, or the reverse, compared with raft's configuration, unless kat can correct that. kat
/// and etcd would decide differently on a promotion or a new learner.
async fn check_member_list_roles(
    plan: &TakeoverPlan,
    transport: &Transport,
    stock: &Member,
    version: &str,
) -> Result<(), Report> {
    // kat can correct a member that is listed as a voter, if this release overwrites roles.
    let is_lasting = |member: &&Member| member.is_learner || !overwrites_role(version);
    for Member { id, is_learner, .. } in plan.takeover.mislisted().iter().filter(is_lasting) {
        let asking = timeout(PEER_QUERY_TIMEOUT, transport.members_and_program(&stock.peer_ur_ls));
        let Ok(Ok((list, _))) = asking.await else { continue };

        let is_as_listed = |member: &Member| member.id == *id && member.is_learner == *is_learner;
        // A later entry may have changed its role.
        if !list.members.iter().any(is_as_listed)
            || plan.takeover.members().iter().any(is_as_listed)
        {
            continue;
        }

        let id = MemberId(*id);
        let (why, fix) = if *is_learner {
            ("a learner, but raft gives it a vote", format!("run `etcdctl member promote {id}`"))
        } else {
            let fix = format!("etcd cannot promote it: remove {id}, and add it again");
            ("a voter, but raft gives it no vote", fix)
        };
        let fix = format!("nothing was changed; {fix}. Or stop all members, and start kat on each");
        let report = Kind::TAKEOVER.report("kat cannot join the other members", fix);
        return Err(report.because(format!("etcd lists member {id} as {why}")));
    }
    Ok(())
}

/// Checks the peers before a takeover. Returns all peers if none of them has responded, and
/// otherwise `None`. Always `None` for a directory restored from a snapshot, whose cluster does not
/// exist yet.
pub(crate) async fn peers_if_all_unresponsive(
    plan: &TakeoverPlan,
    transport: &Transport,
) -> Result<Option<Vec<Member>>, Report> {
    let others = query_peer_programs(plan, transport).await?;
    let are_silent = !plan.is_restored && others.iter().all(|(_, program)| program.is_none());
    if !are_silent {
        return Ok(None);
    }
    Ok(Some(others.into_iter().map(|(member, _)| member).collect()))
}

/// Checks the peers before a takeover, and returns whether this member starts in the compatible
/// phase of the migration, in which stock etcd can be a member. That is always so, except for a
/// directory restored from a snapshot with no peer that runs stock etcd or is in the compatible
/// phase.
pub(crate) async fn detect_compatible_phase(
    plan: &TakeoverPlan,
    transport: &Transport,
) -> Result<bool, Report> {
    let others = query_peer_programs(plan, transport).await?;
    let releases = others.iter().filter_map(|(_, program)| program.as_ref()?.stock_release());
    if let Some(release) = releases.min() {
        plan.stock_release.set(release).ok();
    }
    Ok(starts_in_compatible_phase(plan.is_restored, &others))
}

fn starts_in_compatible_phase(is_restored: bool, others: &[PeerProgram]) -> bool {
    let is_mixed =
        |(_, it): &PeerProgram| matches!(it, Some(Program::Stock(_) | Program::Compatible));
    !is_restored || others.iter().any(is_mixed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stock(version: &str) -> Program {
        Program::Stock(version.to_owned())
    }

    #[test]
    fn a_takeover_joins_only_programs_that_apply_the_same_entries_alike() {
        let member = Member { id: 0xb, name: "b".to_owned(), ..Member::default() };
        for (program, is_auth_on, is_restored, refusal) in [
            (stock("3.7.5"), true, false, None),
            (stock("3.5.16"), false, false, None),
            (stock("3.5.16"), true, false, Some("while authentication is on")),
            (stock("3.3.27"), false, true, Some("is not supported")),
            (stock("4.0.0"), false, false, Some("is not supported")),
            (Program::Compatible, true, false, None),
            (Program::Finished, false, false, Some("takes no members of etcd")),
            (Program::Finished, false, true, None),
        ] {
            let why = check_peer_compatibility(&member, &program, is_auth_on, is_restored).err();
            match (why.and_then(|report| report.why), refusal) {
                (Some(why), Some(part)) => {
                    assert!(why.contains(part) && why.contains("(b)"), "{why}");
                }
                (None, None) => {}
                (why, _) => panic!("{program:?}: {why:?}"),
            }
        }
    }

    #[test]
    fn a_restore_is_compatible_only_beside_a_member_that_still_is() {
        let begins = |is_restored, program| {
            starts_in_compatible_phase(
                is_restored,
                &[(Member::default(), None), (Member::default(), program)],
            )
        };
        assert!(begins(false, None) && !begins(true, None));
        assert!(begins(true, Some(stock("3.6.1"))) && begins(true, Some(Program::Compatible)));
        assert!(!begins(true, Some(Program::Finished)));
    }
}
