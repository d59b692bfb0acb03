//! Power cuts and a full disk under writes, on ext4 in an image file. Mounting it takes root.
//!
//! A cut keeps what the kernel has sent to the device, and loses the page cache: the image is
//! copied while it is mounted, and the copy is mounted in its place. Procedures lose their power on
//! a `VolatileDisk`, in `power_cuts.rs` of each area and in `migration/crashes.rs`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::{join, join_all};

use crate::support::disk::{CrashingDisk, noise};
use crate::support::network::PROGRAMS;
use crate::support::process::Folder;
use crate::support::server::{Builder, Program, Server, connect, value};
use crate::support::skip::skip;
use crate::support::wait::{block_on, until, until_async};

const WRITERS: usize = 4;
/// Writes before each cut: from hardly any to several segments of the log. The last rounds have
/// small values, whose syncs replace zeros.
const WRITES: [usize; 9] = [1, 300, 30, 500, 5, 250, 1, 70, 1200];

/// The steps from the allocation of a new segment to the syncs that follow its second allocation:
/// allocate, zeros, sync, rename, sync of the directory, rename of the earlier segment, and so on.
const SWITCH: &str = "azzsrsrssazzss";

struct Image {
    folder: Folder,
}

impl Image {
    /// Returns `None` if this user or this kernel may not mount an image.
    fn mount(mib: u64) -> Option<Image> {
        let image = Image { folder: Folder::new() };
        fs::create_dir(image.path()).unwrap();
        fs::File::create(image.folder.path("image")).unwrap().set_len(mib << 20).unwrap();
        (image.run("mkfs.ext4 -q -m 0 -b 4096 image") && image.run(Image::MOUNT)).then_some(image)
    }

    const MOUNT: &str = "mount -o loop,commit=600,noinit_itable image disk";

    fn path(&self) -> PathBuf {
        self.folder.path("disk")
    }

    fn run(&self, script: &str) -> bool {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).env("PATH", PROGRAMS).current_dir(self.folder.path(""));
        shell.output().unwrap().status.success()
    }

    /// Returns a server with its data on this disk.
    fn builder(&self) -> Builder {
        let data_dir = format!("--data-dir={}/data", self.path().display());
        Server::builder(Program::Kat).flags(&[&data_dir])
    }

    /// Runs a script while the disk is not mounted. The mount namespace of another test can keep it
    /// mounted: `umount` then writes nothing, and the script must replace the image by a new file.
    fn unmounted(&self, script: &str) {
        assert!(self.run(&format!("sync -f disk && umount disk && {script}")));
        assert!(self.run(Image::MOUNT));
    }

    /// Cuts the power of a disk that no process uses. Returns whether an unsynced file was lost.
    fn cut(&self) -> bool {
        fs::write(self.path().join("unsynced"), "lost").unwrap();
        until("the copy is of one moment", || {
            self.run("cp --sparse=always image copy && cmp image copy").then_some(())
        });
        self.unmounted("mv copy image");
        !fs::read(self.path().join("unsynced")).is_ok_and(|bytes| bytes == b"lost")
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.run("umount -l disk");
    }
}

fn content(key: &str) -> String {
    let step = if key < "6" { 4000 } else { 800 };
    let seed = key.bytes().fold(0, |sum: usize, byte| sum.wrapping_mul(31) ^ usize::from(byte));
    noise(
        seed % (1 << 32),
        key.len() * (1 + usize::from(*key.as_bytes().last().unwrap()) % 4 * step),
    )
}

/// Puts until the server fails, and returns the acknowledged keys.
async fn write(endpoint: &str, prefix: String, count: &AtomicUsize) -> Vec<String> {
    let (mut client, mut keys) = (connect(endpoint).await, Vec::new());
    loop {
        let key = format!("{prefix}/{}", keys.len());
        if client.put(key.as_str(), content(&key), None).await.is_err() {
            return keys;
        }
        keys.push(key);
        count.fetch_add(1, Ordering::SeqCst);
    }
}

/// Puts up to `count` values of a size, one at a time. Returns how many were acknowledged.
fn put(server: &Server, bytes: usize, count: usize) -> usize {
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        for number in 0..count {
            if client.put(format!("{bytes}/{number}"), noise(number, bytes), None).await.is_err() {
                return number;
            }
        }
        count
    })
}

/// Tells whether the values of [`put`] are there.
fn has(server: &Server, bytes: usize, count: usize) -> bool {
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        for number in 0..count {
            if value(&mut client, &format!("{bytes}/{number}")).await != noise(number, bytes) {
                return false;
            }
        }
        true
    })
}

#[test]
fn what_was_acknowledged_survives_power_cuts() {
    let Some(image) = Image::mount(256) else { return skip("this user cannot mount an image") };
    let mut server = image.builder().start();
    let (endpoint, mut acknowledged, mut losses) = (server.endpoint(), Vec::new(), 0);
    for (round, writes) in WRITES.into_iter().enumerate() {
        let count = AtomicUsize::new(0);
        let writer = |number| write(&endpoint, format!("{round}/{number}"), &count);
        let kill = async {
            let is_due = async || (count.load(Ordering::SeqCst) >= writes).then_some(());
            until_async("enough was written", is_due).await;
            server.kill();
        };
        let (written, ()) = block_on(join(join_all((0..WRITERS).map(writer)), kill));
        acknowledged.extend(written.concat());
        losses += usize::from(image.cut());
        server.start_again();
        block_on(async {
            let mut client = connect(&endpoint).await;
            for key in &acknowledged {
                assert!(value(&mut client, key).await == content(key), "{key}, round {round}");
            }
        });
    }
    assert!(losses > 0, "no cut lost what was not synced");
}

#[test]
fn a_power_cut_at_each_step_of_preparing_and_switching_a_segment_loses_nothing() {
    let Some(image) = Image::mount(96) else { return skip("this user cannot mount an image") };
    let (builder, disk) = (image.builder(), CrashingDisk::new());
    let mut server = builder.start();
    // The segment then has room for eight of the later values, which are small enough for zeros.
    assert_eq!(put(&server, 1_000_000, 8), 8);
    server.terminate();
    image.unmounted("cp --sparse=always image nearly-full");
    for step in 1..=SWITCH.len() {
        let variables = disk.variables_for_segments(step);
        let variables = Vec::from_iter(variables.iter().map(|(name, it)| (*name, it.as_str())));
        server = builder.clone().variables(&variables).start();
        disk.count();
        let count = put(&server, 48_000, 30);
        server.kill();
        assert!(disk.steps() == SWITCH[..step] && count < 30, "{}, {count} puts", disk.steps());
        image.cut();
        server = builder.start();
        assert!(has(&server, 1_000_000, 8) && has(&server, 48_000, count), "step {step}");
        assert_eq!(put(&server, 48_000, 2), 2, "step {step}");
        server.kill();
        image.unmounted("cp --sparse=always --remove-destination nearly-full image");
    }
}

#[test]
fn a_full_disk_stops_a_member_that_writes_zeros_and_loses_nothing() {
    // No space for the next allocation, space for a part of it, and for all of it.
    for left_kib in [0, 300, 1200] {
        let Some(image) = Image::mount(96) else { return skip("this user cannot mount an image") };
        let mut server = image.builder().start();
        assert_eq!(put(&server, 100, 10), 10);
        let fill = "fallocate -l 1G disk/foreign; sync -f disk";
        assert!(
            image.run(&format!("{fill} && truncate -s -{left_kib}K disk/foreign && sync -f disk"))
        );
        let count = put(&server, 10_000, 1000);
        // The segment had 256 KiB before, and the zeros take nothing from the records.
        assert!(count >= (200 + left_kib) / 10, "{count} puts with {left_kib} KiB");
        assert_eq!(server.end().code(), Some(14), "{}", server.log());
        assert!(image.run("rm disk/foreign && sync disk"));
        image.cut();
        server.start_again();
        assert!(has(&server, 100, 10) && has(&server, 10_000, count), "{left_kib} KiB");
    }
}

#[test]
fn unsynced_writes_survive_a_kill_and_are_synced_before_a_second_member_is_added() {
    let Some(image) = Image::mount(128) else { return skip("cannot mount an image") };
    let mut server = image.builder().flags(&["--unsafe-no-fsync"]).start();
    let syncs_of_puts = |server: &Server, bytes| {
        let syncs = || server.metric("etcd_disk_wal_fsync_duration_seconds_count").unwrap();
        let before = syncs();
        assert_eq!(put(server, bytes, 100), 100);
        syncs() - before
    };
    assert!(syncs_of_puts(&server, 10) < 10 && server.log().contains("fsync_disabled"));
    assert!(crate::reclaiming::status(&server, "json").contains("does not sync its writes"));
    server.start_again();
    assert!(has(&server, 10, 100) && syncs_of_puts(&server, 20) < 10);

    block_on(async {
        let learner = etcd_client::MemberAddOptions::new().with_is_learner();
        let mut client = connect(&server.endpoint()).await;
        client.member_add(["http://127.0.0.1:1"], Some(learner)).await.unwrap();
    });
    server.kill();
    image.cut();
    server.start_again();
    assert!(has(&server, 20, 100) && 100 <= syncs_of_puts(&server, 30));
}
