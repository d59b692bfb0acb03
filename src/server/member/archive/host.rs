//! [`MemberHost`]: the machine of the archive's writer, which shares a disk with the member.

use std::io;
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::system::uname;

use crate::data_dir::{Need, Room};
use crate::member::repair::Repairs;
use kat_archive::{Host, Site, Work};
use kat_core::replica::{Clock, SystemClock};

pub(in crate::member) struct MemberHost {
    room: Room,
    pub(super) site: Site,
}

impl MemberHost {
    pub(in crate::member) fn new(repairs: &Repairs) -> MemberHost {
        let peer_urls = repairs.setup().peer_urls.clone();
        let mut machine = uname().nodename().to_string_lossy().into_owned();
        if peer_urls.is_empty() {
            // All stores that are always alone have the same peer URL.
            machine += &repairs.data_dir().to_string_lossy();
        }
        MemberHost { room: repairs.room().clone(), site: Site { peer_urls, machine } }
    }
}

impl Clock for MemberHost {
    fn now(&self) -> Duration {
        SystemClock.now()
    }

    fn time(&self) -> Duration {
        SystemClock.time()
    }
}

impl Host for MemberHost {
    fn spawn(&self, name: &str, work: Work) -> io::Result<Option<JoinHandle<()>>> {
        SystemClock.spawn(name, work)
    }

    fn member_bytes(&self) -> Option<u64> {
        Some(self.room.own_bytes())
    }

    fn make_room(&self, needed: u64) {
        self.room.make(Need::Margin, needed);
    }
}
