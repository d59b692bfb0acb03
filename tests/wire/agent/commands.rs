//! Commands of `kat-agent` that start no agent: `env`, `version`, help, dry runs.

use std::process::Command;

use super::Host;
use crate::support::process::peer;

fn said(host: &Host, arguments: &[&str]) -> String {
    let output = host.output(arguments);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn env_prints_the_endpoint_for_each_shell() {
    let host = Host::new("home");
    let text = said(&host, &["env"]);
    assert!(text.starts_with("export ETCDCTL_ENDPOINTS='http://127.0.0.1:"), "{text}");
    assert!(text.contains(&host.client_port.to_string()), "{text}");
    let fish = said(&host, &["env", "--shell", "fish"]);
    assert!(fish.starts_with("set -gx ETCDCTL_ENDPOINTS '"), "{fish}");
    let unset = said(&host, &["env", "--unset"]);
    assert!(unset.starts_with("unset ETCDCTL_ENDPOINTS ETCDCTL_"), "{unset}");
}

#[test]
fn env_knows_the_ports_of_an_existing_node() {
    let host = Host::new("home");
    host.init().stop();
    std::fs::remove_file(host.path("cluster.kat")).unwrap();
    let text = said(&host, &["env"]);
    assert!(text.contains(&host.endpoint()), "{text}");
}

/// `etcdctl snapshot save` takes a single endpoint, so `env` must print one.
#[test]
fn a_snapshot_can_be_saved_with_the_output_of_env() {
    let host = Host::new("home");
    let data = host.path("its data").display().to_string();
    let mut agent = host.start("init.log", &["init", "--node-name", "node-a", "--data-dir", &data]);
    agent.wait_for("Became leader: node-a");
    std::fs::remove_file(host.path("cluster.kat")).unwrap();
    let agents = std::path::Path::new(env!("CARGO_BIN_EXE_kat-agent"));
    let folders = [agents, &peer("etcdctl")].map(|program| program.parent().unwrap().to_owned());
    for all in ["", " --all"] {
        let line = format!(
            "eval \"$(kat-agent env --data-dir '{data}'{all})\" && etcdctl snapshot save a{}.db",
            all.len()
        );
        let mut command = host.folder.command("/bin/sh");
        command.args(["-c", &line]);
        let output = command.env("PATH", std::env::join_paths(&folders).unwrap()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    assert!(host.path("a0.db").exists() && host.path("a6.db").exists());
    agent.stop();
    let (exit, said) = host.refused(&["env", "--all", "--data-dir", &data]);
    assert!(exit == 3 && said.contains("no node runs in"), "{said}");
}

#[test]
fn a_dry_run_prints_the_plan_and_changes_nothing() {
    let host = Host::new("home");
    let text = said(&host, &["init", "--dry-run", "--node-name", "node-a"]);
    for word in ["home", "node-a", "/kat/config/cluster_uid", &host.endpoint()] {
        assert!(text.contains(word), "{word}: {text}");
    }
    assert!(text.contains(&host.data_dir().display().to_string()), "{text}");
    assert!(!host.data_dir().exists());
    std::fs::create_dir_all(host.data_dir()).unwrap();
    std::fs::write(host.data_dir().join("x"), "").unwrap();
    assert_eq!(host.refused(&["init", "--dry-run"]).0, 8, "the code that init would end with");
}

#[test]
fn the_version_names_ours_and_that_of_the_api() {
    let host = Host::new("home");
    let text = said(&host, &["version"]);
    assert!(text.contains(env!("CARGO_PKG_VERSION")) && text.contains("3.7.5"), "{text}");
    let json: serde_json::Value =
        serde_json::from_str(&said(&host, &["version", "--json"])).unwrap();
    assert_eq!(json["etcd"], "3.7.5");
    // A build from a tarball has no commit. `make release` checks that it is the right one.
    let named = text.split_once(", commit ").map(|(_, commit)| commit.trim_end());
    assert_eq!(named, json["commit"].as_str(), "{text}");
    if let Some(commit) = option_env!("KAT_COMMIT") {
        assert_eq!(named.unwrap_or_default(), commit);
    } else {
        let is_checkout = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(".git").exists();
        assert_eq!(named.is_some(), is_checkout, "{text}");
    }
}

#[test]
fn a_bare_command_shows_help_with_examples() {
    let host = Host::new("home");
    let output = host.output(&[]);
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("Examples:") && text.contains("init"), "{text}");
}

#[test]
fn config_print_says_which_values_are_not_those_of_the_file() {
    let host = Host::new("home");
    host.init().stop();
    let text = std::fs::read_to_string(host.path("cluster.kat")).unwrap();
    let text = text.replace("name: home", "name: shop").replace("Seconds: 5", "Seconds: 9");
    std::fs::write(host.path("other.kat"), text).unwrap();
    let print = ["config", "print", "--config", "other.kat"];
    assert!(said(&host, &print).contains("leaderLeaseTTLSeconds: 5\n"));
    let (exit, note) = host.refused(&print);
    assert!(exit == 0 && note.contains("not those of the file"), "{note}");
    assert!(note.contains("leaderLeaseTTLSeconds: 5 is in effect, not 9"), "{note}");
    let alone = [&print[..], &["--file-only"]].concat();
    let text = said(&host, &alone);
    assert!(text.contains("name: shop") && text.contains("leaderLeaseTTLSeconds: 9\n"), "{text}");
    assert_eq!(host.refused(&alone), (0, String::new()));
}

#[test]
fn kat_socket_is_a_further_path_of_the_admin_socket() {
    let host = Host::new("home");
    let path = host.path("sockets/admin");
    let start = |words: &[&str]| {
        let mut agent = host.start_command("log", host.command(words).env("KAT_SOCKET", &path));
        agent.wait_for("Became leader: node-a");
        agent
    };
    let version = || {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-m", "20", "--noproxy", "*", "--unix-socket", "sockets/admin"]);
        let output = curl.arg("http://localhost/version").current_dir(host.path("")).output();
        String::from_utf8_lossy(&output.unwrap().stdout).contains("\"kat\"").then_some(())
    };
    // The second start finds what a crash has left.
    for words in [&["init", "--node-name", "node-a"][..], &["run"]] {
        let _agent = start(words);
        crate::support::wait::until("the socket answers", version);
    }
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "precious").unwrap();
    start(&["run"]).wait_for("KAT_SOCKET has no effect");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
}
