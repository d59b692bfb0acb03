//! Restores as operators do them: twice, from archives and pipes, through links and mount points,
//! and as root for a user's node.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use etcd_client::WatchOptions;
use rustix::process::Signal;
use serde_json::Value;

use super::access::{etcdctl, must};
use super::{Host, Process, block_on, value};
use crate::support::disk::{LimitedDisk, SmallDisk};
use crate::support::network::PROGRAMS;
use crate::support::server::{Program, Server};
use crate::support::skip::skip;
use crate::support::wait::{in_time, until};

/// A revision far ahead of the clock, as after a restore on a machine with a wrong date.
const AHEAD: i64 = 80_000_000_000_000;
/// A user and a group that are not root.
const USER: u32 = 65534;

fn json(output: &Output) -> Value {
    must(output);
    serde_json::from_slice(&output.stdout).unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Runs a line of the shell in the host's folder, where `kat` is the program.
pub(super) fn shell(host: &Host, line: &str) -> Output {
    let kat = host.command(&[]);
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("kat() {{ \"$0\" \"$@\"; }}; {line}")]).arg(kat.get_program());
    shell.env_clear().envs(kat.get_envs().filter_map(|(name, value)| Some((name, value?))));
    shell.env("PATH", PROGRAMS).current_dir(host.path("")).output().unwrap()
}

fn run(host: &Host) -> Process {
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Became leader: node-a");
    agent
}

/// Makes a node that has `colour=red`, saves it as `home.db`, and stops it.
pub(super) fn save_and_stop(host: &Host) {
    let mut agent = host.init();
    agent.wait_for("Saved a backup");
    must(&etcdctl(&host.endpoint(), &["put", "colour", "red"]));
    must(&host.output(&["snapshot", "save", "home.db"]));
    must(&etcdctl(&host.endpoint(), &["put", "colour", "blue"]));
    agent.stop();
}

fn restore(host: &Host, more: &[&str]) -> Value {
    let arguments = ["snapshot", "restore", "home.db", "--confirm", "home", "--json"];
    json(&host.output(&[&arguments, more].concat()))
}

fn revision_after(restored: &Value) -> i64 {
    restored["restored"]["revisionAfter"].as_i64().unwrap()
}

/// Resumes a watch after the last revision that it has seen, as a client that reconnects does.
pub(super) fn assert_watcher_notices(host: &Host, seen: i64) {
    let response = block_on(in_time("the watch ends", async {
        let options = WatchOptions::new().with_start_revision(seen + 1);
        let mut client = host.client().await;
        let mut watch = client.watch("colour", Some(options)).await.unwrap();
        loop {
            let response = watch.message().await.unwrap().unwrap();
            if response.canceled() {
                return response;
            }
        }
    }));
    assert!(response.compact_revision() > seen);
}

fn assert_restored(host: &Host) {
    let mut agent = run(host);
    assert_eq!(block_on(async { value(&mut host.client().await, "colour").await }), "red");
    agent.stop();
}

#[test]
fn every_restore_raises_the_revision_above_all_earlier_ones() {
    let host = Host::new("home");
    save_and_stop(&host);
    let first = revision_after(&restore(&host, &[&format!("--above-revision={AHEAD}")]));
    // The node has not run since, so only its store knows the revision.
    let second = revision_after(&restore(&host, &[]));
    assert!(AHEAD < first && first < second, "{first}, {second}");
    let mut agent = run(&host);
    agent.wait_for("Saved a backup");
    let put = block_on(async { host.client().await.put("colour", "green", None).await.unwrap() });
    let seen = put.header().unwrap().revision();
    let plan = json(&host.output(&["snapshot", "restore", "home.db", "--dry-run", "--json"]));
    assert!(plan["revisionReplaced"].as_i64() >= Some(seen), "the running node is asked: {plan}");
    agent.stop();

    // With a damaged store, the name of the backup tells.
    fs::remove_dir_all(host.data_dir().join("member/log")).unwrap();
    assert!(seen < revision_after(&restore(&host, &[])));
    let mut agent = run(&host);
    assert_watcher_notices(&host, seen);
    agent.stop();

    let other = Host::new("home");
    fs::copy(host.path("home.db"), other.path("home.db")).unwrap();
    let dry_run = ["snapshot", "restore", "home.db", "--dry-run", "--node-name", "node-a"];
    assert!(text(&other.output(&dry_run)).contains("--above-revision"));
    for number in ["0", "9223372036854775807"] {
        assert_eq!(other.refused(&[&dry_run[..], &["--above-revision", number]].concat()).0, 2);
    }
    let flags = ["--node-name=node-a", "--above-revision=7000000000", "--bump-revision=5"];
    assert_eq!(revision_after(&restore(&other, &flags)), 7_000_000_005);
}

#[test]
fn a_local_archive_keeps_its_place_through_restores_that_watchers_notice() {
    let host = Host::new("home");
    let (archive, is_local) = (host.data_dir().join("archive"), [("KAT_ARCHIVE", "local")]);
    save_and_stop(&host);
    for source in [Path::new("home.db"), &archive, &archive] {
        let mut agent = host.start_command("run.log", host.command(&["run"]).envs(is_local));
        agent.wait_for("Became leader: node-a");
        let put = block_on(async { host.client().await.put("colour", "red", None).await.unwrap() });
        until("it is archived", || {
            host.output(&["archive", "verify"]).status.success().then_some(())
        });
        agent.stop();
        let timelines = || fs::read_dir(&archive).unwrap().count();
        let before = timelines();
        must(&host.output(&["snapshot", "restore", source.to_str().unwrap(), "--confirm", "home"]));
        assert_eq!(timelines(), before);
        let mut agent = run(&host);
        assert_watcher_notices(&host, put.header().unwrap().revision());
        agent.stop();
    }
}

#[test]
fn a_snapshot_is_saved_through_the_endpoint_of_either_program() {
    for program in [Program::Kat, Program::Etcd] {
        let (host, server) = (Host::new("home"), Server::builder(program).start());
        for words in ["put colour red", "user add root:secret", "auth enable"] {
            must(&etcdctl(&server.endpoint(), &Vec::from_iter(words.split(' '))));
        }
        let save = format!("kat snapshot save --endpoints {}", server.endpoint());
        assert_eq!(shell(&host, &format!("{save} a.db")).status.code(), Some(4));
        assert_eq!(shell(&host, &format!("{save} --user root:secret")).status.code(), Some(2));
        let both = format!("{save} --user root:secret a.db && {save} --user root:secret - >b.db");
        must(&shell(&host, &both));
        for file in ["a.db", "b.db"] {
            let dry_run = ["snapshot", "restore", file, "--dry-run", "--json"];
            let plan = json(&host.output(&[&dry_run[..], &["--config", "cluster.kat"]].concat()));
            assert_eq!((&plan["keys"], &plan["users"][0]), (&1.into(), &"root".into()));
        }
    }
}

#[test]
fn a_snapshot_from_a_member_that_freezes_ends_with_an_error() {
    let (host, server) = (Host::new("home"), Server::kat());
    block_on(async {
        let mut client = crate::support::server::connect(&server.endpoint()).await;
        for key in 0..60 {
            client.put([key], vec![key; 1 << 20], None).await.unwrap();
        }
    });
    let mut command = host.command(&["snapshot", "save", "-", "--endpoints", &server.endpoint()]);
    let mut saving = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut output = saving.stdout.take().unwrap();
    output.read_exact(&mut [0]).unwrap();
    server.signal(Signal::STOP);
    let bytes = std::io::copy(&mut output, &mut std::io::sink()).unwrap();
    assert!(saving.wait().unwrap().code() == Some(3) && bytes < 60 << 20);
}

#[test]
fn packed_and_piped_snapshots_are_read_and_other_forms_are_named() {
    let host = Host::new("home");
    save_and_stop(&host);
    let plan = |line: &str| shell(&host, &format!("{line} --dry-run --json"));
    let expected = json(&plan("kat snapshot restore home.db"));
    must(&shell(&host, "gzip -k home.db && tar czf home.tgz cluster.kat home.db"));
    write_zip(&host.path("home.db"), &host.path("k3s.zip"));
    for line in [
        "kat snapshot restore home.db.gz",
        "kat snapshot restore home.tgz",
        "kat snapshot restore k3s.zip",
        "kat snapshot restore <(zcat home.db.gz)",
        "kat snapshot restore - <home.db",
        "cat k3s.zip | kat snapshot restore /dev/stdin",
        "kat snapshot save >(cat >piped.db) && wait $! && kat snapshot restore piped.db",
    ] {
        let found = json(&plan(line));
        assert!(found["keys"].is_u64() && found["uid"] == expected["uid"], "{line}: {found}");
        assert!(line.contains("piped") || found["revision"] == expected["revision"], "{line}");
    }
    for (make, named) in [
        (r"printf '\x28\xb5\x2f\xfd'", "zstd -dc"),
        (r"printf '\xfd7zXZ\0'", "xz -dc"),
        ("printf BZh91AY", "bzip2 -dc"),
        ("base64 home.db", "base64 -d"),
        ("gzip <cluster.kat", "holds no snapshot"),
        ("head -c -9 home.db.gz", "gzip: "),
        ("tar c home.db piped.db", "home.db, piped.db"),
    ] {
        let output = shell(&host, &format!("{make} >odd; kat snapshot restore odd --dry-run"));
        let said = text(&output);
        assert!(output.status.code() == Some(11) && said.contains(named), "{make}: {said}");
    }
    must(&shell(&host, "cat home.tgz | kat snapshot restore - --confirm home"));
    assert_restored(&host);
}

/// Writes a zip archive as k3s does: deflated, with the sizes after the data.
fn write_zip(file: &Path, path: &Path) {
    let mut archive = rawzip::ZipArchiveWriter::new(fs::File::create(path).unwrap());
    let entry = archive.new_file("etcd-snapshot-a-1700000000");
    let (mut entry, config) =
        entry.compression_method(rawzip::CompressionMethod::DEFLATE).start().unwrap();
    let encoder = flate2::write::DeflateEncoder::new(&mut entry, flate2::Compression::fast());
    let mut writer = config.wrap(encoder);
    std::io::copy(&mut fs::File::open(file).unwrap(), &mut writer).unwrap();
    let (encoder, descriptor) = writer.finish().unwrap();
    encoder.finish().unwrap();
    entry.finish(descriptor).unwrap();
    archive.finish().unwrap();
}

#[test]
fn only_the_name_of_a_backup_dates_it_and_all_text_is_escaped() {
    let host = Host::new("home");
    let mut agent = host.init();
    must(&etcdctl(&host.endpoint(), &["user", "add", "u\x1b[31m\nOK", "--no-password"]));
    agent.stop();
    // Two backups of one revision, which may begin in the same second.
    let [_, saved] = [0; 2].map(|_| json(&host.output(&["snapshot", "save", "--json"])));
    let (file, revision) = (saved["file"].as_str().unwrap(), &saved["revision"]);
    let old = format!("home_12345678_node-a_20200102T030405Z_r{revision}.db");
    must(&shell(
        &host,
        &format!(
            "mv {file} {old}; cd kat/backups; rm -f *; cp ../../{old} $'copy\\e.db'; \
             gzip <../../{old} >{old}.gz; tar czf week.tgz -C ../.. {old}; \
             printf BZh9 >x.db.bz2; mkfifo pipe.db; gzip <../../cluster.kat >notes.gz"
        ),
    ));
    let list = json(&host.output(&["snapshot", "list", "--json"]));
    let list = list["snapshots"].as_array().unwrap();
    assert_eq!(list.len(), 4, "{list:?}");
    for listed in list {
        let file = listed["file"].as_str().unwrap();
        assert!(listed["damage"].is_null(), "{listed}");
        if file.ends_with(".bz2") {
            assert!(listed["unchecked"].as_str().unwrap().contains("bzip2"), "{listed}");
            continue;
        }
        let time = (!file.contains("copy")).then_some("2020-01-02T03:04:05Z");
        let plan = json(&host.output(&["snapshot", "restore", file, "--dry-run", "--json"]));
        assert_eq!((listed["time"].as_str(), plan["saved"].as_str()), (time, time), "{file}");
    }
    let plan = text(&host.output(&["snapshot", "restore", "kat/backups/copy\x1b.db", "-n"]));
    assert!(plan.contains("unknown time") && plan.contains(r"u\u001b[31m\nOK"), "{plan}");
    let list = text(&host.output(&["snapshot", "list"]));
    assert!(!plan.contains('\x1b') && !list.contains('\x1b'), "{plan}{list}");
}

#[test]
fn a_restored_store_stays_on_the_disk_that_a_link_leads_to() {
    let host = Host::new("home");
    fs::create_dir_all(host.path("ssd/etcd")).unwrap();
    fs::create_dir_all(host.path("kat-agent")).unwrap();
    symlink("../ssd/etcd", host.data_dir()).unwrap();
    save_and_stop(&host);
    let old = |restored: Value| PathBuf::from(restored["oldDataDir"].as_str().unwrap());
    let real = |below| host.path(below).canonicalize().unwrap();
    assert_eq!(old(restore(&host, &[])).parent(), Some(&*real("ssd")));
    assert!(host.data_dir().is_symlink());

    must(&shell(
        &host,
        "mkdir nvme && mv ssd/etcd/member nvme && ln -s ../../nvme/member ssd/etcd",
    ));
    assert_eq!(old(restore(&host, &[])).parent(), Some(&*real("nvme")));
    assert!(host.data_dir().join("member").is_symlink());
    assert_restored(&host);

    // The disk is new.
    fs::remove_dir_all(host.path("ssd")).unwrap();
    let (_, said) = host.refused(&["snapshot", "restore", "home.db", "--confirm", "home"]);
    assert!(said.contains("mount the disk"), "{said}");
    fs::create_dir(host.path("ssd")).unwrap();
    restore(&host, &["--node-name", "node-a"]);
    assert!(host.data_dir().is_symlink() && host.path("ssd/etcd/member/log").exists());
}

#[test]
fn a_data_directory_that_is_a_mount_point_is_restored_in_place() {
    let host = Host::new("home");
    fs::create_dir(host.path("kat-agent")).unwrap();
    let Some(disk) = SmallDisk::mount(host.data_dir()) else { return };
    save_and_stop(&host);
    let old = PathBuf::from(restore(&host, &[])["oldDataDir"].as_str().unwrap());
    assert!(old.starts_with(host.data_dir()) && old.join("member/log").exists(), "{old:?}");
    assert_restored(&host);

    // An empty volume, on which a restore was killed.
    must(&shell(&host, "cd kat-agent/etcd && rm -r * && mkdir lost+found member-restoring"));
    assert!(restore(&host, &["--node-name", "node-a"])["oldDataDir"].is_null());
    assert!(!disk.path("member-restoring").exists());
    assert_restored(&host);
}

#[test]
fn root_uses_the_backups_of_a_users_node_and_leaves_files_of_that_user() {
    if !rustix::process::geteuid().is_root() {
        return skip("needs root");
    }
    let host = Host::new("home");
    // The user may be unable to enter the directory of the build, where the host's folder is.
    let folder = tempfile::tempdir().unwrap();
    let (home, program) = (folder.path().join("home"), folder.path().join("program"));
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let at = folder.path().display();
    must(&shell(&host, &format!("install \"$0\" {at}/program; install cluster.kat {at}")));
    fs::create_dir(&home).unwrap();
    chown(&home, Some(USER), Some(USER)).unwrap();
    let data_dir = home.join("store").display().to_string();
    let files_of_root = || text(&shell(&host, &format!("find {at}/home -uid 0")));
    let start = |verb: &str| {
        let mut command = Command::new(&program);
        command.args([verb, "--node-name", "node-a", "--data-dir", &data_dir]);
        command.env_clear().env("HOME", &home).current_dir(folder.path());
        command.env("STATE_DIRECTORY", folder.path().join("kat")).uid(USER).gid(USER);
        let mut agent = host.start_command("user.log", &mut command);
        agent.wait_for("Became leader: node-a");
        agent.wait_for("Saved a backup");
        agent.stop();
    };
    let as_root = |arguments: &[&str]| {
        json(
            &host
                .output(&[&["snapshot"], arguments, &["--json", "--data-dir", &data_dir]].concat()),
        )
    };
    start("init");
    let backups = home.join(".local/share/kat/backups");
    assert_eq!(as_root(&["list"])["snapshots"].as_array().unwrap().len(), 1);
    fs::remove_dir_all(&backups).unwrap();
    let file = as_root(&["save"])["file"].as_str().unwrap().to_owned();
    assert_eq!(Path::new(&file).parent(), Some(&*backups));
    as_root(&["restore", &file, "--confirm", "home"]);
    assert_eq!(as_root(&["list"])["snapshots"][0]["file"], file);
    assert_eq!(files_of_root(), "");
    fs::remove_dir_all(&data_dir).unwrap();
    as_root(&["restore", &file, "--confirm", "home", "--node-name", "node-a"]);
    assert_eq!(files_of_root(), "");
    assert!(!host.path("kat").exists(), "root's own directories are not created");
    start("run");
}

#[test]
fn backups_and_the_reserve_need_no_fallocate_and_no_sync_of_directories() {
    let (host, disk) = (Host::new("home"), LimitedDisk::new());
    let limited = |arguments: &[&str]| {
        let mut command = host.command(arguments);
        command.envs(disk.variables(&host.path("kat/backups")));
        command
    };
    let mut agent = host.start_command("init.log", &mut limited(&["init"]));
    agent.wait_for("Saved a backup");
    until("the reserve takes blocks", || {
        let reserve = fs::metadata(host.data_dir().join("reserve")).ok()?;
        (reserve.blocks() * 512 >= 64 << 20).then_some(())
    });
    must(&limited(&["snapshot", "save", "kat/backups/home.db"]).output().unwrap());
    agent.stop();
    let list = json(&limited(&["snapshot", "list", "--json"]).output().unwrap());
    let valid = list["snapshots"].as_array().unwrap().iter().filter(|it| it["valid"] == true);
    assert_eq!(valid.count(), 2, "{list}");
    let restore = ["snapshot", "restore", "kat/backups/home.db", "--confirm", "home", "--json"];
    assert!(json(&limited(&restore).output().unwrap())["oldDataDir"].is_string());
}
