//! Disks that fail: a [`SmallDisk`] can be full, a [`SlowDisk`] needs long for each sync, a
//! [`HangingDisk`] does not answer, a [`LimitedDisk`] lacks features, and a [`CrashingDisk`] kills
//! the program that changes it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::support::network::PROGRAMS;
use crate::support::process::Folder;
use crate::support::skip::skip;
use crate::support::wait::until;

/// The file that takes the space of a full disk.
const FOREIGN: &str = "foreign";

/// The name of a compiled library in its folder.
pub(crate) const LIBRARY: &str = "disk.so";
/// The file in which a crashing disk records steps.
const STEPS: &str = "steps";

/// Returns text that takes its length on a disk: it does not compress.
pub(crate) fn noise(seed: usize, bytes: usize) -> String {
    let mut state = (seed as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut text = Vec::with_capacity(bytes + 8);
    while text.len() < bytes {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        text.extend_from_slice(
            &((state & 0x3f3f_3f3f_3f3f_3f3f) + 0x3030_3030_3030_3030).to_le_bytes(),
        );
    }
    text.truncate(bytes);
    String::from_utf8(text).unwrap()
}

/// A file system in memory.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts 200 MiB; `None` if this user may not.
    pub(crate) fn mount(path: PathBuf) -> Option<SmallDisk> {
        SmallDisk::mount_mib(path, 200)
    }

    /// Mounts another size.
    pub(crate) fn mount_mib(path: PathBuf, mib: u32) -> Option<SmallDisk> {
        fs::create_dir(&path).unwrap();
        let size = format!("size={mib}m");
        let options = ["-t", "tmpfs", "-o", &size, "kat-test"];
        let mut mount = Command::new("mount");
        let output = mount.env("PATH", PROGRAMS).args(options).arg(&path).output().unwrap();
        if !output.status.success() {
            skip("this user cannot mount a file system");
        }
        output.status.success().then_some(SmallDisk(path))
    }

    pub(crate) fn path(&self, below: &str) -> PathBuf {
        self.0.join(below)
    }

    /// How many bytes can still be written.
    pub(crate) fn free(&self) -> u64 {
        let found = statvfs(&self.0).unwrap();
        found.f_bavail * found.f_frsize
    }

    /// Makes a file that takes all that is free, at once: not what the agent releases then.
    pub(crate) fn fill(&self) -> PathBuf {
        self.fill_up_to(0)
    }

    /// The same, but for so many bytes.
    pub(crate) fn fill_up_to(&self, left: u64) -> PathBuf {
        let path = self.path(FOREIGN);
        let file = fs::File::options().append(true).create(true).open(&path).unwrap();
        until("the disk is full", || {
            let taken = self.free().saturating_sub(left);
            let length = file.metadata().unwrap().len();
            if taken > 0 {
                fallocate(&file, FallocateFlags::empty(), length, taken).ok()?;
            }
            Some(())
        });
        path
    }

    /// Removes the file that takes the space.
    pub(crate) fn make_room(&self) {
        fs::remove_file(self.path(FOREIGN)).unwrap();
    }

    /// Whether `mount` changes the file system from now on.
    pub(crate) fn make_read_only(&self, is_read_only: bool) {
        let options = if is_read_only { "remount,ro" } else { "remount,rw" };
        let mut mount = Command::new("mount");
        let output = mount.env("PATH", PROGRAMS).args(["-o", options]).arg(&self.0).output();
        assert!(output.unwrap().status.success());
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        Command::new("umount").env("PATH", PROGRAMS).arg("-l").arg(&self.0).output().ok();
    }
}

/// A library that makes the disk slow for the programs that load it, if they are linked
/// dynamically: while a file exists, each sync takes 250 ms longer, and none returns while the
/// file is not empty.
pub(crate) struct SlowDisk {
    folder: Folder,
}

impl SlowDisk {
    /// Compiles the library.
    pub(crate) fn new() -> SlowDisk {
        SlowDisk { folder: compile("tests/bench/slow_sync.c") }
    }

    /// What a program needs in its environment. The file is in the program's folder.
    pub(crate) fn variables(&self, file: &str) -> [(&'static str, String); 2] {
        let library = self.folder.path(LIBRARY).display().to_string();
        [("LD_PRELOAD", library), ("SLOW_SYNC_WHILE", file.to_owned())]
    }
}

/// A library that makes the reads or the writes of some files hang.
pub(crate) struct HangingDisk(Folder);

impl HangingDisk {
    /// Compiles the library.
    pub(crate) fn new() -> HangingDisk {
        HangingDisk(compile("tests/support/hanging_disk.c"))
    }

    /// Returns the environment of a program whose calls hang as a file in its folder says.
    pub(crate) fn variables(&self, file: &str) -> [(&'static str, String); 2] {
        let library = self.0.path(LIBRARY).display().to_string();
        [("LD_PRELOAD", library), ("HANG_WHILE", file.to_owned())]
    }
}

/// A library that takes fallocate, hard links, atomic exchanges and the sync of directories away
/// from the programs that load it.
pub(crate) struct LimitedDisk {
    folder: Folder,
}

impl LimitedDisk {
    /// Compiles the library.
    pub(crate) fn new() -> LimitedDisk {
        LimitedDisk { folder: compile("tests/support/limited_disk.c") }
    }

    /// Returns the environment of a program that cannot sync directories below this one.
    pub(crate) fn variables(&self, below: &Path) -> [(&'static str, PathBuf); 2] {
        [("LD_PRELOAD", self.folder.path(LIBRARY)), ("LIMITED_BELOW", below.to_owned())]
    }
}

/// A library that kills the programs that load it before their Nth step: a sync, a rename, or the
/// creation or removal of a directory or a name.
pub(crate) struct CrashingDisk {
    folder: Folder,
}

impl CrashingDisk {
    /// Compiles the library.
    pub(crate) fn new() -> CrashingDisk {
        CrashingDisk { folder: compile("tests/support/crashing_disk.c") }
    }

    /// Returns the environment of a program that is killed before a step; 0 lets it live. No step
    /// counts until [`CrashingDisk::count`] is called.
    pub(crate) fn variables(&self, step: usize) -> [(&'static str, String); 3] {
        fs::remove_file(self.folder.path(STEPS)).ok();
        let path = |name| self.folder.path(name).display().to_string();
        [
            ("LD_PRELOAD", path(LIBRARY)),
            ("CRASH_STEPS", path(STEPS)),
            ("CRASH_AT", step.to_string()),
        ]
    }

    /// The same for the steps that prepare and switch segments of the raft log.
    pub(crate) fn variables_for_segments(&self, step: usize) -> Vec<(&'static str, String)> {
        self.variables(step).into_iter().chain([("CRASH_IN_SEGMENTS", "1".to_owned())]).collect()
    }

    /// Counts steps from now on.
    pub(crate) fn count(&self) {
        fs::write(self.folder.path(STEPS), "").unwrap();
    }

    /// The steps so far, one character each: `x` for an exchange of two names, `.` for any other.
    /// Those of segments are in `crashing_disk.c`.
    pub(crate) fn steps(&self) -> String {
        fs::read_to_string(self.folder.path(STEPS)).unwrap()
    }
}

/// Compiles a C file of the project into [`LIBRARY`] in a new folder.
pub(crate) fn compile(source: &'static str) -> Folder {
    /// The library of each source. A test with a power cut at each step makes hundreds of disks.
    static COMPILED: Mutex<BTreeMap<&str, Vec<u8>>> = Mutex::new(BTreeMap::new());

    let folder = Folder::new();
    let library = folder.path(LIBRARY);
    let mut compiled = COMPILED.lock();
    if let Some(bytes) = compiled.get(source) {
        fs::write(library, bytes).unwrap();
        return folder;
    }

    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-shared", "-fPIC", "-pthread", "-o"]).arg(&library);
    compiler.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(source));
    let output = compiler.output().expect("cc is there, as RocksDB needs it");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    compiled.insert(source, fs::read(library).unwrap());
    folder
}

/// Runs the changelog's commands that let the last release open a stopped member of this one.
pub(crate) fn prepare_roll_back(data_dir: &Path) {
    if !looks_occupied(data_dir) || !data_dir.join("member/log").exists() {
        return;
    }
    let lines = include_str!("../../CHANGELOG.md").lines();
    let steps = Vec::from_iter(lines.filter(|line| line.contains("\"$DIR\"/member/")));
    assert_eq!(steps.len(), 2, "{steps:?}");
    let mut shell = Command::new("sh");
    assert!(
        shell.args(["-ec", &steps.join("\n")]).env("DIR", data_dir).status().unwrap().success()
    );
}

/// Returns whether a data directory has a file `member/wal/*.wal`, for which start scripts look.
pub(crate) fn looks_occupied(data_dir: &Path) -> bool {
    let mut files = fs::read_dir(data_dir.join("member/wal")).into_iter().flatten().flatten();
    files.any(|file| file.path().extension().is_some_and(|extension| extension == "wal"))
}
