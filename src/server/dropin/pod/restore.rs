//! Bootstraps the cluster of a StatefulSet from its archive, at most once.
//!
//! No volume may remember an earlier restore, so the archive does: the id of the new cluster
//! follows from the StatefulSet's UID and the wanted point, and names the timeline that it writes.

use std::io::Seek as _;

use tokio_util::sync::CancellationToken;

use super::variables::Pod;
use crate::dropin::settings::Settings;
use crate::errors::{Kind, Report, disk};
use crate::member::{Origin, create_from, open_blocking};
use kat_archive::{Archive, Scratch, Wanted};
use kat_core::store::ImportAs;

/// Creates the only member of a new cluster with a state of the archive.
pub(super) async fn create(
    settings: &Settings,
    pod: &Pod,
    (wanted, text): &(Wanted, String),
) -> Result<(), Report> {
    let (data_dir, wanted) = (settings.data_dir.clone(), wanted.clone());
    let archive = settings.upkeep.settings.archive.clone().expect("the variables were checked");
    let token = format!("{} {text}", pod.api.uid());
    let Origin { identity, genesis, .. } = Origin::alone(&settings.name, pod.set.urls(0), &token);
    let stop = CancellationToken::new();
    let _guard = stop.clone().drop_guard();
    tracing::info!(event = "restore_started", point = text, "restoring from the archive");
    let restored = open_blocking(move || {
        let archive = Archive::open(&archive.in_data_dir(&data_dir), stop)?;
        let all = archive.timelines()?;
        if all.iter().any(|timeline| timeline.cluster() == Some(identity.cluster.0)) {
            return Err(restored_before());
        }
        let point = wanted.find(&archive, &all).map_err(with_choices)?;
        if let Some(revision) = point.lost_until {
            tracing::warn!(revision, "the old cluster had a later revision, which no object holds");
        }
        let failed = |why| disk("write into", &data_dir, &why);
        let mut file = tempfile::tempfile_in(&data_dir).map_err(failed)?;
        let scratch = Scratch { directory: data_dir.clone(), reserve: 0 };
        let restored = kat_archive::restore(&archive, &all, point, &scratch, &mut file)?;
        file.rewind().map_err(failed)?;
        let (revisions_skipped, changes) = (0, Vec::new());
        let import =
            ImportAs::NewCluster { genesis, revisions_skipped, changes, keeps_alarms: false };
        create_from(&data_dir, identity, file, &import).map(|_| restored)
    });
    let kat_archive::Restored { timeline, revision, keys, .. } = restored.await?;
    tracing::info!(event = "restore_finished", timeline, revision, keys, "restored a new cluster");
    Ok(())
}

fn with_choices(error: kat_archive::Error) -> Report {
    let report = Report::from(error);
    let forms = "KAT_RESTORE takes latest, a time or a revision, and then perhaps `in TIMELINE`";
    Report { fix: format!("{}\n{forms}", report.fix), ..report }
}

fn restored_before() -> Report {
    let what = "no pod has data, and this StatefulSet has restored that point before";
    let fix = "check its volumes. To restore again, name another point in KAT_RESTORE, or delete \
               the StatefulSet and install it again";
    Kind::OLD_CLUSTER.report(what, fix)
}
