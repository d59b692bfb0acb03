//! [`Member`]: one member of an etcd cluster, created once and opened at every start.
//!
//! A new member is written into another directory and renamed when it is complete, so
//! that a crash leaves either no member or a whole one. Its name and client URLs are
//! proposed to the cluster when it starts; until then the member list has no name for
//! it, as in etcd.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::data_dir::{MEMBER, NEW_MEMBER, make_private};
use super::origin::Origin;
use super::{stock, versions};
use crate::agent::errors::{Kind, Report, damage, damaged, disk, newer};
use crate::api::{self, Api, ClientTls, Exclusion, Transport, TransportOptions};
use crate::engine::{self, Damage, Rocks, RocksGenerations};
use crate::ids::{ClusterId, MemberId};
use crate::proto::kat::log::MemberAttributes;
use crate::replica::{
    Engines, Failure, FoundError, Identity, LOG_FAMILIES, Options, Replica, Running, SystemClock,
    Unavailable, Unusable, found, found_from, rename_cluster, start,
};
use crate::store::{self, Caller, ImportAs, ImportError, Imported, Request};

/// The directory of the raft log, below [`MEMBER`].
pub(super) const LOG: &str = "log";
/// The directory of the store, below [`MEMBER`].
pub(super) const STATE: &str = "state";
/// A file that every RocksDB database has.
const ENGINE_FILE: &str = "CURRENT";

const LOG_ENGINE: engine::Options = engine::Options { families: LOG_FAMILIES, wal: true };

/// The pause before a member proposes its name again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// How long a removed member continues to run, as in etcd.
const LEAVE_AFTER: Duration = Duration::from_secs(1);

/// A running member.
pub(crate) struct Member {
    running: Running,
    replica: Replica,
    peers: Transport,
    api: Api,
}

/// Creates a member without keys.
pub(crate) fn create(data_dir: &Path, origin: &Origin) -> Result<(), Report> {
    write_new(data_dir, |engines| {
        found(engines, origin.identity, &origin.genesis).map_err(|why| damage(&why))
    })
}

/// Creates a member of a new cluster, whose store is made of a snapshot.
pub(crate) fn create_from(
    data_dir: &Path,
    identity: Identity,
    file: impl Read + Seek,
    import_as: &ImportAs,
) -> Result<Imported, Report> {
    write_new(data_dir, |engines| {
        found_from(engines, identity, file, import_as).map_err(Report::from)
    })
}

impl From<FoundError> for Report {
    fn from(why: FoundError) -> Report {
        match why {
            FoundError::Engine(why) => damage(&why),
            FoundError::Snapshot(ImportError::Newer(version)) => newer("the snapshot", &version),
            FoundError::Snapshot(ImportError::Damaged(why)) => {
                let fix = "use another snapshot: nothing was changed";
                Kind::BAD_SNAPSHOT.report("no store can be made of the snapshot", fix).because(why)
            }
        }
    }
}

/// Writes a member into a new directory, and moves it into place.
///
/// What an interrupted attempt has left is removed: it has never served a client.
fn write_new<T>(
    data_dir: &Path,
    write: impl FnOnce(&Engines) -> Result<T, Report>,
) -> Result<T, Report> {
    let place = data_dir.join(NEW_MEMBER);
    if place.exists() {
        fs::remove_dir_all(&place).map_err(|why| disk("remove", &place, &why))?;
    }
    let written = write_member(&place, write)?;
    let move_into_place = || {
        fs::rename(&place, data_dir.join(MEMBER))?;
        File::open(data_dir)?.sync_all()
    };
    move_into_place().map_err(|why| disk("move into place", &place, &why))?;
    Ok(written)
}

/// Writes the log and the store of a member into a new directory.
pub(super) fn write_member<T>(
    place: &Path,
    write: impl FnOnce(&Engines) -> Result<T, Report>,
) -> Result<T, Report> {
    make_private(place)?;
    let written = write(&engines(place)?)?;
    let synced = File::open(place).and_then(|directory| directory.sync_all());
    synced.map_err(|why| disk("write", place, &why))?;
    Ok(written)
}

/// Prepares the connections of a member to others. Before the member is opened, other
/// members can be asked for their cluster. The connections come from the local address, if
/// there is one.
pub(crate) fn transport(
    tls: Option<ClientTls>,
    local: Option<IpAddr>,
) -> Result<Transport, Report> {
    Transport::new(TransportOptions { tls, local }).map_err(|why| {
        Kind::IO
            .report("the connections to other members need a thread", "start again")
            .because(why)
    })
}

/// Opens the storage engines below a directory, and creates them if they do not exist.
pub(super) fn engines(place: &Path) -> Result<Engines, Report> {
    let log = Rocks::open(&place.join(LOG), LOG_ENGINE).map_err(|why| damage(&why))?;
    let states = RocksGenerations::new(place.to_owned(), STATE, store::ENGINE);
    Ok(Engines { log: Arc::new(log), states: Arc::new(states) })
}

impl Member {
    /// Opens the member of a data directory and starts its threads. It has no connections to
    /// other members yet. This blocks. The caller holds the lock of the directory.
    pub(crate) fn open(
        data_dir: &Path,
        options: &Options,
        api: api::Options,
        peers: Transport,
    ) -> Result<Member, Report> {
        let place = data_dir.join(MEMBER);
        check_files(&place)?;
        let engines = engines(&place)?;
        let running = start(engines, Arc::new(SystemClock), Arc::new(peers.clone()), options)
            .map_err(|why| unusable(&place, &why))?;
        let replica = running.replica();
        let api = Api::new(replica.clone(), peers.clone(), api);
        Ok(Member { running, replica, peers, api })
    }

    /// Gives the cluster of a member that does not run another id: its other members cannot
    /// connect any more. This blocks.
    pub(crate) fn rename_cluster(data_dir: &Path, cluster: ClusterId) -> Result<(), Report> {
        let place = data_dir.join(MEMBER);
        rename_cluster(&engines(&place)?, cluster).map_err(|why| unusable(&place, &why))
    }

    /// Connects the member to the others, from now on.
    pub(crate) fn connect(&self) {
        self.peers.attach(self.replica.clone());
    }

    pub(crate) fn api(&self) -> &Api {
        &self.api
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    pub(crate) fn peers(&self) -> &Transport {
        &self.peers
    }

    pub(crate) fn id(&self) -> MemberId {
        self.replica.identity().member
    }

    /// Waits for a raft leader, and publishes the name and the client URLs of this member
    /// to the cluster. Returns when linearizable reads work.
    pub(crate) async fn publish(&self, name: &str, client_urls: &[String]) -> Result<(), Report> {
        loop {
            match self.try_publish(name, client_urls).await {
                Ok(()) => return Ok(()),
                Err(Failure::Unavailable(Unavailable::Stopped)) => {
                    return Err(Kind::STORE.report("the store stopped", "read its log"));
                }
                Err(Failure::Unavailable(why)) => {
                    tracing::debug!(%why, "cannot publish the member yet");
                }
                Err(why) => {
                    let fix = "look at the store's alarms and members";
                    let what = "the store does not take this member's name";
                    return Err(Kind::STORE.report(what, fix).because(why));
                }
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Returns when the member was removed from its cluster, after a pause in which the
    /// other members learn of it. They tell a member that has not received its removal.
    ///
    /// # Errors
    /// They refuse this process, because of the data directory that it has.
    pub(crate) async fn removed(&self) -> Result<(), Exclusion> {
        let why = tokio::select! {
            () = self.replica.removed() => Exclusion::Removed,
            why = self.peers.excluded() => why,
        };
        if why != Exclusion::Removed {
            return Err(why);
        }
        tracing::warn!("this member was removed from its cluster: it ends soon");
        tokio::time::sleep(LEAVE_AFTER).await;
        Ok(())
    }

    async fn try_publish(&self, name: &str, client_urls: &[String]) -> Result<(), Failure> {
        let replica = &self.replica;
        replica.ready().await?;
        let me = self.id().0;
        let row = replica.reader().members().into_iter().find(|member| member.id == me);
        // A new member has not received the store yet. A proposal would be in that store, and
        // its caller would learn nothing of it.
        let row = row.ok_or(Unavailable::NotProposed)?;
        if row.name != name || row.client_ur_ls != client_urls {
            let attributes = MemberAttributes {
                member: me,
                name: name.to_owned(),
                client_urls: client_urls.to_vec(),
            };
            let request = Request::MemberAttributes(attributes);
            replica.propose(&Caller::default(), request).await?;
        }
        // Later the raft leader changes it in `versions.rs`.
        if replica.reader().cluster_version().is_none() {
            if !replica.status().is_leader {
                return Err(Unavailable::TimedOut.into());
            }
            versions::update(replica, &self.peers).await?;
        }
        Ok(replica.linearize().await?)
    }

    /// Stops the threads and flushes all data to disk.
    pub(crate) async fn stop(self) {
        let Member { running, replica, peers, api } = self;
        let begin = Instant::now();
        peers.stop().await;
        drop((replica, peers, api));
        if tokio::task::spawn_blocking(move || running.stop()).await.is_err() {
            tracing::warn!("the store did not stop in order");
        }
        tracing::debug!(took = ?begin.elapsed(), "the store is on disk");
    }
}

pub(super) fn unusable(place: &Path, why: &Unusable) -> Report {
    match why {
        Unusable::Damaged(why) => damage(&Damage::Io(format!("{}: {why}", place.display()))),
        Unusable::Newer(version) => newer(place.display(), version),
    }
}

/// Checks that a directory holds a member of kat, and changes nothing in it.
pub(super) fn check_files(place: &Path) -> Result<(), Report> {
    stock::refuse(place)?;
    require_file(&place.join(LOG).join(ENGINE_FILE))
}

fn require_file(path: &Path) -> Result<(), Report> {
    match path.try_exists() {
        Ok(true) => Ok(()),
        Ok(false) => Err(damaged(format!("{} is missing", path.display()))),
        Err(why) => Err(disk("read", path, &why)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::stopped::tests::options;
    use super::*;

    #[test]
    fn what_an_unfinished_snapshot_has_left_is_removed_before_the_store_is_opened() {
        let folder = tempfile::tempdir().unwrap();
        create(folder.path(), &Origin::alone("a", vec!["http://a:1".into()], "t")).unwrap();
        let place = folder.path().join(MEMBER);
        let half_made = place.join("state.7").join("000004.sst");
        fs::create_dir(half_made.parent().unwrap()).unwrap();
        fs::write(&half_made, "all the space of the disk").unwrap();
        // As on a full disk, the store cannot be opened.
        fs::write(place.join(STATE).join(ENGINE_FILE), "").unwrap();
        let peers = transport(None, None).unwrap();
        let opened = Member::open(folder.path(), &options(), api::Options::default(), peers);
        assert!(opened.is_err() && !half_made.exists());
    }
}
