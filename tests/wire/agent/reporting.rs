//! Failures show where an operator looks first: in the status, and in `journalctl -p err`.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use super::Host;
use crate::migration::retry;
use crate::support::node::{B, node, token};
use crate::support::process::free_ports;

/// Runs a command, and returns its exit code and all that it prints.
pub(super) fn run(host: &Host, line: &str) -> (i32, String) {
    let output = host.output(&Vec::from_iter(line.split(' ')));
    let said = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap(), String::from_utf8(said).unwrap())
}

/// Waits until `status --check` has this exit code, and the status has this text.
pub(super) fn await_status(host: &Host, exit: i32, text: &str) -> String {
    retry(text, || {
        let has_exit = run(host, "status --check").0 == exit;
        let said = run(host, "status").1;
        if has_exit && said.contains(text) { Ok(said) } else { Err(said) }
    })
}

#[test]
fn the_status_waits_until_the_node_is_ok_or_the_time_is_up() {
    let host = Host::new("home");
    host.init().stop();
    let (exit, said) = run(&host, "status --wait=1s");
    assert!(exit == 3 && said.contains("NOT RUNNING"), "{said}");

    let mut waiting = host.start("wait.log", &["status", "--wait"]);
    waiting.wait_for("waiting: node-a does not run");
    let _agent = host.start("run.log", &["run"]);
    assert!(waiting.end().success());
    assert_eq!(run(&host, "status --wait").0, 0);
}

#[test]
fn the_status_shows_the_first_failure_of_a_backup() {
    let host = Host::new("home");
    host.init().stop();
    fs::remove_dir_all(host.path("kat/backups")).unwrap();
    fs::write(host.path("kat/backups"), "not a directory").unwrap();
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("backup_failed");
    let said = await_status(&host, 20, "!  the last backup of node-a has failed: cannot write");
    assert!(said.contains("\nStorage  format "), "{said}");
}

#[test]
fn the_status_reports_archive_keys_that_differ_but_not_a_rotation() {
    let host = Host::for_nodes("home");
    let [first_file, second_file] = ["a.key", "b.key"].map(|name| host.path(name));
    run(&host, "archive keygen a.key");
    let mut init = host.command(&["init", "--node-name", "node-a", "--set", "archive.url=local"]);
    let mut first = host.start_command("a.log", init.env("KAT_ARCHIVE_KEY_FILE", &first_file));
    first.wait_for("Became leader: node-a");
    let mut join = host.command(&[]);
    join.args(node(&host, B).arguments(&token(&host, &[])));
    let _second = host.start_command("b.log", join.env("KAT_ARCHIVE_KEY_FILE", &second_file));
    let said = await_status(&host, 20, "Copy the cluster's key file");
    assert!(!said.contains("keygen"), "{said}");

    run(&host, "archive keygen b.key");
    await_status(&host, 20, "the archive keys differ: node-a encrypts with ");

    let [old, new] = [&first_file, &second_file].map(|it| fs::read_to_string(it).unwrap());
    fs::write(first_file, format!("{old}{new}")).unwrap();
    fs::write(second_file, format!("{new}{old}")).unwrap();
    let said = await_status(&host, 0, "\nArchive  node-b restorable from");
    assert!(said.lines().filter(|it| it.starts_with("Archive")).all(|it| it.len() <= 80), "{said}");
}

#[test]
fn a_fatal_error_has_the_priority_of_an_error_only_in_the_journal() {
    let host = Host::new("home");
    let stream = File::create(host.path("journal")).unwrap().metadata().unwrap();
    let url = host.endpoint();
    let [peer] = free_ports();
    let unusable_dir = format!(
        "etcd --data-dir cluster.kat/data --listen-client-urls {url} --advertise-client-urls {url} \
         --listen-peer-urls http://127.0.0.1:{peer}"
    );
    for (line, text) in [
        ("run --log-format json --config absent.kat", "fix: "),
        ("run --unknown", "--unknown"),
        ("etcd --unknown", "-unknown"),
        ("etcd --log-format unknown", "failed to verify flags"),
        (&unusable_dir, "discovery failed"),
    ] {
        let mut command = host.command(&Vec::from_iter(line.split(' ')));
        command.env("JOURNAL_STREAM", format!("{}:{}", stream.dev(), stream.ino()));
        for log in ["journal", "redirected"] {
            let mut process = host.start_command(log, &mut command);
            assert!(!process.end().success());
            let said = process.log();
            let error = said.lines().find(|it| it.contains(text)).expect(&said);
            assert_eq!(error.starts_with("<3>"), log == "journal", "{line}: {said}");
        }
    }
}
