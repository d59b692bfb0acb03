//! Secrets stay out of the log and of error messages.

use std::fs;
use std::process::Command;

use etcd_client::{Client, ConnectOptions};

use super::kat;
use crate::support::process::{Process, confine};
use crate::support::server::connect;
use crate::support::wait::{block_on, until};

const SECRET: &str = "made-up-value";

#[test]
fn no_password_or_value_is_logged_at_any_level() {
    let variables = [
        ("ETCD_ROOT_PASSWORD", SECRET),
        ("ETCD_DISCOVERY_PASSWORD", SECRET),
        ("ETCD_DISCOVERY_USER", &format!("user:{SECRET}")),
    ];
    let flags = ["--log-level=debug", "--warning-apply-duration=1ns", "--bcrypt-cost=4"];
    let server = kat(&flags).variables(&variables).start();
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        client.user_add("root", SECRET, None).await.unwrap();
        client.user_change_password("root", SECRET).await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        client.auth_enable().await.unwrap();
        let login = |password: String| Some(ConnectOptions::new().with_user("root", password));
        assert!(Client::connect([server.endpoint()], login(format!("{SECRET}!"))).await.is_err());
        let mut root = Client::connect([server.endpoint()], login(SECRET.into())).await.unwrap();
        root.put("key", SECRET, None).await.unwrap();
    });
    let log = server.log();
    assert!(variables.iter().all(|(name, _)| log.contains(name)), "{log}");
    assert!(!log.contains(SECRET), "{log}");
}

#[test]
fn a_refused_flag_is_shown_without_its_password() {
    for flag in [
        format!("--advertise-client-urls=http://user:{SECRET}@127.0.0.1:1"),
        format!("--initial-cluster=wire=http://user:{SECRET}@127.0.0.1:1"),
        format!("---discovery-password={SECRET}"),
    ] {
        let (_, said) = kat(&[&flag]).refused();
        assert!(said.contains("<redacted>") && !said.contains(SECRET), "{said}");
    }
}

#[test]
fn a_password_file_is_read_however_it_is_saved_or_its_flaw_is_named() {
    let server = kat(&["--bcrypt-cost=4"]).start();
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        client.user_add("root", SECRET, None).await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        client.auth_enable().await.unwrap();
    });
    let run = |endpoint: &str, bytes: Vec<u8>| {
        fs::write(server.path("password"), bytes).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_kat-agent"));
        command.args(["run", "--user=root", "--password-file=password", "--node-name=a"]);
        command.args(["--advertise-address=127.0.0.1", "--endpoints", endpoint]);
        confine(&mut command, &server.path("")).current_dir(server.path(""));
        let mut agent = Process::start(&mut command, server.path("agent.log"));
        agent.end();
        assert!(!agent.log().contains(SECRET), "{}", agent.log());
        agent.log()
    };
    let windows = format!("\u{feff}{SECRET}\r\n");
    fs::write(server.path("password"), &windows).unwrap();
    for (words, exit) in [("du", 0), ("top", 0), ("migrate finish", 12)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kat-agent"));
        confine(&mut command, &server.path("")).current_dir(server.path(""));
        command.args(words.split(' ')).args(["--password-file=password", "-w", "json"]);
        command.envs([("ETCDCTL_USER", "root"), ("ETCDCTL_PASSWORD", "overridden")]);
        let output = command.env("ETCDCTL_ENDPOINTS", server.endpoint()).output().unwrap();
        let json = if exit == 0 { &output.stdout } else { &output.stderr };
        assert!(output.status.code() == Some(exit) && json.starts_with(b"{"), "{output:?}");
    }
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    // Only a user that has logged in learns that the store has no cluster.
    let logged_in = "that store has no";
    for (bytes, expected) in [
        (windows.into_bytes(), logged_in),
        (utf16, logged_in),
        (format!("{SECRET} \r\n").into(), "ends with white space"),
        (format!("# root\n{SECRET}\n").into(), "has several lines"),
    ] {
        let said = run(&server.endpoint(), bytes);
        assert!(said.contains(expected), "{said}");
    }
    let with_password = server.endpoint().replace("//", &format!("//root:{SECRET}@"));
    assert!(run(&with_password, SECRET.into()).contains("must not contain a user"));
}

#[test]
fn a_new_root_password_in_the_file_needs_no_restart() {
    let builder = kat(&["--bcrypt-cost=4"]).variables(&[("KAT_ROOT_PASSWORD_FILE", "password")]);
    fs::write(builder.path("password"), "first\n").unwrap();
    let server = builder.start();
    let is_right = |password: &str| {
        let login = Some(ConnectOptions::new().with_user("root", password));
        block_on(Client::connect([server.endpoint()], login)).is_ok()
    };
    assert!(is_right("first"));
    fs::write(builder.path("password"), SECRET).unwrap();
    until("the new password is in force", || is_right(SECRET).then_some(()));
    assert!(!is_right("first") && !server.log().contains(SECRET));
}
