//! Snapshots that leave a pod and enter a StatefulSet, and the quota on a small volume.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use super::keys;
use crate::dropin::pods::Pods;
use crate::support::power::{END, VolatileDisk};
use crate::support::server::{Program, Server};
use crate::support::wait::until;

/// Stands in for `kubectl exec` on a slow link: the last byte is lost if the command exits before
/// that byte arrives. The exit code is always 0.
const SLOW_LINK: &str = r#"kubectl() {
    shift 5; rm -f sent exited; exec 3<&0
    { "$0" "$@" <&3 >sent; touch exited; } &
    until test -e exited || gzip -t sent 2>/dev/null; do sleep 0.1; done
    sleep 0.5
    if test -e exited; then head -c -1 sent; else cat sent; fi
    wait
}"#;

/// Stand-ins that hide a broken connection, and a failure of the command.
const BROKEN_LINK: &str = r#"kubectl() { shift 5; "$0" "$@" </dev/null | head -c -1; }"#;
const LOST_EXIT_CODE: &str = r#"kubectl() { shift 5; "$0" "$@" || true; }"#;

/// Returns one pod with a key, and a snapshot of it in `saved.db`.
fn with_a_snapshot() -> Option<Pods> {
    let mut pods = Pods::new()?;
    pods.scale(1);
    pods.etcdctl(0, "put /a 1");
    let saved = pods.exec(0, "snapshot save -");
    assert!(saved.status.success(), "{saved:?}");
    assert!(String::from_utf8_lossy(&saved.stderr).contains("kubectl exec can cut"));
    fs::write(pods.folder.path("saved.db"), saved.stdout).unwrap();
    Some(pods)
}

fn begin_again(pods: &mut Pods, before: usize, size: usize) {
    (0..before).for_each(|pod| pods.lose_volume(pod));
    pods.scale(size);
}

fn upload(pods: &Pods, pod: usize, file: &str) -> Result<(), String> {
    let mut command = pods.exec_command(pod, "snapshot restore -");
    let output = command.stdin(File::open(pods.folder.path(file)).unwrap()).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
}

#[test]
fn a_snapshot_is_sent_to_the_first_pod_and_watchers_notice_each_restore() {
    let Some(mut pods) = with_a_snapshot() else { return };
    let whole = fs::read(pods.folder.path("saved.db")).unwrap();
    fs::write(pods.folder.path("cut.db"), &whole[..whole.len() - 100]).unwrap();
    pods.variables.push(("KAT_RESTORE", "-".to_owned()));
    assert!(upload(&pods, 0, "saved.db").unwrap_err().contains("does not wait for a snapshot"));
    for (before, lost) in [(1, "first"), (3, "second")] {
        let mut watcher = pods.watch(lost);
        begin_again(&mut pods, before, 3);
        pods.process(0).wait_for("waits for a snapshot");
        assert!(upload(&pods, 1, "saved.db").unwrap_err().contains("run the command in kat-0"));
        assert!(upload(&pods, 0, "cut.db").unwrap_err().contains("KAT-E0401"));
        upload(&pods, 0, "saved.db").unwrap();
        pods.await_size(3);
        watcher.wait_for("compacted");
        assert_eq!(keys(&pods, 2), ["/a"]);
        assert!(!pods.data_dir(0).join("uploaded.db").exists());
    }
}

#[test]
fn the_backup_of_the_notes_crosses_a_slow_link_and_only_a_whole_one_replaces_the_last() {
    let Some(mut pods) = with_a_snapshot() else { return };
    let notes = include_str!("../../../../deploy/helm/kat/templates/NOTES.txt");
    let notes = notes.replace("{{ $kubectl }}", "kubectl").replace("{{ $name }}", "kat");
    let section = notes.split_once("to this machine:\n").unwrap().1;
    let command = section.split_once("Use all four").unwrap().0;
    let help = String::from_utf8(pods.exec(0, "snapshot save --help").stdout).unwrap();
    assert!(command.lines().all(|line| help.contains(line)), "{help}");
    let back_up = |pods: &Pods, kubectl: &str| {
        let (mut shell, script) =
            (pods.command_in(0, "sh".into()), format!("{kubectl}\n{command}"));
        let status = shell.args(["-c", &script, env!("CARGO_BIN_EXE_kat-agent")]).status().unwrap();
        (status.success(), fs::read(pods.folder.path("kat.db.gz")).unwrap())
    };
    let (is_saved, whole) = back_up(&pods, SLOW_LINK);
    assert!(is_saved);
    pods.etcdctl(0, "put /b 2");
    assert_eq!(back_up(&pods, BROKEN_LINK), (false, whole.clone()));
    fs::write(pods.folder.path("cut.gz"), &whole[..whole.len() - 1]).unwrap();
    // A second run begins and ends while the first one stalls.
    let second = format!("kubectl() {{ cat kat.db.gz; }}\n{command}");
    let stalled = format!("kubectl() {{ ({second}); echo late; }}");
    assert_eq!(back_up(&pods, &stalled), (false, whole.clone()));
    pods.lose_volume(0);
    assert_eq!(back_up(&pods, LOST_EXIT_CODE), (false, whole));

    pods.variables.push(("KAT_RESTORE", "-".to_owned()));
    pods.start(0);
    pods.process(0).wait_for("waits for a snapshot");
    assert!(upload(&pods, 0, "cut.gz").unwrap_err().contains("KAT-E0401"));
    upload(&pods, 0, "kat.db.gz").unwrap();
    pods.await_size(1);
    assert_eq!(keys(&pods, 0), ["/a"]);
}

#[test]
fn a_pod_refuses_a_snapshot_for_which_its_volume_is_too_small() {
    let Some(mut pods) = with_a_snapshot() else { return };
    pods.variables.push(("KAT_RESTORE", "-".to_owned()));
    pods.lose_volume(0);
    pods.mount_volume(0, "8m", true);
    pods.start(0);
    pods.process(0).wait_for("waits for a snapshot");
    assert!(upload(&pods, 0, "saved.db").unwrap_err().contains("too small"));
    let status = String::from_utf8(pods.exec(0, "status").stderr).unwrap();
    assert!(status.contains("serves no clients yet"), "{status}");
}

#[test]
fn a_snapshot_on_a_volume_is_restored_once_and_begins_a_timeline() {
    let Some(mut pods) = with_a_snapshot() else { return };
    let path = |name| pods.folder.path(name).display().to_string();
    let variables = [("KAT_RESTORE", path("saved.db")), ("KAT_ARCHIVE", path("archive"))];
    pods.variables.extend(variables);
    for uid in ["first", "second"] {
        let mut watcher = pods.watch(uid);
        pods.uid = uid;
        begin_again(&mut pods, 1, 1);
        watcher.wait_for("compacted");
        assert_eq!(keys(&pods, 0), ["/a"]);
        until("it is archived", || pods.exec(0, "archive verify").status.success().then_some(()));
    }
    begin_again(&mut pods, 1, 1);
    assert_eq!(pods.process(0).end().code(), Some(8));
    assert!(pods.process(0).log().contains("has restored that point before"));
    pods.kill(0);

    // The same watcher's view of a restore from the archive.
    pods.uid = "third";
    pods.scale(1);
    let mut watcher = pods.watch("third");
    until("it is archived", || pods.exec(0, "archive verify").status.success().then_some(()));
    let status = pods.exec(0, "archive status -o json").stdout;
    let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
    let timeline = status["summary"]["timeline"].as_str().unwrap_or_else(|| panic!("{status}"));
    pods.variables.push(("KAT_RESTORE", format!("latest in {timeline}")));
    begin_again(&mut pods, 1, 1);
    watcher.wait_for("compacted");
}

/// Runs the command of the chart's scheduled job, and returns the new file.
fn save_to_series(pods: &Pods, keep: usize) -> PathBuf {
    fs::create_dir_all(pods.folder.path("series")).unwrap();
    let output = pods.exec(0, &format!("snapshot save series --keep {keep} --json"));
    assert!(output.status.success(), "{output:?}");
    let saved: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    pods.folder.path(saved["file"].as_str().unwrap())
}

fn series(pods: &Pods) -> BTreeSet<PathBuf> {
    fs::read_dir(pods.folder.path("series")).unwrap().map(|it| it.unwrap().path()).collect()
}

#[test]
fn a_series_loses_only_snapshots_that_a_current_one_of_their_cluster_supersedes() {
    let Some(mut pods) = with_a_snapshot() else { return };
    let first = save_to_series(&pods, 2);
    let name = first.file_name().unwrap().to_str().unwrap();
    let cluster = name.split('_').nth(2).unwrap();
    let plant = |name: &str| {
        fs::write(first.with_file_name(name), "").unwrap();
        first.with_file_name(name)
    };
    // The files of a killed run and of a clock that was ahead are deleted.
    plant("snapshot.part");
    plant(&format!("snapshot_29990101T000000.000Z_{cluster}_r1.db"));
    let expected = BTreeSet::from([
        plant("manual.db"),
        plant("snapshot_20200101T000000.000Z_abc_r1.db"),
        plant(&format!("snapshot_20200101T000000.000Z_{cluster}_r999.db")),
        save_to_series(&pods, 2),
        save_to_series(&pods, 2),
    ]);
    assert_eq!(series(&pods), expected);

    pods.scale(2);
    pods.await_size(2);
    pods.kill(1);
    for (arguments, exit) in [("series --keep 1", 5), ("series --keep 0", 2), ("--keep 1", 2)] {
        let output = pods.exec(0, &format!("snapshot save {arguments}"));
        assert_eq!(output.status.code(), Some(exit), "{output:?}");
    }
    assert_eq!(series(&pods), expected);
}

#[test]
fn the_newest_snapshot_of_a_series_is_restored_once_unless_an_empty_cluster_saved_it() {
    let Some(mut pods) = with_a_snapshot() else { return };
    save_to_series(&pods, 2);
    pods.etcdctl(0, "put /b 2");
    let newest = save_to_series(&pods, 2);
    begin_again(&mut pods, 1, 1);
    pods.await_size(1);
    let empty = save_to_series(&pods, 1);

    pods.variables.push(("KAT_RESTORE", pods.folder.path("series").display().to_string()));
    begin_again(&mut pods, 1, 1);
    assert_eq!(pods.process(0).end().code(), Some(11));
    assert!(pods.log(0).contains(newest.file_name().unwrap().to_str().unwrap()));

    fs::remove_file(empty).unwrap();
    begin_again(&mut pods, 1, 3);
    pods.await_size(3);
    (0..3).for_each(|pod| assert_eq!(keys(&pods, pod), ["/a", "/b"]));

    save_to_series(&pods, 1);
    begin_again(&mut pods, 3, 1);
    assert_eq!(pods.process(0).end().code(), Some(8));
}

#[test]
fn the_quota_follows_the_volume_and_spares_a_store_that_has_outgrown_it() {
    let Some(mut pods) = Pods::new() else { return };
    let await_quota = |pods: &Pods, mib: u64| {
        let line = format!("\"DBSizeQuota\" : {}\n", mib << 20);
        until(&line, || pods.etcdctl(0, "endpoint status -w fields").contains(&line).then_some(()));
    };
    pods.mount_volume(0, "160m", true);
    pods.variables.push(("ETCD_QUOTA_BACKEND_BYTES", (2_u64 << 30).to_string()));
    pods.scale(1);
    pods.await_size(1);
    // 55 MB, in values that are short enough for a command line.
    let put = json!({ "key": "YQ==", "value": "A".repeat(122_880) });
    (0..600).for_each(|_| pods.post(0, "kv/put", &put));
    pods.scale(0);
    pods.variables.clear();
    pods.scale(1);
    await_quota(&pods, 128);
    pods.etcdctl(0, "put a 1");
    pods.etcdctl(0, "compact 602 --physical");
    await_quota(&pods, 50);
    pods.mount_volume(0, "320m", false);
    await_quota(&pods, 100);
}

/// Starts a pod on a disk that holds its volume, and `saved.db.restored`.
fn start_on_disk(pods: &mut Pods, pod: usize, order: &[&str]) -> VolatileDisk {
    let entries = [&*format!("data-{pod}"), "saved.db.restored"];
    let disk = VolatileDisk::watching(&pods.folder.path(""), &entries);
    disk.expect_order(order);
    pods.run(pod, &disk.wrap(&Server::builder(Program::Kat).no_defaults().command()));
    disk
}

#[test]
fn the_record_that_a_snapshot_was_restored_is_synced() {
    let Some(mut pods) = with_a_snapshot() else { return };
    let saved = pods.folder.path("saved.db");
    let restore = |pods: &mut Pods, order: &[&str]| {
        let disk = start_on_disk(pods, 0, order);
        pods.await_size(1);
        pods.kill(0);
        disk.cut_power();
    };

    pods.lose_volume(0);
    pods.variables = vec![("KAT_RESTORE", saved.display().to_string())];
    restore(&mut pods, &["create data-0/member", "write saved.db.restored", END]);

    pods.lose_volume(0);
    pods.variables = vec![("KAT_RESTORE", "-".to_owned())];
    let disk = VolatileDisk::watching(&pods.folder.path(""), &["data-0"]);
    let upload =
        disk.wrap(Command::new(env!("CARGO_BIN_EXE_kat-agent")).args(["snapshot", "restore", "-"]));
    let mut command = pods.command_in(0, upload.get_program().into());
    command.args(upload.get_args()).stdin(File::open(saved).unwrap());
    assert!(command.status().unwrap().success());
    disk.assert_synced();
    disk.cut_power();
    restore(&mut pods, &["create data-0/member", "remove data-0/uploaded.db", END]);
}

#[test]
fn a_removed_member_is_set_aside_durably() {
    let Some(mut pods) = Pods::new() else { return };
    for size in [2, 1] {
        pods.scale(size);
        pods.await_size(size);
    }

    pods.declare(2);
    let disk =
        start_on_disk(&mut pods, 1, &["create member.removed/member", "create data-1/member*"]);
    pods.await_size(2);
    pods.kill(1);
    disk.cut_power();
}
