//! `kat-agent migrate check`: reads everything that a takeover reads, and changes nothing.

use std::path::Path;

use super::files::{MigrationPaths, require_free_space};
use super::others::{self, TlsFiles};
use super::plan::{TakeoverPlan, estimate_takeover_seconds};
use crate::data_dir::{DataDir, MemberFile};
use crate::errors::{Failure, Kind, Report};
use crate::member::{catch, transport};
use kat_core::engine::free_bytes;
use kat_core::replica::Identity;
use kat_core::store::stock::Limits;
use kat_proto::ids::MemberId;
use kat_wire::transport::Program;

/// The result of `migrate check` for an etcd data directory that kat can take over.
#[derive(Debug)]
pub struct TakeoverCheck {
    pub identity: Identity,
    pub cluster_version: Option<String>,
    /// The revision of the database. The WAL may have later writes.
    pub revision: i64,
    /// The free disk space that the takeover needs, in bytes.
    pub disk_bytes: u64,
    /// The free space of the member's disk, in bytes.
    pub free_bytes: u64,
    /// The estimated seconds from the start of the takeover until the first read.
    pub seconds: u64,
    /// The other members: ID, name, and the program that each runs if it has responded.
    pub others: Vec<(MemberId, String, Option<String>)>,
}

/// Checks the data directory of a stopped etcd, and queries the other members. This blocks.
pub async fn check(
    data_dir: &DataDir,
    wal_dir: Option<&Path>,
    tls: &TlsFiles,
) -> Result<TakeoverCheck, Failure> {
    // The member's `--max-learners` is unknown here, and affects only the list of other members.
    let limits = Limits { learners_max: u32::MAX, ..Limits::default() };
    let Some(plan) = catch_read_panic(|| TakeoverPlan::from_data_dir(data_dir, wal_dir, limits))?
    else {
        let (what, fix) = if MigrationPaths::new(data_dir, wal_dir).exists(MemberFile::Log) {
            ("belongs to kat already", "there is nothing to take over")
        } else {
            ("holds no database of etcd", "name etcd's --data-dir, which contains member/")
        };
        return Err(Kind::TAKEOVER.report(format!("{} {what}", data_dir.display()), fix).into());
    };

    // Without TLS files, members that use TLS are reported as not responding.
    let has_tls_files = tls.authority.is_some() || tls.certificate.is_some();
    let tls = if has_tls_files { Some(tls.load()?) } else { None };
    let others = others::query_peer_programs(&plan, &transport(tls, None)?).await?;

    let (imported, row_bytes) = catch_read_panic(|| plan.measure_database())?;
    let disk_bytes = plan.needed_disk_bytes(row_bytes);
    let member_dir = &plan.files.member_dir;
    require_free_space(member_dir, disk_bytes)?;

    let name = |program| match program {
        Program::Stock(version) => format!("etcd {version}"),
        Program::Compatible | Program::Finished => "kat".to_owned(),
    };
    let others = others
        .into_iter()
        .map(|(member, program)| (MemberId(member.id), member.name, program.map(name)));
    Ok(TakeoverCheck {
        identity: plan.takeover.identity(),
        cluster_version: plan.takeover.cluster_version().cloned(),
        revision: imported.revision,
        disk_bytes,
        free_bytes: free_bytes(member_dir),
        seconds: estimate_takeover_seconds(
            row_bytes + plan.takeover.log_bytes(),
            imported.versions,
        ),
        others: others.collect(),
    })
}

/// Runs `work`, and turns a panic into an error, because etcd's files may be damaged in any way.
fn catch_read_panic<T>(work: impl FnOnce() -> Result<T, Report>) -> Result<T, Report> {
    catch(work).unwrap_or_else(|why| {
        let fix = "nothing was changed: check that etcd itself starts on this directory";
        Err(Kind::TAKEOVER.report("cannot read the files of etcd", fix).because(why))
    })
}
