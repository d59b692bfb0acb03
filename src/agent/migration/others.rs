//! Asks the other members which program they run, before a member joins them.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::plan::Plan;
use crate::agent::errors::{Kind, Report};
use crate::ids::MemberId;
use crate::net::tls::{ClientTls, TlsOptions};
use crate::proto::etcdserverpb::Member;
use crate::transport::{Program, Transport, check_stock_version};

/// How long a member has to answer. One that is being taken over itself does not.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The files with which a command connects over TLS.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsFiles {
    pub(crate) authority: Option<PathBuf>,
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
}

impl TlsFiles {
    pub(super) fn load(&self) -> Result<ClientTls, Report> {
        let options = TlsOptions {
            cert_file: self.certificate.clone().unwrap_or_default(),
            key_file: self.key.clone().unwrap_or_default(),
            ca_file: self.authority.clone(),
            ..TlsOptions::default()
        };
        ClientTls::new(&options).map_err(|why| {
            Report::usage(format!("cannot load the TLS files: {why}"), "correct their flags")
        })
    }
}

/// Another member, and its program if it has answered.
pub(super) type Other = (Member, Option<Program>);

/// Asks the other members, and refuses a cluster that kat cannot be a member of.
pub(super) async fn ask(plan: &Plan, transport: &Transport) -> Result<Vec<Other>, Report> {
    let own = plan.takeover.identity().member.0;
    let members = plan.takeover.members().into_iter().filter(|member| member.id != own);
    let others = join_all(members.map(async |member| {
        let answer = timeout(ANSWER_WITHIN, transport.version(&member.peer_ur_ls)).await;
        (member, answer.ok().and_then(Result::ok).map(Program::from))
    }))
    .await;
    for (member, program) in &others {
        let name = format!("member {} ({})", MemberId(member.id), member.name);
        let (why, fix) = match program {
            Some(Program::Stock(version)) => {
                let Err(why) = check_stock_version(version, plan.facts.is_auth_on) else {
                    continue;
                };
                let fix = "upgrade etcd first; or stop all members, and then start kat on each";
                (format!("{name}: {why}"), fix)
            }
            Some(Program::Finished) if !plan.is_restored => {
                let fix = "this directory is outdated: start the member with the one that kat has \
                           written; without it, remove the member and add it again";
                (format!("{name} runs kat in a cluster that takes no members of etcd"), fix)
            }
            _ => continue,
        };
        let fix = format!("nothing was changed; {fix}");
        return Err(Kind::TAKEOVER.report("kat cannot join the other members", fix).because(why));
    }
    Ok(others)
}

/// Checks the other members, and tells whether this one begins as compatible. A restore begins a
/// cluster of kat, unless stock etcd runs on another directory of it.
pub(in crate::agent) async fn is_compatible(
    plan: &Plan,
    transport: &Transport,
) -> Result<bool, Report> {
    let others = ask(plan, transport).await?;
    let is_mixed = |(_, it): &Other| matches!(it, Some(Program::Stock(_) | Program::Compatible));
    Ok(!plan.is_restored || others.iter().any(is_mixed))
}
