//! [`DataDirHost`]: the data directory and the process of a member, for its repairs and scrubs.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use async_trait::async_trait;
use jiff::Timestamp;
use parking_lot::Mutex;

use super::files;
use crate::data_dir::{
    DataDir, Kept, MemberDir, MemberFile, Need, Room, is_mount_point, member_exists, size_on_disk,
};
use crate::errors::{Kind, Report, disk, quoted};
use crate::member::member::{create, open_engines_read_only, store_generations};
use crate::member::origin::Origin;
use crate::member::scrub;
use crate::process::can_restart;
use kat_core::engine::{Cause, Generations as _, Panic, ScrubError, pinned, room_to_keep, synced};
use kat_core::replica::{Clock, Engines, Identity, Replica, ScrubResult, SystemClock};
use kat_core::store::ScrubMark;
use kat_core::tasks::spawn_blocking;
use kat_proto::units::size;
use kat_upkeep::{Files, Host, MemberPath};
use kat_wire::api::Transport;

pub(super) struct DataDirHost {
    data_dir: DataDir,
    member_dir: MemberDir,
    room: Room,
    owns_process: bool,
    /// The result of [`member_and_log_exist`] at startup: whether there was a member, and a raft
    /// log.
    contents: [bool; 2],
    /// Held while [`MemberPath::Pending`] is written. The panic hook and the task that waits for a
    /// crash both write it, and would rename the same temporary file.
    pending: Mutex<()>,
}

/// Returns whether a data directory has a member, and whether it has a raft log.
fn member_and_log_exist(data_dir: &DataDir) -> [bool; 2] {
    [member_exists(data_dir) == Ok(true), data_dir.member().file(MemberFile::Log).exists()]
}

fn name_of_time(time: Timestamp) -> String {
    time.strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// Writes and syncs an anonymous file in `directory`.
fn probe_write(directory: &Path) -> io::Result<()> {
    let inside = pinned::inside(directory)?;
    let mut file = tempfile::tempfile_in(&*inside).map_err(|why| inside.explain(why))?;
    file.write_all(&[0; 512])?;

    // The sync reports a disk that fails. Nothing depends on the file, so no power cut can show
    // that the sync is missing.
    synced::sync_data(&file)
}

#[async_trait]
impl Host for DataDirHost {
    fn clock(&self) -> &dyn Clock {
        &SystemClock
    }

    fn can_restart(&self) -> bool {
        !self.owns_process || can_restart()
    }

    async fn run(&self, work: Box<dyn FnOnce() + Send>) -> Result<(), Panic> {
        spawn_blocking(work).await.map_err(|why| match why.try_into_panic() {
            Ok(payload) => Panic::of(&*payload),
            Err(cancelled) => Cause::Other.with(cancelled),
        })
    }

    async fn scrub(
        &self,
        replica: Replica,
        mark: Option<ScrubMark>,
        done: Arc<AtomicU64>,
    ) -> ScrubResult {
        let read = scrub::run_throttled_scrub(replica, mark, done).await;
        read.unwrap_or_else(|why| ScrubResult {
            store: Some(ScrubError::Unread(why)),
            ..<_>::default()
        })
    }

    fn path(&self, place: MemberPath) -> PathBuf {
        files::resolve_member_path(&self.data_dir, place)
    }

    fn exists(&self, place: MemberPath) -> bool {
        self.path(place).exists()
    }

    fn load(&self, file: MemberPath) -> io::Result<Vec<u8>> {
        files::read_state_file(&self.path(file))
    }

    fn save(&self, file: MemberPath, content: Option<&[u8]>) -> Result<(), Report> {
        let path = self.path(file);
        let Some(content) = content else { return files::remove_state_file(&path) };

        // A member with an empty data directory records its repair before it is created.
        if file == MemberPath::Repairs
            && let Some(parent) = path.parent()
        {
            synced::create_dir_all(parent).map_err(|why| disk("write", &path, &why))?;
        }

        let _writing = if file == MemberPath::Pending { Some(self.pending.lock()) } else { None };
        files::write_state_file(&path, content)
    }

    /// Fails if the data directory has changed since startup. If a member's files have appeared, as
    /// after a late volume mount, the error makes the member restart, which is safe because it has
    /// served no client yet.
    fn check_unchanged(&self) -> Result<(), Report> {
        let pinned = pinned::check(&self.member_dir);
        let has_changed = pinned.is_err() || self.contents < member_and_log_exist(&self.data_dir);
        if has_changed && member_exists(&self.data_dir)? {
            let what =
                format!("the files of a member have appeared in {}", self.data_dir.display());
            tracing::warn!(event = "directory_changed", "{what}");
            return Err(Kind::REPAIR_DUE.report(what, "start it again"));
        }
        pinned.map_err(|changed| Report::from(&changed))
    }

    fn check_writable(&self, files: Files) -> Result<(), Report> {
        let store_parent = self.store_parent_dir().to_owned();
        let records_dir = self.path(MemberPath::Repairs).with_file_name("");
        let mut directories = self.list_directories(Files::Member);
        directories.extend([store_parent, records_dir]);
        for directory in directories.iter().filter(|directory| directory.is_dir()) {
            probe_write(directory).map_err(|why| disk("write into", directory, &why))?;
        }

        let parts = self.list_directories(files);
        if let Some(part) = parts.iter().find(|part| !part.is_symlink() && is_mount_point(part)) {
            let what = format!("{} is a mount point, which a repair cannot move", part.display());
            return Err(Kind::FOREIGN_FILES.report(what, "mount the volume at the data directory"));
        }
        Ok(())
    }

    fn check_room(&self, bytes: u64, spare: Option<Files>) -> Result<(), Report> {
        let spare = spare.map(|files| self.list_directories(files)).unwrap_or_default();
        if bytes <= Transport::largest_snapshot(self.room.available_bytes(Need::NewStore(&spare))) {
            return Ok(());
        }

        let why = format!(
            "a new store takes {} and a margin of 4MiB to 64MiB; {} are free",
            size(bytes),
            size(self.room.free_bytes())
        );
        let fix = "free space on that file system, and start the member if it is down";
        Err(Kind::NO_SPACE.report("the disk has no room to repair the store", fix).because(why))
    }

    fn make_room(&self, bytes: u64, spare: Option<Files>) -> Result<(), Report> {
        // The check comes first, so that no file is deleted for a repair that cannot fit anyway.
        self.check_room(bytes, spare)?;
        let spare = spare.map(|files| self.list_directories(files)).unwrap_or_default();
        self.room.make(Need::NewStore(&spare), Transport::space_for_snapshot(bytes));
        self.check_room(bytes, None)
    }

    fn inspect(&self) -> Result<Engines, Report> {
        open_engines_read_only(&self.member_dir)
    }

    fn set_aside(&self, files: Files, began: i64) -> Result<Option<PathBuf>, Report> {
        let time = name_of_time(Timestamp::from_second(began).unwrap_or_default());
        let kept = self.data_dir.set_aside(Kept::Damaged, &time, &self.list_directories(files));
        let kept = kept.map_err(|why| disk("move the damaged files in", &self.member_dir, &why))?;

        // The kept files must leave room for a snapshot and a backup.
        self.room.delete_expired();
        self.room.make(Need::Margin, room_to_keep(size_on_disk(&kept)));
        Ok(kept.exists().then(|| kept.to_path_buf()))
    }

    fn keep_new_cluster(&self) -> Result<(), Report> {
        let moved = self.set_aside_new_cluster();
        moved.map_err(|why| disk("move the new cluster's files in", &self.member_dir, &why))
    }

    fn keep_removed_member(&self) -> Result<(), Report> {
        let kept = self.data_dir.set_aside(Kept::Removed, "", &[self.member_dir.to_path_buf()]);
        kept.map(drop).map_err(|why| disk("move aside", &self.member_dir, &why))
    }

    fn create(&self, Identity { cluster, member }: Identity) -> Result<(), Report> {
        create(&self.data_dir, &Origin::joined(member, cluster))
    }
}

impl DataDirHost {
    pub(super) fn new(data_dir: &DataDir, room: Room, owns_process: bool) -> DataDirHost {
        let member_dir = data_dir.member();
        let contents = member_and_log_exist(data_dir);
        DataDirHost {
            data_dir: data_dir.clone(),
            member_dir,
            room,
            owns_process,
            contents,
            pending: <_>::default(),
        }
    }

    /// Lists the directories that `files` selects. The log is first, so that a crash between two
    /// moves does not leave a member that seems to lack only its store.
    fn list_directories(&self, files: Files) -> Vec<PathBuf> {
        if let Files::Store(generation) = files {
            return vec![store_generations(&self.member_dir).place(generation).into()];
        }
        let log = (files == Files::Member).then(|| self.path(MemberPath::Log));
        log.into_iter().chain(self.member_dir.stores()).collect()
    }

    /// Returns the member directory, or the data directory if there is no member directory yet. A
    /// new store would be on the returned directory's file system.
    fn store_parent_dir(&self) -> &Path {
        if self.member_dir.is_dir() { &self.member_dir } else { &self.data_dir }
    }

    /// Moves the raft log and the store into `member/new-cluster-TIME`, when this member has
    /// bootstrapped a new cluster and its previous cluster turns out to exist still. The files are
    /// kept even if disk space is short, because they are the only copy. May be repeated after a
    /// crash, and overwrites nothing.
    fn set_aside_new_cluster(&self) -> io::Result<()> {
        // The time at which the old cluster made contact is the same for each attempt.
        let called = fs::metadata(self.path(MemberPath::OldCluster))?.modified()?;
        let time = name_of_time(Timestamp::try_from(called).unwrap_or_default());

        let mut parts = self.list_directories(Files::Member);
        parts.retain(|part| part.exists());
        if self.data_dir.kept_dir(Kept::NewCluster, &time).exists() {
            // These files are of an interrupted attempt to create the new member, which never ran.
            return parts.into_iter().try_for_each(pinned::remove_dir_all);
        }

        // The sampled revisions are not those of the old cluster.
        parts.push(self.member_dir.file(MemberFile::RevisionTimes));
        let kept = self.data_dir.set_aside(Kept::NewCluster, &time, &parts)?;

        let path = kept.display().to_string();
        let hint = format!("kat-agent snapshot save FILE --data-dir {}", quoted(&kept));
        let text = "kept the store of the new cluster; the old cluster does not get its writes";
        tracing::warn!(event = "new_cluster_kept", path, hint, "{text}");
        Ok(())
    }
}
