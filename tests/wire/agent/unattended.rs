//! Joins without an operator at a terminal: by the service, with `join --exit`, and from token
//! files as people and tools save them.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use rustix::process::Signal;

use super::access::{etcdctl, must};
use super::joining::members;
use super::{Host, Process, until};
use crate::support::node::{B, C, node, token};

/// Writes the configuration of a second machine, which has another loopback address.
fn configure(host: &Host, join: &str) {
    let text = fs::read_to_string(host.path("cluster.kat")).unwrap();
    let (text, data) = (text.replace("127.0.0.1", "127.0.0.2"), host.path("node-b"));
    let own = format!("  dataDir: {}\n  etcdClientURLs: [\"http://127.0.0.2\"]\n", data.display());
    fs::write(host.path("b.kat"), format!("{text}{own}  join: {{{join}}}\n")).unwrap();
}

/// The command of the service on that machine.
const SERVICE: [&str; 6] = ["run", "--init", "--config", "b.kat", "--node-name", "node-b"];

fn configure_both(host: &Host) {
    let (port, file) = (host.client_port - 1, host.path("token"));
    configure(host, &format!("url: \"https://127.0.0.1:{port}\", tokenFile: {}", file.display()));
}

/// Saves a new token as `kat-agent token create >token 2>&1` does. The file appears at once.
fn save_token(host: &Host) {
    let output = host.output(&["token", "create"]);
    must(&output);
    fs::write(host.path("token.new"), [output.stderr, output.stdout].concat()).unwrap();
    fs::rename(host.path("token.new"), host.path("token")).unwrap();
}

/// Runs a command that must succeed, and returns what it prints.
fn succeeds(host: &Host, arguments: &[&str]) -> String {
    let output = host.output(arguments);
    must(&output);
    String::from_utf8(output.stdout).unwrap()
}

fn start_service(host: &Host) -> Process {
    host.start("node-b.log", &SERVICE)
}

#[test]
fn the_service_waits_for_its_token_and_its_cluster_and_never_makes_its_own() {
    let host = Host::for_nodes("home");
    let record = host.path("node-b/kat-state.json");
    for half in ["url: 127.0.0.1", "tokenFile: /nowhere"] {
        configure(&host, half);
        let (exit, said) = host.refused(&SERVICE);
        assert!(exit == 2 && said.contains("needed together") && !record.exists(), "{said}");
    }
    configure_both(&host);
    let mut second = start_service(&host);
    second.wait_for("there is no token in");
    second.stop();
    assert!(!record.exists());

    let mut first = host.init();
    save_token(&host);
    first.stop();
    let mut second = start_service(&host);
    second.wait_for("no node answers at");
    assert!(!record.exists());
    let _first = host.start("run.log", &["run"]);
    // A crash during the join: the next start completes it.
    second.wait_for("Received the store");
    second.kill();
    let mut second = start_service(&host);
    second.wait_for("observing leader");
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b"]);
    assert!(!fs::read_to_string(&record).unwrap().contains("tokenFile"));

    // A member starts as usual, although its token is used.
    second.stop();
    let mut second = start_service(&host);
    second.wait_for("observing leader");

    // A removed node comes back with a new token only.
    must(&host.output(&["member", "remove", "node-b", "--confirm", "home"]));
    assert_eq!(second.end().code(), Some(13), "{}", second.log());
    assert_eq!(host.refused(&SERVICE).0, 13);
    save_token(&host);
    let mut second = start_service(&host);
    second.wait_for("observing leader");
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b"]);
}

#[test]
fn join_exits_once_the_node_has_the_data_and_can_be_repeated() {
    let host = Host::for_nodes("home");
    let _first = host.init();
    let b = node(&host, B);
    let arguments = b.arguments(&token(&host, &[]));
    let join: Vec<&str> = arguments.iter().map(String::as_str).chain(["--exit"]).collect();

    let mut interrupted = host.start("node-b.log", &join);
    until("the node is a learner", || (members(&host.endpoint()).len() == 2).then_some(()));
    interrupted.signal(Signal::TERM);
    assert_eq!(interrupted.end().code(), Some(143), "a join that is undone is no success");

    let said = succeeds(&host, &join);
    assert!(said.contains("kat-agent run --data-dir"), "{said}");
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b*"]);
    assert!(succeeds(&host, &join).contains("already"));
    let mut second = b.run();
    second.wait_for("observing leader");
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b"]);
    assert!(succeeds(&host, &join).contains("already"));
}

#[test]
fn a_token_file_is_read_as_people_and_tools_save_it() {
    let host = Host::for_nodes("home");
    let _first = host.init();
    let json = token(&host, &[]);
    let [url, secret, command] = ["url", "token", "command"].map(|it| json[it].as_str().unwrap());
    let data = host.path("node-b").display().to_string();
    let join = |file: &str| {
        let node = ["--node-name", "node-b", "--data-dir", &data, "--port-offset", "4"];
        host.refused(&[&["join", url, "--dry-run", "--token-file", file][..], &node].concat())
    };
    let with = |bytes: &[u8]| {
        fs::write(host.path("token"), bytes).unwrap();
        join("token")
    };
    let windows = format!("\u{feff}{command}\r\n");
    for bytes in [
        format!("{secret} \r\n").into_bytes(),
        format!("# for node-b\r{secret}\r").into_bytes(),
        format!("{json:#}").into_bytes(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        windows.into_bytes(),
    ] {
        let (exit, said) = with(&bytes);
        assert_eq!(exit, 0, "{said}");
    }
    let other = token(&host, &[]);
    for ((exit, said), (expected, cause)) in [
        (with(b""), (9, "missing")),
        (with(&secret.as_bytes()[..80]), (9, "incomplete")),
        (with(format!("{json}\n{other}").as_bytes()), (9, "there are 2 tokens")),
        (join("/dev/zero"), (2, "limit of 64KiB")),
    ] {
        assert!(exit == expected && said.contains(cause) && !said.contains(secret), "{said}");
    }
}

/// Joins with `--exit`, and deletes the token as a careful script does.
fn join_and_exit(host: &Host, which: (&'static str, u16)) {
    let token = token(host, &[]);
    let arguments = node(host, which).arguments(&token);
    let join: Vec<&str> = arguments.iter().map(String::as_str).chain(["--exit"]).collect();
    succeeds(host, &join);
    let id = token["token"].as_str().unwrap().split('.').nth(1).unwrap();
    succeeds(host, &["token", "delete", id]);
}

#[test]
fn joins_that_exit_cost_no_quorum_and_their_nodes_vote_once_they_run() {
    let host = Host::for_nodes("home");
    let _first = host.init();
    for which in [B, C] {
        join_and_exit(&host, which);
        must(&etcdctl(&host.endpoint(), &["put", "key", "value"]));
    }
    let [mut second, mut third] = [B, C].map(|which| node(&host, which).run());
    second.wait_for("observing leader");
    third.wait_for("observing leader");
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b", "node-c"]);

    // The same for a node that replaces a dead one.
    third.kill();
    fs::remove_dir_all(node(&host, C).data_dir()).unwrap();
    join_and_exit(&host, C);
    let mut third = node(&host, C).run();
    third.wait_for("observing leader");
    assert_eq!(members(&host.endpoint()), ["node-a", "node-b", "node-c"]);
}

#[test]
fn a_waiting_node_lets_the_boot_continue_and_says_for_what_it_waits() {
    let host = Host::for_nodes("home");
    configure_both(&host);
    let manager = UnixDatagram::bind(host.path("notify")).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut command = host.command(&SERVICE);
    command.env("NOTIFY_SOCKET", host.path("notify")).env("WATCHDOG_USEC", "60000000");
    let _service = host.start_command("node-b.log", &mut command);
    for expected in ["STATUS=waiting to join", "READY=1", "WATCHDOG=1"] {
        let mut state = [0; 1024];
        while !state.starts_with(expected.as_bytes()) {
            manager.recv(&mut state).unwrap();
        }
    }

    for command in ["status", "snapshot save home.db", "init --dry-run --port-offset 4"] {
        let arguments: Vec<_> = command.split(' ').chain(["--config", "b.kat"]).collect();
        let (_, said) = host.refused(&arguments);
        assert!(said.contains("waits to join the cluster at https://127.0.0.1"), "{said}");
        assert!(said.contains("no token in") && !said.contains("kat-agent init"), "{said}");
    }
    // The node that `join.url` names may share the file.
    succeeds(&host, &["init", "--dry-run", "--config", "b.kat"]);
}
