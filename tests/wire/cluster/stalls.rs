//! Members whose disk or whose output hangs: the others go on, and the member says so and can be
//! stopped. `tests/sim` checks how soon the others go on.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, GetOptions, Txn, TxnOp};
use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::Signal;

use super::{Cluster, READY, founders};
use crate::support::disk::{HangingDisk, noise};
use crate::support::process::Process;
use crate::support::server::{Builder, CLIENT, EXTRA, Program, Server, connect};
use crate::support::wait::{block_on, in_time, until};

/// The file that makes calls of a server hang.
const HANGS: &str = "hangs";

impl HangingDisk {
    /// A server on this disk. Its probes have a port, and so threads, of their own.
    fn under(&self, server: Builder) -> Builder {
        let variables = self.variables(HANGS);
        let server = server.flags(&["--listen-metrics-urls=EXTRA_URL"]);
        server.variables(&variables.each_ref().map(|(name, value)| (*name, value.as_str())))
    }

    fn cluster(&self) -> Cluster {
        let founders = founders(Program::Kat, 3, &[]).into_iter().map(|one| self.under(one));
        Cluster::found(Program::Kat, &founders.collect::<Vec<_>>())
    }
}

fn hang_writes(server: &Server, path: &str) {
    fs::write(server.path(HANGS), format!("w{path}")).unwrap();
}

fn hang_reads(server: &Server, path: &str) {
    fs::write(server.path(HANGS), format!("r{path}")).unwrap();
}

fn resume(server: &Server) {
    fs::remove_file(server.path(HANGS)).unwrap();
    await_livez(server, "200 OK");
}

fn livez(server: &Server) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", server.port(EXTRA))).unwrap();
    stream.write_all(b"GET /livez HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn await_livez(server: &Server, words: &str) {
    until(words, || livez(server).contains(words).then_some(()));
}

/// Makes a call that may hang, and gives up on it after a second.
fn attempt<T>(server: &Server, call: impl AsyncFnOnce(Client) -> Option<T>) -> Option<T> {
    block_on(async {
        let call = async { call(connect(&server.endpoint()).await).await };
        tokio::time::timeout(Duration::from_secs(1), call).await.ok()?
    })
}

/// Waits until a member grants a lease and renews it, which takes a leader that applies entries.
fn await_service(server: &Server) {
    until("a new lease is renewed", || {
        attempt(server, async |mut client| {
            let lease = client.lease_grant(60, None).await.ok()?.id();
            client.lease_keep_alive(lease).await.ok().map(drop)
        })
    });
}

/// Writes a version of a key that only the files of the store hold after a defragmentation.
fn write_old_version(server: &Server) -> Option<GetOptions> {
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        let old = client.put("key", "old", None).await.unwrap().header()?.revision();
        client.put("key", "new", None).await.unwrap();
        Some(GetOptions::new().with_revision(old))
    })
}

#[test]
fn each_leader_whose_log_hangs_gives_way_and_a_stuck_member_can_be_stopped() {
    let disk = HangingDisk::new();
    let mut cluster = disk.cluster();
    let mut stuck = Vec::new();
    // Until a member has been stuck as the leader for the second time.
    let again = loop {
        let leader = cluster.leader();
        hang_writes(&cluster[leader], "member/log");
        await_service(&cluster[(leader + 1) % 3]);
        if stuck.contains(&leader) {
            break leader;
        }
        stuck.push(leader);
        resume(&cluster[leader]);
        await_service(&cluster[leader]);
    };
    await_livez(&cluster[again], "the member is stuck: a write to the raft log has not returned");
    assert!(cluster[again].http_get("/health?serializable=true").unwrap().contains("is stuck"));
    await_livez(&cluster[(again + 1) % 3], "200 OK");
    block_on(async {
        let options = ConnectOptions::new().with_require_leader(true);
        let mut client = Client::connect([cluster[again].endpoint()], Some(options)).await.unwrap();
        let mut watch = client.watch("key", None).await.unwrap();
        let end = async { while watch.message().await.is_ok_and(|it| it.is_some()) {} };
        in_time("the watcher is sent to another member", end).await;
    });
    assert_eq!(cluster[again].terminate().signal(), Some(Signal::TERM.as_raw()));
}

#[test]
fn a_leader_whose_store_cannot_be_read_gives_way() {
    let disk = HangingDisk::new();
    let mut cluster = disk.cluster();
    let old = write_old_version(&cluster[0]);
    for member in cluster.iter() {
        await_service(member);
        block_on(async { connect(&member.endpoint()).await.defragment().await.unwrap() });
    }
    let leader = cluster.leader();
    let other = &cluster[(leader + 1) % 3];
    hang_reads(&cluster[leader], "member/state");
    let txn = Txn::new().and_then([TxnOp::get("key", old), TxnOp::put("other", "", None)]);
    until("the others apply the txn", || {
        attempt(other, async |mut client| client.txn(txn.clone()).await.ok())
    });
    await_service(other);
    await_livez(&cluster[leader], "the member is stuck: the store has applied nothing");
    resume(&cluster[leader]);
    await_service(&cluster[leader]);
}

#[test]
fn a_member_whose_client_thread_or_store_hangs_is_not_live_and_can_be_stopped() {
    let disk = HangingDisk::new();
    let mut server = disk.under(Server::builder(Program::Kat)).start();
    let old = write_old_version(&server);
    block_on(async { connect(&server.endpoint()).await.defragment().await.unwrap() });
    hang_reads(&server, "member/state");
    assert!(attempt(&server, async |mut client| client.get("key", old).await.ok()).is_none());
    await_livez(&server, "the member is stuck: a thread that serves clients has not run");
    resume(&server);

    // The store takes writes until its buffers are full.
    hang_writes(&server, "member/state");
    let put = async |mut client: Client| client.put("large", noise(0, 1 << 20), None).await.ok();
    assert!((0..200).any(|_| attempt(&server, put).is_none() && livez(&server).contains("503")));
    await_livez(&server, "the member is stuck: the store has applied nothing");
    assert_eq!(server.terminate().signal(), Some(Signal::TERM.as_raw()));
}

/// Makes a server log far more than a pipe holds.
fn log_much(endpoint: &str) {
    block_on(async {
        let mut client = connect(endpoint).await;
        for _ in 0..300 {
            in_time("the put is answered", client.put([b'k'; 1000], "", None)).await.unwrap();
        }
    });
}

#[test]
fn a_full_pipe_and_a_log_file_that_hangs_stop_nothing() {
    let disk = HangingDisk::new();
    let flags = ["--log-level=debug", "--log-outputs=stderr,pipe,file.log"];
    let builder = disk.under(Server::builder(Program::Kat)).flags(&flags).ready_when(READY);
    mkfifoat(CWD, builder.path("pipe"), Mode::RWXU).unwrap();
    // Open for both, so that neither end waits for the other. It is never read.
    let _pipe = fs::File::options().read(true).write(true).open(builder.path("pipe")).unwrap();
    let mut server = builder.start();
    hang_writes(&server, "file.log");
    log_much(&server.endpoint());
    await_livez(&server, "200 OK");
    assert_eq!(server.terminate().signal(), Some(Signal::TERM.as_raw()));
    assert!(server.log().contains("closed etcd server"), "the third output has all lines");
    let mode = |name| fs::metadata(server.path(name)).unwrap().permissions().mode();
    assert_eq!(mode("file.log"), mode(HANGS), "the log file follows the umask");
}

#[test]
fn a_standard_output_without_a_reader_does_not_keep_a_member_from_ending() {
    let flags = ["--log-level=debug", "--log-outputs=stdout,stderr"];
    let builder = Server::builder(Program::Kat).flags(&flags);
    let ((_reader, writer), mut command) = (std::io::pipe().unwrap(), builder.command());
    let mut process = Process::start_with(&mut command, writer.into(), builder.path("err.log"));
    process.wait_for(READY);
    log_much(&builder.url(CLIENT));
    assert_eq!(process.terminate().signal(), Some(Signal::TERM.as_raw()));
    assert!(!process.log().contains("shutdown_stuck"));
}
