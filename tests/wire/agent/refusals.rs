//! Refused starts of an agent: exit codes, messages, and unchanged data.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::restores::shell;
use super::{Host, block_on, write_record};
use crate::support::process::await_free;

/// Everything below a folder, by name.
fn listing(folder: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        names.push(entry.path().display().to_string());
        if entry.path().is_dir() {
            names.extend(listing(&entry.path()));
        }
    }
    names.sort();
    names
}

/// Checks that `init` and `run` are refused, and leave the directory alone.
fn check(host: &Host, init: i32, run: i32, words: &str) {
    let before = listing(&host.data_dir());
    for (command, expected) in [("init", init), ("run", run)] {
        let (exit, said) = host.refused(&[command, "--node-name", "node-a"]);
        assert_eq!(exit, expected, "{command}: {said}");
        assert!(said.contains("error: ") && said.contains("fix:  "), "{said}");
        assert!(said.contains(&format!("(exit {exit})")), "{said}");
        if command == "init" {
            assert!(said.contains(words), "{said}");
        }
    }
    assert_eq!(listing(&host.data_dir()), before);
}

#[test]
fn run_never_makes_a_cluster() {
    let host = Host::new("home");
    let (exit, said) = host.refused(&["run"]);
    assert!(exit == 6 && said.contains("kat-agent init"), "{said}");
    assert!(!host.data_dir().exists());
    let elsewhere = host.path("elsewhere");
    let (exit, said) = host.refused(&["run", "--data-dir", elsewhere.to_str().unwrap()]);
    assert!(exit == 6 && said.contains("kat-agent init"), "{said}");
    assert!(!elsewhere.exists());
}

#[test]
fn another_clusters_directory_is_refused() {
    let host = Host::new("home");
    write_record(&host.data_dir(), "initialised", "garden");
    let before = listing(&host.data_dir());
    let (exit, said) = host.refused(&["init"]);
    assert_eq!(exit, 8, "{said}");
    assert!(said.contains("\"garden\"") && said.contains("\"home\""), "{said}");
    assert!(said.contains("--data-dir"), "{said}");
    assert_eq!(listing(&host.data_dir()), before);
}

#[test]
fn a_half_joined_or_removed_node_makes_no_cluster() {
    for (state, exit, words) in [
        ("join.in-progress", 8, "kat-agent join URL"),
        ("join.requested", 8, "kat-agent join URL"),
        ("removed", 13, "kat-agent token create"),
    ] {
        let host = Host::new("home");
        write_record(&host.data_dir(), state, "home");
        check(&host, exit, exit, words);
    }
}

#[test]
fn the_store_of_a_dropin_etcd_is_refused() {
    let host = Host::new("home");
    fs::create_dir_all(host.data_dir().join("member/log")).unwrap();
    check(&host, 8, 8, "kat-agent etcd --data-dir");
}

#[test]
fn foreign_files_are_named() {
    let host = Host::new("home");
    fs::create_dir_all(host.data_dir()).unwrap();
    for name in ["a.txt", "b.txt", "c.txt", "d.txt", "e.txt", "f.txt"] {
        fs::write(host.data_dir().join(name), "").unwrap();
    }
    check(&host, 8, 6, "a.txt, b.txt, c.txt, d.txt, e.txt\n");
}

#[test]
fn a_malformed_state_file_is_not_changed() {
    let host = Host::new("home");
    fs::create_dir_all(host.data_dir()).unwrap();
    fs::write(host.data_dir().join("kat-state.json"), "{\"state\":").unwrap();
    check(&host, 11, 11, "kat-state.json");
}

#[test]
fn a_damaged_state_file_is_replaced_as_the_error_says() {
    let host = Host::new("home");
    let data = host.path("own directory");
    let own = ["--data-dir", data.to_str().unwrap()];
    let mut agent = host.start("init.log", &["init", own[0], own[1], "--node-name", "node-a"]);
    agent.wait_for("Became leader: node-a");
    agent.stop();
    let record = data.join("kat-state.json");
    let whole = fs::read(&record).unwrap();
    // Another UID, in valid JSON: it would replace that of the cluster.
    let mut flipped = whole.clone();
    let uid = flipped.windows(8).position(|text| text == b"\"uid\": \"").unwrap() + 8;
    flipped[uid] ^= 1;
    for (command, damage) in
        [("run", &b"{"[..]), ("status", b"\xff"), ("run", &flipped), ("run", b"")]
    {
        fs::write(&record, damage).unwrap();
        if damage.is_empty() {
            fs::remove_file(&record).unwrap();
        }
        let (exit, said) = host.refused(&[command, own[0], own[1]]);
        assert!(exit == 11 && said.contains("\n        kat-agent run --data-dir '"), "{said}");
        let line = said.lines().find_map(|line| line.trim().strip_prefix("fix:  ")).unwrap();
        let copy = line.split("   ").next().unwrap();
        assert!(Command::new("sh").args(["-c", copy]).status().unwrap().success(), "{said}");
        assert_eq!(fs::read(&record).unwrap(), whole);
    }
    for path in [&record, &data.join("kat-state.json.copy")] {
        fs::write(path, "").unwrap();
    }
    let (exit, said) = host.refused(&["run", own[0], own[1]]);
    assert!(exit == 11 && said.contains("mv '") && said.contains("snapshot restore"), "{said}");
    fs::write(&record, whole).unwrap();
    let mut agent = host.start("run.log", &["run", own[0], own[1]]);
    agent.wait_for("Became leader: node-a");
    agent.stop();
}

#[test]
fn a_directory_in_use_names_its_process() {
    let host = Host::new("home");
    let mut agent = host.init();
    let process = agent.id().to_string();
    let (exit, said) = host.refused(&["init"]);
    assert!(exit == 8 && said.contains(&process), "{said}");
    let (exit, said) = host.refused(&["run"]);
    assert!(exit == 8 && said.contains(&process), "{said}");
    block_on(async { host.client().await.put("k", "v", None).await.unwrap() });
    agent.stop();
}

#[test]
fn a_taken_port_is_named_with_its_holder() {
    let host = Host::new("home");
    let taken = TcpListener::bind(("127.0.0.1", host.client_port)).unwrap();
    let (exit, said) = host.refused(&["init"]);
    assert_eq!(exit, 7, "{said}");
    assert!(said.contains(&format!("Port-{}-Free", host.client_port)), "{said}");
    assert!(said.contains(&std::process::id().to_string()), "{said}");
    assert!(!host.data_dir().exists(), "nothing was begun");
    drop(taken);
    await_free(host.client_port);
    host.init().stop();
}

#[test]
fn a_wrong_configuration_creates_nothing() {
    let host = Host::new("home");
    let text = fs::read_to_string(host.path("cluster.kat")).unwrap();
    fs::write(host.path("cluster.kat"), text.replace("apiPort", "apiProt")).unwrap();
    let (exit, said) = host.refused(&["init"]);
    assert_eq!(exit, 6, "{said}");
    assert!(said.contains("did you mean \"apiPort\"") && said.contains("^^^^"), "{said}");
    let (exit, said) = host.refused(&["init", "--json"]);
    assert_eq!(exit, 6);
    let json: serde_json::Value = serde_json::from_str(said.trim()).unwrap();
    assert_eq!(json["error"]["exit"], 6, "{json}");
    assert!(!host.data_dir().exists());
    let (exit, _) = host.refused(&["init", "--nonsense"]);
    assert_eq!(exit, 2);
}

#[test]
fn a_path_that_cannot_be_used_is_not_replaced() {
    let host = Host::new("home");
    fs::write(host.path("file"), "").unwrap();
    let wish = host.path("file/etcd");
    let (exit, said) = host.refused(&["init", "--data-dir", wish.to_str().unwrap()]);
    assert!(exit == 4 && said.contains("file"), "{said}");
}

#[test]
fn a_missing_part_of_the_store_is_not_created_again() {
    let host = Host::new("home");
    host.init().stop();
    for part in ["log", "state"] {
        let (whole, away) = (host.data_dir().join("member").join(part), host.path(part));
        fs::rename(&whole, &away).unwrap();
        let (exit, said) = host.refused(&["run"]);
        assert!(exit == 11 && said.contains(part), "{said}");
        assert!(!whole.exists(), "nothing was made in its place");
        fs::rename(&away, &whole).unwrap();
    }
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Became leader: node-a");
    agent.stop();
}

#[test]
fn a_data_directory_that_cannot_be_read_is_not_reported_as_missing() {
    let host = Host::new("home");
    // Without these capabilities, the mode of a directory applies to root too.
    let is_root = rustix::process::geteuid().is_root();
    let limit = if is_root { "setpriv --bounding-set=-dac_override,-dac_read_search" } else { "" };
    let run = || {
        let output = shell(&host, &format!("{limit} \"$0\" run"));
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, said) = run();
    assert!(code == Some(6) && said.contains("no cluster in"), "{code:?}: {said}");

    fs::create_dir_all(host.data_dir()).unwrap();
    fs::set_permissions(host.data_dir(), fs::Permissions::from_mode(0o000)).unwrap();
    let (code, said) = run();
    fs::remove_dir(host.data_dir()).unwrap();
    assert!(code == Some(4) && said.contains("belongs to another user"), "{code:?}: {said}");
}
