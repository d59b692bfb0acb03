//! One table of restores and recoveries, which runs against every mode.
//!
//! `modes.rs` says how each mode is stopped and started. A pod has no command for a stopped member,
//! so it takes only the cases of [`Restorable`].

mod modes;
mod pods;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

use self::modes::{Hosts, Mode};
use crate::support::process::{Folder, run};
use crate::support::wait::until;

/// What a command has printed, as a success or as a failure.
type Printed = Result<String, String>;

fn printed(command: &mut Command) -> Printed {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    if status.success() { Ok(text) } else { Err(text) }
}

/// A cluster that can be restored.
trait Restorable {
    /// The working directory of its commands.
    fn folder(&self) -> &Folder;
    /// Runs etcdctl against a member.
    fn try_etcdctl(&self, at: usize, line: &str) -> Printed;
    fn save(&self, file: &Path);
    fn plan(&mut self, file: &Path) -> Printed;
    /// Stops the first member, and starts it as a cluster of one with the snapshot.
    fn restore(&mut self, file: &Path) -> Printed;

    fn etcdctl(&self, at: usize, line: &str) -> String {
        until(line, || self.try_etcdctl(at, line).ok())
    }

    /// Writes the only key, and returns the revision.
    fn put(&self, at: usize, value: &str) -> i64 {
        let response = self.etcdctl(at, &format!("put k {value} -w json"));
        serde_json::from_str::<Value>(&response).unwrap()["header"]["revision"].as_i64().unwrap()
    }

    fn get(&self, at: usize) -> String {
        self.etcdctl(at, "get k --print-value-only").trim().to_owned()
    }

    /// Saves the value `saved` in a snapshot, and then overwrites it. Returns the file, and the
    /// last revision.
    fn save_and_overwrite(&self) -> (std::path::PathBuf, i64) {
        let file = self.folder().path("saved.db");
        self.put(0, "saved");
        self.save(&file);
        (file, self.put(0, "later"))
    }
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no '{part}' in:\n{text}");
}

/// Makes a test for each mode from the function with this name, which gets a cluster of `$size`.
macro_rules! in_every_mode {
    ($case:ident, $size:expr $(, $pods:ident)?) => {
        mod $case {
            use super::{Hosts, Mode};

            #[test]
            fn holds_for_a_cluster_of_nodes() {
                super::$case(&mut Hosts::bootstrap(Mode::Node, $size));
            }

            #[test]
            fn holds_for_drop_in_members() {
                super::$case(&mut Hosts::bootstrap(Mode::DropIn, $size));
            }

            #[test]
            fn holds_for_embedded_members() {
                super::$case(&mut Hosts::bootstrap(Mode::Embedded, $size));
            }
            $(
                #[test]
                fn $pods() {
                    let Some(mut pods) = super::$pods::bootstrap() else { return };
                    super::$case(&mut pods);
                }
            )?
        }
    };
}

in_every_mode!(a_packed_snapshot_is_restored_above_all_revisions, 1, pods);
fn a_packed_snapshot_is_restored_above_all_revisions(cluster: &mut impl Restorable) {
    let (file, seen) = cluster.save_and_overwrite();
    run(Command::new("gzip").arg(&file));
    let file = file.with_extension("db.gz");
    assert_has(&cluster.plan(&file).unwrap(), "raised to");
    cluster.restore(&file).unwrap();

    assert_eq!(cluster.get(0), "saved");
    assert_has(&cluster.try_etcdctl(0, &format!("get k --rev={seen}")).unwrap_err(), "compacted");
    assert!(cluster.put(0, "new") > seen + 1);
}

in_every_mode!(a_damaged_snapshot_is_refused, 1, pods);
fn a_damaged_snapshot_is_refused(cluster: &mut impl Restorable) {
    let (file, _) = cluster.save_and_overwrite();
    let (mut bytes, damaged) = (fs::read(&file).unwrap(), file.with_extension("damaged"));
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&damaged, bytes).unwrap();

    assert_has(&cluster.plan(&damaged).unwrap_err(), "KAT-E0401");
    assert_has(&cluster.restore(&damaged).unwrap_err(), "KAT-E0401");
    cluster.restore(&file).unwrap();
    assert_eq!(cluster.get(0), "saved");
}

in_every_mode!(a_plan_marks_an_older_and_a_foreign_snapshot, 1, pods);
fn a_plan_marks_an_older_and_a_foreign_snapshot(cluster: &mut impl Restorable) {
    let (own, _) = cluster.save_and_overwrite();
    let other = Hosts::bootstrap(Mode::DropIn, 1);
    let (foreign, _) = other.save_and_overwrite();

    let plan = cluster.plan(&own).unwrap();
    assert_has(&plan, "warning: the snapshot is older than this member");
    assert_has(&plan, "Replaces");
    assert_has(&cluster.plan(&foreign).unwrap(), "warning: the snapshot is of another cluster");
}

in_every_mode!(the_replaced_store_can_be_read_until_it_is_forgotten, 1);
fn the_replaced_store_can_be_read_until_it_is_forgotten(hosts: &mut Hosts) {
    let (file, _) = hosts.save_and_overwrite();
    hosts.restore(&file).unwrap();
    let kept = until("the status lists the old store", || {
        hosts.status(0).split_whitespace().find(|word| word.contains("-old-")).map(str::to_owned)
    });
    let kept = kept.trim_end_matches([',', ':']);

    hosts.agent(&format!("snapshot save old.db --data-dir {kept}")).unwrap();
    let forget = format!("forget kept {kept}");
    assert_has(&hosts.agent(&forget).unwrap(), "Nothing was changed");
    let own = hosts.data_dir(0).join("member");
    hosts.agent(&format!("forget kept {} --confirm", own.display())).unwrap_err();
    assert!(Path::new(kept).exists() && own.exists());
    hosts.agent(&format!("{forget} --confirm")).unwrap();
    assert!(!Path::new(kept).exists());

    hosts.restore(&hosts.folder().path("old.db")).unwrap();
    assert_eq!(hosts.get(0), "later");
}

in_every_mode!(a_token_from_before_a_restore_is_refused, 1);
fn a_token_from_before_a_restore_is_refused(hosts: &mut Hosts) {
    let file = hosts.folder().path("saved.db");
    hosts.etcdctl(0, "user add root:secret");
    hosts.etcdctl(0, "auth enable");
    hosts.save(&file);
    // A token has the log index of its login, which the restored log does not reach.
    for _ in 0..20 {
        hosts.etcdctl(0, "--user root:secret put k v");
    }
    let mut login = Command::new("curl");
    login.args(["--noproxy", "*", "--data", r#"{"name": "root", "password": "secret"}"#]);
    let response = run(login.arg(hosts.endpoint(0) + "/v3/auth/authenticate"));
    let response: Value = serde_json::from_str(&response).unwrap();
    let read = format!("--auth-jwt-token {} get k", response["token"].as_str().unwrap());
    hosts.etcdctl(0, &read);

    hosts.restore(&file).unwrap();
    hosts.etcdctl(0, "--user root:secret get k");
    assert_has(&hosts.try_etcdctl(0, &read).unwrap_err(), "invalid auth token");
}

in_every_mode!(a_recovery_is_refused_beside_a_quorum, 3);
fn a_recovery_is_refused_beside_a_quorum(hosts: &mut Hosts) {
    hosts.put(0, "v");
    hosts.stop(0);
    assert_has(&hosts.recover(0).unwrap_err(), "has not lost its quorum");
    hosts.stop(2);
    assert_has(&hosts.recover(0).unwrap_err(), "has not lost its quorum");

    hosts.start(0);
    assert_eq!(hosts.get(0), "v");
}

in_every_mode!(a_majority_that_returns_after_a_recovery_stops_and_joins, 3);
fn a_majority_that_returns_after_a_recovery_stops_and_joins(hosts: &mut Hosts) {
    let seen = hosts.put(0, "v");
    (0..3).for_each(|at| hosts.stop(at));
    hosts.start(0);
    until("the status says why it waits", || hosts.status(0).contains("no quorum").then_some(()));
    hosts.stop(0);
    hosts.recover(0).unwrap();
    hosts.start(0);
    assert!(hosts.put(0, "recovered") > seen + 1);

    (1..3).for_each(|at| hosts.start(at));
    (1..3).for_each(|at| assert_has(&hosts.await_end(at), "KAT-E0509"));
    assert_has(&hosts.recover(1).unwrap_err(), "recovered or restored already");

    // The member remembers it, also when the recovered one is down.
    hosts.stop(0);
    hosts.start(1);
    assert_has(&hosts.await_end(1), "KAT-E0509");
    hosts.start(0);
    assert_eq!(hosts.get(0), "recovered");

    for at in 1..3 {
        hosts.join(at);
        assert_eq!(hosts.get(at), "recovered");
    }
    until("all vote", || hosts.status(0).contains("3 of 3 voters up").then_some(()));
}

in_every_mode!(a_standby_reports_its_lag_and_takes_over, 2);
fn a_standby_reports_its_lag_and_takes_over(hosts: &mut Hosts) {
    const STANDBY: usize = 2;
    let lag = |hosts: &Hosts, at| -> Option<u64> {
        let status = hosts.status(at);
        let line = status.lines().find(|line| line.starts_with("Learner"))?;
        line.strip_suffix("s behind")?.rsplit(' ').next()?.parse().ok()
    };
    hosts.add_learner();
    hosts.put(0, "early");
    until("the standby is current", || lag(hosts, STANDBY).filter(|lag| *lag == 0));
    let record = hosts.data_dir(STANDBY).join("member/last-write.json");
    until("the standby dates its data", || record.exists().then_some(()));
    assert!(!hosts.status(STANDBY).contains("Kept"), "the record is in use");
    until("a node saves a backup", || {
        hosts.backups(STANDBY).is_none_or(|list| list.contains("node-c")).then_some(())
    });

    // The leader measures a standby that is down.
    hosts.stop(STANDBY);
    let seen = hosts.put(0, "v");
    until("the lag grows", || lag(hosts, 0).filter(|lag| *lag >= 4));
    hosts.start(STANDBY);
    until("the standby catches up", || lag(hosts, STANDBY).filter(|lag| *lag == 0));

    // The stop of the standby does not make its data look newer.
    (0..2).for_each(|at| hosts.stop(at));
    until("the standby is cut off", || lag(hosts, STANDBY).filter(|lag| *lag >= 8));
    hosts.stop(STANDBY);
    let printed = hosts.recover(STANDBY).unwrap();
    let store = printed.lines().find(|line| line.starts_with("Store")).unwrap();
    let age = store.rsplit_once('(').unwrap().1;
    let seconds = age.strip_suffix("s ago)").map(|seconds| seconds.parse::<u64>().unwrap());
    assert!(seconds.is_none_or(|seconds| seconds >= 5), "{printed}");

    hosts.start(STANDBY);
    assert_eq!(hosts.get(STANDBY), "v");
    assert!(hosts.put(STANDBY, "recovered") > seen + 1);
    (0..2).for_each(|at| hosts.start(at));
    (0..2).for_each(|at| assert_has(&hosts.await_end(at), "KAT-E0509"));
}

in_every_mode!(a_majority_that_returns_after_a_restore_stops, 3);
fn a_majority_that_returns_after_a_restore_stops(hosts: &mut Hosts) {
    let (file, _) = hosts.save_and_overwrite();
    (0..3).for_each(|at| hosts.stop(at));
    restore_and_let_the_others_return(hosts, &file);
}

in_every_mode!(a_majority_that_returns_after_a_restore_on_a_new_disk_stops, 3);
fn a_majority_that_returns_after_a_restore_on_a_new_disk_stops(hosts: &mut Hosts) {
    let (file, _) = hosts.save_and_overwrite();
    (0..3).for_each(|at| hosts.stop(at));
    fs::remove_dir_all(hosts.data_dir(0)).unwrap();
    restore_and_let_the_others_return(hosts, &file);
}

fn restore_and_let_the_others_return(hosts: &mut Hosts, file: &Path) {
    hosts.restore(file).unwrap();
    assert_eq!(hosts.get(0), "saved");

    (1..3).for_each(|at| hosts.start(at));
    (1..3).for_each(|at| assert_has(&hosts.await_end(at), "KAT-E0509"));
    assert_eq!(hosts.get(0), "saved");
}

in_every_mode!(a_quorum_that_has_served_throughout_keeps_serving, 3);
fn a_quorum_that_has_served_throughout_keeps_serving(hosts: &mut Hosts) {
    let (file, _) = hosts.save_and_overwrite();
    hosts.stop(0);
    hosts.put(1, "meanwhile");
    hosts.restore(&file).unwrap();

    for at in 0..3 {
        let status = until("the status names the other cluster", || {
            Some(hosts.status(at)).filter(|status| status.contains("two clusters take writes"))
        });
        assert_has(&status, "CRITICAL");
    }
    hosts.put(1, "old");
    assert_eq!([hosts.get(0), hosts.get(2)], ["saved", "old"]);
}
