//! The archive of drop-in and embedded members, and the commands that read it.
//!
//! `bucket.rs` runs a server of S3 on loopback. The archive of nodes is tested in
//! `agent/secured/archived.rs`, and `docs/backups.md` in `agent/operations.rs`.

pub(crate) mod bucket;
mod faults;
mod members;
mod model;
mod namespaces;
mod power_cuts;
mod restores;
mod servers;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;

use crate::cluster::{Cluster, found_on};
use crate::support::process::{Folder, peer};
use crate::support::server::{Builder, Program, Server};
use crate::support::wait::{TIMEOUT, within};

/// The value and the lease of each key.
type Keys = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

/// A folder, and the variables that name an archive: members and commands get the same.
struct Operator {
    folder: Folder,
    variables: Vec<(String, String)>,
}

impl Operator {
    /// With an encrypted archive in the folder.
    fn new() -> Operator {
        let mut operator = Operator { folder: Folder::new(), variables: Vec::new() };
        operator.run("archive keygen archive.key");
        for (name, file) in [("KAT_ARCHIVE", "archive"), ("KAT_ARCHIVE_KEY_FILE", "archive.key")] {
            operator.set(name, &operator.folder.path(file).display().to_string());
        }
        operator
    }

    fn with_bucket(bucket: &bucket::Bucket) -> Operator {
        let mut operator = Operator::new();
        bucket.variables().iter().for_each(|(name, value)| operator.set(name, value));
        operator.set("KAT_ARCHIVE", bucket::URL);
        operator
    }

    fn set(&mut self, name: &str, value: &str) {
        self.variables.retain(|(known, _)| known != name);
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    fn member(&self, program: Program) -> Builder {
        let variables: Vec<_> =
            self.variables.iter().map(|(name, value)| (&**name, &**value)).collect();
        Server::builder(program).variables(&variables)
    }

    fn founders(&self, programs: &[Program]) -> Vec<Builder> {
        found_on(programs.iter().map(|program| self.member(*program)).collect(), &[])
    }

    fn cluster(&self, programs: &[Program]) -> Cluster {
        Cluster::found(Program::Kat, &self.founders(programs))
    }

    /// Runs `kat-agent`. Without `--endpoints`, its default endpoint is one without a server.
    fn output(&self, line: &str) -> Output {
        let mut command = self.folder.command(env!("CARGO_BIN_EXE_kat-agent"));
        if !line.contains("--endpoints") {
            command.env("ETCDCTL_ENDPOINTS", "http://127.0.0.1:1");
        }
        command.envs(self.variables.clone()).args(shlex::split(line).unwrap()).output().unwrap()
    }

    fn run(&self, line: &str) -> String {
        succeeded(line, self.output(line))
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).unwrap()
    }

    /// Runs a command that must fail with this exit code, and returns its error.
    fn refused(&self, line: &str, exit: i32) -> String {
        let output = self.output(line);
        let said = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(exit), "{line}: {said}");
        said
    }

    /// Waits until the archive has all that a member has acknowledged, and returns its status.
    fn settle(&self, member: &Server) -> Value {
        self.settle_within(TIMEOUT, member)
    }

    fn settle_within(&self, limit: Duration, member: &Server) -> Value {
        let status = etcdctl(member, "endpoint status -w json");
        let revision =
            serde_json::from_str::<Value>(&status).unwrap()[0]["Status"]["header"]["revision"]
                .as_i64();
        within(limit, "the archive is up to date", || {
            let output = self.output(&format!("archive status --json {}", at(member)));
            let status: Value = serde_json::from_slice(&output.stdout).ok()?;
            let is_level =
                status["isWhole"] == true && status["summary"]["revision"].as_i64() >= revision;
            (output.status.success() && is_level).then_some(status)
        })
    }
}

fn succeeded(line: &str, output: Output) -> String {
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn at(member: &Server) -> String {
    format!("--endpoints={}", member.endpoint())
}

fn etcdctl(member: &Server, line: &str) -> String {
    let mut command = std::process::Command::new(peer("etcdctl"));
    command.env_clear().args([&at(member), "--command-timeout=30s", "--dial-timeout=30s"]);
    succeeded(line, command.args(shlex::split(line).unwrap()).output().unwrap())
}

/// Reads a restored snapshot.
fn keys_of(path: &Path) -> Keys {
    let (file, mut keys) = (File::open(path).unwrap(), Keys::new());
    assert!(kat_core::store::verify_snapshot(&file).unwrap());
    let mut take = |kv: kat_core::store::KeyVersion<'_>| {
        keys.insert(kv.key.into(), (kv.value.into(), kv.lease));
    };
    kat_core::store::examine_snapshot(&file, &mut take).unwrap();
    keys
}

/// Has stock etcdutl restore a snapshot for a member, and starts that.
fn serve(member: &Builder, snapshot: &Path) -> Server {
    let mut command = std::process::Command::new(peer("etcdutl"));
    command.args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(member.path("data"));
    command.args(["--name=wire", "--initial-cluster=wire=http://127.0.0.1:380"]);
    succeeded(
        "etcdutl",
        command.arg("--initial-advertise-peer-urls=http://127.0.0.1:380").output().unwrap(),
    );
    member.start()
}
