//! The commands that read an archive without a cluster, and `kat-agent archive keygen`.

use std::env;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;

use crate::backup::partial::{Partial, cannot_write};
use crate::backup::progress::Progress;
use kat_archive::history::{Arguments, Report as History};
use kat_archive::verify::Verified;
use kat_archive::{
    Archive, Key, Past, Point, Restored, Scratch, Settings, Timeline, Wanted, files, restore,
};
use kat_proto::kat::archive::Row;
use kat_server::errors::{Failure, Kind, Report, quoted};
use kat_server::member::archive::Standing;

/// The state that a time or a revision selects.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Chosen {
    pub(crate) timeline: String,
    pub(crate) revision: i64,
    pub(crate) millis: Option<i64>,
    pub(crate) exact: bool,
    pub(crate) has_ca: bool,
}

/// The CA and the revocations of a timeline, and of each later one.
pub(crate) type Certificates = Vec<Vec<Row>>;

/// A snapshot in a temporary file, with the certificates of its archive.
pub(crate) struct Fetched {
    pub(crate) chosen: Chosen,
    pub(crate) file: File,
    pub(crate) certificates: Certificates,
}

impl Chosen {
    fn of(point: Point<'_>) -> Chosen {
        let Point { timeline, revision, millis, is_exact } = point;
        Chosen {
            timeline: timeline.name.to_string(),
            revision,
            millis,
            exact: is_exact,
            has_ca: timeline.has_files(),
        }
    }
}

fn open(settings: &Settings, progress: &Progress) -> Result<Archive, Failure> {
    let (counters, stop) = progress.share("Reading the archive");
    let mut archive = Archive::open(settings, stop)?;
    archive.progress = counters.map(Arc::clone);
    Ok(archive)
}

/// `/tmp` is often in memory, and a base is as large as a store.
fn temporary() -> Scratch {
    let large =
        Some(PathBuf::from("/var/tmp")).filter(|it| env::var_os("TMPDIR").is_none() && it.is_dir());
    Scratch { directory: large.unwrap_or_else(env::temp_dir), reserve: 0 }
}

/// Describes an archive, with the reason if its newest state cannot be restored.
pub(crate) fn standing(settings: &Settings, timeline: Option<String>) -> Result<Standing, Failure> {
    let archive = open(settings, &Progress::default())?;
    let (all, wanted) = (archive.timelines()?, Wanted { moment: None, timeline });
    let own = wanted.timelines(&archive, &all)?[0];
    let access = if settings.key == Key::Unset { Ok(()) } else { archive.check_access(own) };
    let problem = wanted.find(&archive, &all).err().or(access.err());
    let others = all.iter().filter(|it| it.name != own.name).map(Timeline::summary).collect();
    let (url, summary) = (settings.location.to_string(), Some(own.summary()));
    Ok(Standing {
        url,
        is_whole: problem.is_none(),
        problem,
        summary,
        others,
        ..Standing::default()
    })
}

pub(crate) fn verify(
    settings: &Settings,
    wanted: &Wanted,
    all: bool,
    progress: &Progress,
) -> Result<Verified, Failure> {
    Ok(kat_archive::verify::alone(&open(settings, progress)?, wanted, &temporary(), all)?)
}

pub(crate) fn history(
    settings: &Settings,
    timeline: Option<String>,
    arguments: &Arguments,
) -> Result<History, Failure> {
    let past = Past::of_archive(open(settings, &Progress::default())?, timeline, temporary())?;
    Ok(kat_archive::history::history(&past, arguments)?)
}

/// Restores to a new file, which gets its name when it is whole. Without one, it only chooses.
pub(crate) fn restore_to(
    settings: &Settings,
    wanted: &Wanted,
    path: Option<&Path>,
    progress: &Progress,
) -> Result<(Chosen, Option<Restored>), Failure> {
    let partial = path.map(begin).transpose()?;
    let archive = open(settings, progress)?;
    let all = archive.timelines()?;
    let point = wanted.find(&archive, &all)?;
    let Some((partial, path)) = partial.zip(path) else {
        return Ok(archive.check_access(point.timeline).map(|()| (Chosen::of(point), None))?);
    };
    let directory = path.parent().filter(|it| *it != Path::new("")).unwrap_or(Path::new("."));
    let scratch = Scratch { directory: directory.to_owned(), reserve: 0 };
    let restored = restore(&archive, &all, point, &scratch, &mut partial.file())?;
    publish(partial, path)?;
    Ok((Chosen::of(point), Some(restored)))
}

/// Restores to a temporary file, for `kat-agent snapshot restore`.
pub(crate) fn fetch(
    settings: &Settings,
    wanted: &Wanted,
    progress: &Progress,
) -> Result<Fetched, Failure> {
    let (archive, scratch) = (open(settings, progress)?, temporary());
    let all = archive.timelines()?;
    let point = wanted.find(&archive, &all)?;
    let certificates = files(&archive, &all, point.timeline)?;
    let file = tempfile::tempfile_in(&scratch.directory)
        .map_err(|why| cannot_write(&scratch.directory, &why))?;
    restore(&archive, &all, point, &scratch, &mut &file)?;
    Ok(Fetched { chosen: Chosen::of(point), file, certificates })
}

/// Writes a new key, which only this user can read.
pub(crate) fn write_key(path: &Path) -> Result<(), Report> {
    let key = kat_archive::new_key().expect("the program has the archive");
    let partial = begin(path)?;
    partial.file().write_all(key.as_bytes()).map_err(|why| cannot_write(path, &why))?;
    publish(partial, path)
}

fn begin(path: &Path) -> Result<Partial, Report> {
    if path == Path::new("-") {
        return Err(Report::usage("this cannot be written to standard output", "name a file"));
    }
    if path.symlink_metadata().is_ok() {
        let what = format!("{} exists already", quoted(path));
        return Err(Kind::FILE_EXISTS.report(what, "name another file, or move that one away"));
    }
    let mut name = path.as_os_str().to_owned();
    name.push(".partial");
    Partial::create(name.into()).map_err(|why| cannot_write(path, &why))
}

fn publish(partial: Partial, path: &Path) -> Result<(), Report> {
    let published: io::Result<()> = partial.file().sync_all().and_then(|()| partial.publish(path));
    published.map_err(|why| cannot_write(path, &why))
}
