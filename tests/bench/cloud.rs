//! Emulates the volumes and the network of a cloud. It takes root, loop devices and libfuse3-dev.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tempfile::TempDir;

/// The limits of a volume, and the distance between members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cloud {
    write_micros: u64,
    iops: u64,
    bytes_per_second: u64,
    round_trip_micros: u64,
    /// The bandwidth of each connection between members, if it is limited.
    link_bytes_per_second: Option<u32>,
}

pub(crate) const ZONES: Cloud = Cloud {
    write_micros: 1000,
    iops: 3000,
    bytes_per_second: 125_000_000,
    round_trip_micros: 1500,
    link_bytes_per_second: None,
};
pub(crate) const CHEAP: Cloud = Cloud {
    write_micros: 4000,
    iops: 500,
    bytes_per_second: 60_000_000,
    round_trip_micros: 1000,
    ..ZONES
};
pub(crate) const REGIONS: Cloud = Cloud { round_trip_micros: 30_000, ..ZONES };
pub(crate) const GIGABIT: Cloud = Cloud { link_bytes_per_second: Some(125_000_000), ..ZONES };

/// A mounted volume, whose bytes are in memory.
pub(crate) struct Volume(TempDir);

/// Blocks this thread.
pub(crate) fn pause_until(due: Instant) {
    thread::sleep(due.saturating_duration_since(Instant::now()));
}

impl Cloud {
    /// Mounts a volume with ext4, or with the file system that the command `KAT_MKFS` creates.
    pub(crate) fn volume(self, programs: &Path) -> Result<Volume> {
        let volume = Volume(tempfile::tempdir_in("/dev/shm")?);
        let Cloud { write_micros, iops, bytes_per_second, .. } = self;
        let (program, sources) = (programs.join("volume"), env!("CARGO_MANIFEST_DIR"));
        let program = program.display();
        volume.run(&format!(
            "[ -e '{program}' ] || cc -O2 -o '{program}' '{sources}/tests/bench/volume.c' -lfuse3
            mkdir fuse files && truncate -s 8G image
            ${{KAT_MKFS:-mkfs.ext4 -E lazy_itable_init=0,lazy_journal_init=0}} -q image
            '{program}' image fuse {write_micros} {iops} {bytes_per_second}
            mount -o loop fuse/device files"
        ))?;
        Ok(volume)
    }

    /// Forwards the connections of one port to another with a delay, until the bench ends.
    pub(crate) fn forward(self, from: u16, to: u16) -> Result<()> {
        let listener = TcpListener::bind(("127.0.0.1", from))?;
        let connect = move |near: TcpStream| {
            let far = TcpStream::connect(("127.0.0.1", to))?;
            self.delay(near.try_clone()?, far.try_clone()?)?;
            self.delay(far, near)
        };
        // A member that is down refuses the connection.
        thread::spawn(move || listener.incoming().flatten().for_each(|near| drop(connect(near))));
        Ok(())
    }

    /// With threads, because the timers of tokio round up to a millisecond.
    fn delay(self, mut from: TcpStream, mut to: TcpStream) -> Result<()> {
        to.set_nodelay(true)?;
        let queued_max = if self.link_bytes_per_second.is_some() { 16 } else { 4096 };
        let (sender, packets) = mpsc::sync_channel(queued_max);
        let one_way = Duration::from_micros(self.round_trip_micros / 2);
        thread::spawn(move || {
            let mut buffer = vec![0; 256 << 10];
            while let Ok(count @ 1..) = from.read(&mut buffer)
                && sender.send((Instant::now() + one_way, buffer[..count].to_vec())).is_ok()
            {
            }
        });
        thread::spawn(move || {
            let mut arrival = Instant::now();
            let sent = packets.into_iter().try_for_each(|(due, bytes): (Instant, Vec<u8>)| {
                let seconds = |rate| bytes.len() as f64 / f64::from(rate);
                let on_link =
                    Duration::from_secs_f64(self.link_bytes_per_second.map_or(0.0, seconds));
                arrival = arrival.max(due) + on_link;
                pause_until(arrival);
                to.write_all(&bytes)
            });
            sent.and(to.shutdown(Shutdown::Both))
        });
        Ok(())
    }
}

impl Volume {
    /// The root of its file system.
    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("files")
    }

    /// Lets its loop device take several requests at a time.
    pub(crate) fn overlap_requests(&self) -> Result<()> {
        self.run(r#"losetup --direct-io=on "$(findmnt --noheadings --output SOURCE files)""#)
    }

    /// The writes that it has received.
    pub(crate) fn writes(&self) -> Result<u64> {
        Ok(self.0.path().join("fuse/writes").metadata()?.len())
    }

    fn run(&self, script: &str) -> Result<()> {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.0).output()?;
        let why = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "a volume takes root and libfuse3-dev: {}", why.trim());
        Ok(())
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.run("umount files || :; umount --lazy fuse").ok();
    }
}
