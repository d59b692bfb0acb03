//! Starts that operators already have for etcd: a systemd unit with its environment, a
//! static pod, a configuration file. Each works unchanged, with stock etcd and with kat.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use super::{READY, page};
use crate::support::process::Folder;
use crate::support::server::{Builder, CLIENT, EXTRA, PEER, Program, Server, connect};
use crate::support::wait::{block_on, until};

/// A server that gets no flags but those of the test.
fn bare(program: Program, flags: &[&str]) -> Builder {
    Server::builder(program).no_defaults().flags(flags).ready_when(READY)
}

/// A server with flags beside the usual ones.
fn usual(program: Program, flags: &[&str]) -> Builder {
    Server::builder(program).flags(flags).ready_when(READY)
}

/// Name, peer URLs and client URLs of the first member.
fn member(server: &Server) -> (String, Vec<String>, Vec<String>) {
    block_on(async {
        let mut store = connect(&server.endpoint()).await;
        let members = store.member_list().await.unwrap();
        let member = &members.members()[0];
        (member.name().to_owned(), member.peer_urls().to_vec(), member.client_urls().to_vec())
    })
}

#[test]
fn a_unit_with_an_environment_file_starts_unchanged() {
    for program in Program::BOTH {
        let builder = bare(program, &[]).variables(&[
            ("ETCD_NAME", "unit"),
            ("ETCD_DATA_DIR", "var/lib/etcd"),
            ("ETCD_LISTEN_CLIENT_URLS", "CLIENT_URL"),
            ("ETCD_ADVERTISE_CLIENT_URLS", "CLIENT_URL"),
            ("ETCD_LISTEN_PEER_URLS", "PEER_URL"),
            ("ETCD_INITIAL_ADVERTISE_PEER_URLS", "PEER_URL"),
            ("ETCD_INITIAL_CLUSTER", "unit=PEER_URL"),
            ("ETCD_INITIAL_CLUSTER_STATE", "new"),
            ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster-1"),
            ("ETCD_AUTO_COMPACTION_RETENTION", "1"),
            ("ETCD_QUOTA_BACKEND_BYTES", "8589934592"),
            ("ETCD_STRICT_RECONFIG_CHECK", "true"),
            ("ETCD_LOG_OUTPUTS", "stderr"),
            ("ETCD_DEBUG", "false"),
            ("ETCD_PROXY", ""),
            ("ETCD_UNHEARD_OF", "false"),
        ]);
        let socket = builder.path("notify");
        let notify = UnixDatagram::bind(&socket).unwrap();
        notify.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let server = builder.variables(&[("NOTIFY_SOCKET", socket.to_str().unwrap())]).start();
        let used = server.line("recognized and used environment variable");
        assert!(used["variable-name"].as_str().unwrap().starts_with("ETCD_"), "{used}");
        for name in ["ETCD_UNHEARD_OF=false", "ETCD_PROXY="] {
            let log = server.log();
            let logged = format!("\"environment-variable\":\"{name}\"");
            assert!(log.contains(&logged), "{program:?}: {name}: {log}");
        }
        assert!(server.path("var/lib/etcd/member").exists(), "{program:?}");
        let (peers, clients) = (vec![server.url(PEER)], vec![server.url(CLIENT)]);
        assert_eq!(member(&server), ("unit".to_owned(), peers, clients), "{program:?}");
        let mut received = String::new();
        while !received.contains("READY=1") {
            let mut buffer = [0; 256];
            let length = notify.recv(&mut buffer).expect("the service manager is told in time");
            received += &String::from_utf8_lossy(&buffer[..length]);
        }
    }
}

#[test]
fn a_static_pod_starts_unchanged() {
    for program in Program::BOTH {
        let builder = bare(
            program,
            &[
                "--advertise-client-urls=CLIENT_URL",
                "--data-dir=etcd",
                "--feature-gates=InitialCorruptCheck=true",
                "--initial-advertise-peer-urls=PEER_URL",
                "--initial-cluster=pod=PEER_URL",
                "--listen-client-urls=CLIENT_URL",
                "--listen-metrics-urls=EXTRA_URL",
                "--listen-peer-urls=PEER_URL",
                "--name=pod",
                "--snapshot-count=10000",
                "--watch-progress-notify-interval=5s",
            ],
        );
        let server = builder.start();
        assert_eq!(member(&server).0, "pod");
        for path in ["/livez", "/readyz", "/health?exclude=NOSPACE&serializable=true"] {
            let page = page(&server.url(EXTRA), path);
            assert!(page.starts_with("HTTP/1.1 200"), "{program:?}: {path}");
        }
        let start = server.line("starting an etcd server");
        assert_eq!(start["feature-gates"], "InitialCorruptCheck=true");
    }
}

/// The sample configuration file of etcd: all its keys and values.
fn distributed(client: &str, peer: &str) -> String {
    format!(
        "# A member.\nname: 'file'\ndata-dir: data\nwal-dir:\nsnapshot-count: 10000\n\
         heartbeat-interval: 100\nelection-timeout: 1000\nquota-backend-bytes: 0\n\
         listen-peer-urls: {peer}\nlisten-client-urls: {client}\nmax-snapshots: 5\nmax-wals: 5\n\
         cors:\ninitial-advertise-peer-urls: {peer}\nadvertise-client-urls: {client}\n\
         discovery:\ndiscovery-fallback: 'proxy'\ndiscovery-proxy:\ndiscovery-srv:\n\
         initial-cluster:\ninitial-cluster-token: 'etcd-cluster'\ninitial-cluster-state: 'new'\n\
         strict-reconfig-check: false\nenable-pprof: true\nproxy: 'off'\n\
         proxy-failure-wait: 5000\nproxy-read-timeout: 0\nclient-transport-security:\n  \
         cert-file:\n  key-file:\n  client-cert-auth: false\n  trusted-ca-file:\n  \
         auto-tls: false\npeer-transport-security:\n  cert-file:\n  key-file:\n  \
         client-cert-auth: false\n  trusted-ca-file:\n  auto-tls: false\n  allowed-cn:\n  \
         allowed-hostname:\nself-signed-cert-validity: 1\nlog-level: debug\nlogger: zap\n\
         log-outputs: [stderr]\nforce-new-cluster: false\nauto-compaction-mode: periodic\n\
         auto-compaction-retention: \"1\"\nwatch-progress-notify-interval: 600000000000\n\
         tls-min-version: 'TLS1.2'\ntls-max-version: 'TLS1.3'\n"
    )
}

#[test]
fn the_sample_configuration_file_starts_unchanged() {
    for by_variable in [false, true] {
        for program in Program::BOTH {
            // With a file, flags and other variables are ignored, even invalid ones.
            let variables = [("ETCD_MAX_TXN_OPS", "x"), ("ETCD_NAME", "variable")];
            let builder = bare(program, &["--name=flag"]).variables(&variables);
            let builder = match by_variable {
                true => builder.variables(&[("ETCD_CONFIG_FILE", "etcd.conf.yml")]),
                false => builder.flags(&["--config-file=etcd.conf.yml"]),
            };
            let file = distributed(&builder.url(CLIENT), &builder.url(PEER));
            fs::write(builder.path("etcd.conf.yml"), file).unwrap();
            let server = builder.start();
            let loaded = server.line("loaded server configuration");
            assert_eq!(loaded["path"], "etcd.conf.yml", "{program:?}");
            let deprecated = server.line("--max-snapshots is deprecated in 3.6");
            assert_eq!(deprecated["level"], "warn", "{program:?}");
            assert_eq!(member(&server).0, "file", "{program:?}");
        }
    }
}

#[test]
fn the_first_log_line_has_etcds_fields() {
    let builder = usual(
        Program::Etcd,
        &[
            "--advertise-client-urls=CLIENT_URL",
            "--initial-advertise-peer-urls=PEER_URL",
            "--initial-cluster=wire=PEER_URL",
            "--snapshot-catchup-entries=1000",
            "--auto-compaction-retention=90m",
            "--cors=http://a:1,http://b:2",
            "--feature-gates=AllBeta=true",
        ],
    );
    let start = |program: Program| {
        let server = builder.clone().program(program).folder(&Folder::new()).start();
        server.line("starting an etcd server")
    };
    let (theirs, ours) = (start(Program::Etcd), start(Program::Kat));
    for name in [
        "etcd-version",
        "member-initialized",
        "name",
        "snapshot-count",
        "snapshot-catchup-entries",
        "listen-peer-urls",
        "listen-client-urls",
        "initial-advertise-peer-urls",
        "advertise-client-urls",
        "initial-cluster",
        "initial-cluster-state",
        "initial-cluster-token",
        "cors",
        "max-request-bytes",
        "v2-deprecation",
    ] {
        assert_eq!(ours[name], theirs[name], "{name}");
    }
    assert_eq!(ours["snapshot-catchup-entries"], 1000);
    let urls: Vec<Value> = vec![builder.url(CLIENT).into()];
    assert_eq!(ours["advertise-client-urls"], Value::Array(urls));
}

#[test]
fn old_spellings_start_with_a_warning() {
    let flags = [
        "--enable-v2=true",
        "--experimental-initial-corrupt-check=true",
        "--experimental-watch-progress-notify-interval=5s",
    ];
    assert_eq!(bare(Program::Etcd, &flags).refused().0, 2, "etcd itself has dropped them");
    let server = usual(Program::Kat, &flags).start();
    for warning in [
        "--enable-v2 has no effect any more",
        "--experimental-initial-corrupt-check is now --feature-gates=InitialCorruptCheck=true",
        "--experimental-watch-progress-notify-interval is now --watch-progress-notify-interval",
    ] {
        assert_eq!(server.line(warning)["level"], "warn");
    }
}

/// The flags that describe a new cluster count at the first start alone.
#[test]
fn flags_of_a_new_cluster_are_ignored_later() {
    for program in Program::BOTH {
        let builder = usual(program, &["--name=first"]);
        let urls = |flags: [&str; 3]| member(&builder.clone().flags(&flags).start()).1;
        let first = urls([
            "--initial-advertise-peer-urls=http://127.0.0.1:380",
            "--initial-cluster=first=http://127.0.0.1:380",
            "--initial-cluster-state=new",
        ]);
        let later = urls([
            "--initial-advertise-peer-urls=http://127.0.0.1:381",
            "--initial-cluster=other=http://127.0.0.1:1,another=http://127.0.0.1:2",
            "--initial-cluster-state=existing",
        ]);
        assert_eq!(first, later, "{program:?}");
    }
}

/// The folders of a rotated log are created; those of other logs are not.
#[test]
fn a_rotated_log_is_written_to_its_own_folder() {
    for program in Program::BOTH {
        let flags = [
            "--log-outputs=stderr,var/log/own.log",
            "--enable-log-rotation",
            "--log-rotation-config-json={\"maxsize\":1,\"maxbackups\":2}",
        ];
        let server = usual(program, &flags).start();
        until("the file has the line too", || {
            let text = fs::read_to_string(server.path("var/log/own.log")).ok()?;
            text.contains(READY).then_some(())
        });
    }
}

/// Whether this process and its children ignore SIGHUP, because `nohup` started it.
fn ignores_hangups() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    u64::from_str_radix(ignored.trim(), 16).unwrap() & 1 == 1
}

/// A Go program survives signals that it does not handle, but ends when its terminal
/// closes (SIGHUP) and when the reader of its log has gone (SIGPIPE).
#[test]
fn signals_end_the_process_as_they_end_etcd() {
    for program in Program::BOTH {
        let builder = usual(program, &["--name=signals"]);
        let mut server = builder.start();
        for signal in [Signal::USR1, Signal::USR2, Signal::PIPE] {
            server.signal(signal);
        }
        assert_eq!(member(&server).0, "signals", "{program:?}");
        assert_eq!(server.terminate().signal(), Some(15), "{program:?}");
        if !ignores_hangups() {
            let mut server = builder.start();
            server.signal(Signal::HUP);
            assert_eq!(server.end().signal(), Some(1), "{program:?}");
        }
        let mut child = builder.command().stderr(Stdio::piped()).spawn().unwrap();
        // The process is still starting, and has lines left to write.
        drop(child.stderr.take());
        let status = until("the process ends", || child.try_wait().unwrap());
        assert_eq!(status.signal(), Some(13), "{program:?}");
    }
}

#[test]
fn logs_have_the_outputs_and_the_format_of_the_flags() {
    for program in Program::BOTH {
        let flags =
            ["--log-outputs=stderr,own.log", "--log-format=console", "--enable-log-rotation=false"];
        let server = usual(program, &flags).start();
        let own = until("the file has the line too", || {
            let text = fs::read_to_string(server.path("own.log")).ok()?;
            text.contains(READY).then_some(text)
        });
        let line = own.lines().find(|line| line.contains("ready to serve")).unwrap();
        let parts: Vec<&str> = line.split('\t').collect();
        // Time, level, caller, text.
        assert_eq!(parts[1..2], ["info"], "{line}");
        assert_eq!(parts[3..], [READY], "{line}");
        let start = own.lines().find(|line| line.contains("starting an etcd server")).unwrap();
        assert!(start.split('\t').nth(4).unwrap().starts_with('{'), "{start}");
    }
}

#[test]
fn the_lines_for_which_test_containers_wait_are_logged() {
    for program in Program::BOTH {
        let mut server = Server::builder(program).start();
        assert!(server.wait_for(r#""status":"SERVING""#).contains("grpc service status changed"));
        server.wait_for("now serving peer/client/metrics");
    }
}
