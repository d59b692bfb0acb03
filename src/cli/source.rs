//! The flags that name an archive and a point in it, and the choice between querying a member and
//! reading the archive directly.

use std::env;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::endpoints::EndpointArgs;
use crate::global::{GlobalArgs, environment_variables, print_error};
use crate::local_store::probe_default_endpoint;
use kat_archive::{Archive, Error, Key, Moment, RestoreTarget, Scratch, Settings, VARIABLES};
use kat_core::store::unquoted;
use kat_node::place_of;
use kat_ops::admin::QueryTarget;
use kat_server::data_dir::DataDir;
use kat_server::errors::{Failure, Kind, Report};
use kat_server::member::archive::{ArchiveState, STANDING};
use kat_server::member::status::PingResponse;
use kat_server::snapshot::Progress;

const ARCHIVE_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The flags that name an archive.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ArchiveSourceArgs {
    /// Read this archive itself, and ask no member
    #[arg(long, value_name = "URL")]
    pub(crate) archive: Option<String>,
    #[command(flatten)]
    pub(crate) within: OpenArchiveArgs,
}

/// The flags that open an archive.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct OpenArchiveArgs {
    /// The key of the archive; or KAT_ARCHIVE_KEY_FILE
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<String>,
    /// The name or number of a timeline of the archive; by default the current one
    #[arg(long, value_name = "TIMELINE")]
    pub(crate) timeline: Option<String>,
}

/// The flags that choose a state.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct RestorePointArgs {
    /// The archive's state at this time: 14:02:00, 2026-12-26T14:02:00Z, or 2h for two hours ago
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    at: Option<Moment>,
    /// The archive's state at this revision
    #[arg(long, value_name = "N", conflicts_with = "at")]
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
}

/// The way a command reads the archive: through a member, or directly.
pub(crate) enum ArchiveSource {
    Member(QueryTarget),
    Archive(Settings),
}

impl RestorePointArgs {
    pub(crate) fn restore_target(&self, within: &OpenArchiveArgs) -> RestoreTarget {
        RestoreTarget {
            moment: self.at.or(self.revision.map(Moment::Revision)),
            timeline: within.timeline.clone(),
        }
    }
}

impl ArchiveSourceArgs {
    /// Returns the archive's settings from the flags, the environment or the node, in that order.
    pub(crate) fn archive_settings(&self, global: &GlobalArgs) -> Result<Settings, Failure> {
        let fix = "name it with --archive URL or KAT_ARCHIVE";
        let settings = self.find_archive_settings(global)?;
        Ok(settings.ok_or_else(|| Report::usage("no archive is configured here", fix))?)
    }

    /// Returns the settings of the archive that the operator names, or else of the local node's.
    /// The node's key is the default for both.
    fn find_archive_settings(&self, global: &GlobalArgs) -> Result<Option<Settings>, Failure> {
        let global = global.with_absolute_data_dir();
        let place = place_of(global.config_inputs()).ok();
        let of_node = place.as_ref().and_then(|place| place.config.spec.member_settings().archive);
        let settings = match (self.explicit_archive_settings()?, of_node) {
            (Some(named @ Settings { key: Key::Unset, .. }), Some(own)) => {
                Settings { key: own.key, ..named }
            }
            (Some(named), _) => named,
            (None, Some(own)) => {
                let key = self.within.key_file.as_ref().map(|path| Key::File(path.into()));
                Settings { key: key.unwrap_or(own.key), ..own }
            }
            (None, None) => return Ok(None),
        };

        let data_dir =
            global.data_dir().map(DataDir::new).or(place.map(|place| place.paths.data_dir));
        Ok(Some(match data_dir {
            Some(data_dir) => settings.in_data_dir(&data_dir),
            None => settings,
        }))
    }

    fn explicit_archive_settings(&self) -> Result<Option<Settings>, Report> {
        let environment = environment_variables();
        let [url, key, credentials, _] =
            VARIABLES.map(|name| environment.get(name).map_or("", |it| unquoted(it)));
        let url = self.archive.as_deref().unwrap_or(url);
        let key = self.within.key_file.as_deref().unwrap_or(key);
        match Settings::parse([url, key, credentials, ""]) {
            Ok(None) if self.archive.is_some() => {
                Err(Report::usage("the URL of the archive is empty", "name one"))
            }
            parsed => parsed.map_err(|why| Report::usage(why, "correct the flag, or KAT_ARCHIVE")),
        }
    }

    /// Returns the member to query about the archive: the one that the connection flags name, or
    /// the local node. Failing both, it is the member on etcd's default endpoint, if that member
    /// uses the archive named in the environment.
    pub(crate) async fn member_to_query(
        &self,
        endpoints: &EndpointArgs,
        global: &GlobalArgs,
    ) -> Result<QueryTarget, Failure> {
        let no_target = match endpoints.query_target(global) {
            Ok(target) => return Ok(target),
            Err(failure) => failure,
        };

        let Some(named) = self.explicit_archive_settings()? else { return Err(no_target) };
        let Ok(target) = endpoints.default_endpoint_target() else { return Err(no_target) };
        let standing = target.ask::<_, ArchiveState>(STANDING, &(), ARCHIVE_QUERY_TIMEOUT).await;
        if standing.is_ok_and(|it| it.url == named.location.to_string()) {
            Ok(target)
        } else {
            Err(no_target)
        }
    }

    /// Chooses how a command reads the archive: through a member, or directly if the flags name an
    /// archive or a timeline, or if no member answers.
    pub(crate) async fn choose_source(
        &self,
        endpoints: &EndpointArgs,
        global: &GlobalArgs,
    ) -> Result<ArchiveSource, Failure> {
        if self.archive.is_some() || self.within.timeline.is_some() {
            return self.archive_settings(global).map(ArchiveSource::Archive);
        }

        let failure = match self.member_to_query(endpoints, global).await {
            Ok(target) => {
                // The local node's archive may belong to another cluster than a named member.
                let has_same_archive = matches!(target, QueryTarget::Node(_))
                    || endpoints.flag_leads_to_node(global)
                    || !matches!(self.explicit_archive_settings(), Ok(None));
                match target.ask::<_, ArchiveState>(STANDING, &(), ARCHIVE_QUERY_TIMEOUT).await {
                    Ok(_) => return Ok(ArchiveSource::Member(target)),
                    Err(failure) if !has_same_archive => return Err(failure),
                    Err(failure) if failure.exit() == Kind::UNREACHABLE.exit() => failure,
                    Err(failure) => return Err(failure),
                }
            }
            Err(failure) if endpoints.remote_cluster(global).is_err() => return Err(failure),
            Err(failure) => failure,
        };

        // No member has answered. Without archive settings, only a server at the default endpoint
        // is left to try.
        let Some(settings) = self.find_archive_settings(global)? else {
            if endpoints.has_flags() || probe_default_endpoint(global).is_none() {
                return Err(failure);
            }
            return endpoints.read_target(global).map(ArchiveSource::Member);
        };
        print_error("note: no member answers, so this is the archive alone; --endpoints names one");
        Ok(ArchiveSource::Archive(settings))
    }
}

/// Sends the query `name`, which reads the archive or a key's history, to a member with the timeout
/// `limit`. Returns the answer, and which member gave it.
pub(crate) async fn query_member<A: DeserializeOwned>(
    target: &QueryTarget,
    name: &str,
    arguments: &impl Serialize,
    limit: Duration,
) -> Result<(A, Option<PingResponse>), Failure> {
    let (answer, asked) = target.ask_named::<_, Result<A, Error>>(name, arguments, limit).await?;
    Ok((answer?, Some(asked)))
}

/// Opens an archive. Its reads are counted in `progress`, and stop if the command is interrupted.
pub(crate) fn open_archive(settings: &Settings, progress: &Progress) -> Result<Archive, Error> {
    let (counters, stop) = progress.share("Reading the archive");
    let mut archive = Archive::open(settings, stop)?;
    archive.progress = counters.map(Arc::clone);
    Ok(archive)
}

/// Chooses the directory for temporary files, which are as large as a store. `/var/tmp` is
/// preferred, because `/tmp` is often in memory.
pub(crate) fn scratch_directory() -> Scratch {
    let large = PathBuf::from("/var/tmp");
    let is_usable = env::var_os("TMPDIR").is_none() && large.is_dir();
    Scratch { directory: if is_usable { large } else { env::temp_dir() }, reserve: 0 }
}
