//! Power cuts under writes, on ext4 in an image file. Mounting it takes root.
//!
//! A cut keeps what the kernel has sent to the device, and loses the page cache: the image is
//! copied while it is mounted, and the copy is mounted in its place.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::{join, join_all};

use crate::network::PROGRAMS;
use crate::process::Folder;
use crate::server::{Program, Server, connect, value};
use crate::skip::skip;
use crate::wait::{block_on, until, until_async};

const WRITERS: usize = 4;
/// Writes before each cut: from hardly any to several segments of the log. The last rounds have
/// small values, whose syncs replace zeros.
const WRITES: [usize; 9] = [1, 300, 30, 500, 5, 250, 1, 70, 1200];

struct Image {
    folder: Folder,
}

impl Image {
    /// Returns `None` if this user or this kernel may not mount an image.
    fn mount() -> Option<Image> {
        let image = Image { folder: Folder::new() };
        fs::create_dir(image.path()).unwrap();
        fs::File::create(image.folder.path("image")).unwrap().set_len(256 << 20).unwrap();
        (image.run("mkfs.ext4 -q image") && image.run(Image::MOUNT)).then_some(image)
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

    /// Cuts the power of a disk that no process uses. Returns whether an unsynced file was lost.
    fn cut(&self) -> bool {
        fs::write(self.path().join("unsynced"), "lost").unwrap();
        until("the copy is of one moment", || {
            self.run("cp --sparse=always image copy && cmp image copy").then_some(())
        });
        assert!(self.run("umount disk && mv copy image") && self.run(Image::MOUNT));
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
    key.repeat(1 + usize::from(*key.as_bytes().last().unwrap()) % 4 * step)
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

#[test]
fn what_was_acknowledged_survives_power_cuts() {
    let Some(image) = Image::mount() else { return skip("this user cannot mount an image") };
    let data_dir = format!("--data-dir={}/data", image.path().display());
    let mut server = Server::builder(Program::Kat).flags(&[&data_dir]).start();
    until("the log is in segments", || server.whole_log().contains("log_upgraded").then_some(()));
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
