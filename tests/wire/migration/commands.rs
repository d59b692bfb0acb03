//! Runs `kat-agent migrate`, and starts that must be refused.

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::process::{Command, ExitStatus, Stdio};

use serde_json::Value;

use super::api::{PASSWORD, retry};
use super::files::{DIRECTORIES, imported, unchanged_by};
use super::members::await_metric;
use crate::cluster::READY;
use crate::support::network::PROGRAMS;
use crate::support::process::{Process, confine};
use crate::support::server::{Builder, CLIENT, EXTRA, Program, Server};
use crate::support::wait::until;

/// The flags with which `migrate check` asks the other members for their versions.
const PEER_FILES: [&str; 3] = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"];

/// A `kat-agent migrate` command, to be run in the folder of a member.
pub(super) struct Migrate {
    member: Builder,
    pub(super) command: Command,
}

/// The exit status and the output of a command.
pub(super) struct Outcome {
    arguments: String,
    pub(super) status: ExitStatus,
    stdout: String,
    stderr: String,
}

impl Migrate {
    /// A subcommand with those of these flags that the member has.
    fn new(member: &Builder, subcommand: &str, flags: &[&str]) -> Migrate {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kat-agent"));
        command.args(["migrate", subcommand]);
        command.args(flags.iter().filter_map(|it| Some(format!("--{it}={}", member.value(it)?))));
        confine(&mut command, &member.path("")).env("PATH", PROGRAMS);
        command.current_dir(member.path("")).stdin(Stdio::null());
        Migrate { member: member.clone(), command }
    }

    pub(super) fn check(member: &Builder) -> Migrate {
        Migrate::new(member, "check", &[&DIRECTORIES[..], &PEER_FILES].concat())
    }

    /// Leaves it to kat to remember the `--wal-dir`.
    pub(super) fn back(member: &Builder) -> Migrate {
        Migrate::new(member, "back", &["data-dir"])
    }

    /// Connects to the member as a user: with its certificate if the member has one for clients,
    /// otherwise with its password.
    pub(super) fn finish(member: &Builder, user: Option<&str>, cluster_id: u64) -> Migrate {
        let mut migrate = Migrate::new(member, "finish", &[]);
        let command = migrate.command.args(["--confirm", &format!("{cluster_id:x}")]);
        match (member.value("trusted-ca-file"), user) {
            (Some(ca), Some(user)) => {
                let [cert, key] =
                    ["pem", "key"].map(|it| ca.replace("ca.pem", &format!("{user}.{it}")));
                command.args(["--endpoints", &format!("https://127.0.0.1:{}", member.port(EXTRA))]);
                command.args(["--cacert", ca, "--cert", &cert, "--key", &key]);
            }
            (None, Some(user)) => {
                fs::write(member.path("password"), PASSWORD).unwrap();
                command.args(["--endpoints", &member.url(CLIENT)]);
                command.args(["--user", user, "--password-file", "password"]);
            }
            (_, None) => drop(command.args(["--endpoints", &member.url(CLIENT)])),
        }
        migrate
    }

    pub(super) fn run(mut self) -> Outcome {
        let (out, log) = (self.member.path("migrate.out"), self.member.path("migrate.log"));
        let mut process =
            Process::start_with(&mut self.command, File::create(&out).unwrap().into(), log);
        let status = process.end();
        let stdout = fs::read_to_string(out).unwrap();
        let arguments = format!("{:?}", self.command.get_args().collect::<Vec<_>>());
        Outcome { arguments, status, stdout, stderr: process.log() }
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn text(self) -> String {
        let outcome = self.run();
        assert!(outcome.status.success(), "{outcome}");
        outcome.stdout
    }

    /// Runs a command that must succeed, and returns its JSON output.
    #[track_caller]
    pub(super) fn json(mut self) -> Value {
        self.command.args(["--output", "json"]);
        let text = self.text();
        serde_json::from_str(&text).unwrap_or_else(|why| panic!("{why}: {text}"))
    }

    /// Runs a command that must fail, with one report that has these words.
    #[track_caller]
    pub(super) fn refused(self, words: &str) {
        let outcome = self.run();
        let report = outcome.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(outcome.status.code().is_some_and(|code| code != 0), "{outcome}");
        assert!(report.contains(words), "{words:?} is missing: {outcome}");
        assert_eq!(report.matches("fix:").count(), 1, "{outcome}");
    }
}

impl Display for Outcome {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}: {}\n{}{}", self.arguments, self.status, self.stdout, self.stderr)
    }
}

/// Makes the directory of a stopped member etcd's again.
#[track_caller]
pub(crate) fn go_back(member: &Builder) {
    let outcome = Migrate::back(member).run();
    assert!(outcome.status.success(), "{outcome}");
    assert!(imported(member).is_empty(), "{:?} remain: {outcome}", imported(member));
}

/// Finishes the migration through one member, and waits until all members have done so.
pub(super) fn finish(through: &Server, members: &[Server], user: Option<&str>, cluster_id: u64) {
    // An election fails the command.
    retry("the migration is finished", || {
        let outcome = Migrate::finish(through.setup(), user, cluster_id).run();
        if outcome.status.success() { Ok(()) } else { Err(outcome) }
    });
    for member in members {
        await_metric(member, "kat_migration_compatible", |value| value == 0);
        until("etcd's files are removed", || imported(member.setup()).is_empty().then_some(()));
    }
}

/// Fails unless kat refuses to start with these words in its last log line.
#[track_caller]
pub(super) fn assert_start_refused(member: &Builder, words: &str) {
    let mut kat = member.clone().program(Program::Kat).spawn();
    let (status, log) = (kat.end(), kat.log());
    let has_words = log.lines().next_back().is_some_and(|line| line.contains(words));
    assert!(status.code().is_some_and(|code| code != 0) && has_words, "{words:?}: {status}");
}

/// Fails unless `migrate check` and a takeover are refused with these words, and change nothing.
#[track_caller]
pub(super) fn assert_takeover_refused(member: &Builder, words: &str) {
    println!("expecting the refusal {words:?}");
    unchanged_by(member, || Migrate::check(member).refused(words));
    unchanged_by(member, || assert_start_refused(member, words));
}

/// Fails unless stock etcd refuses to start.
#[track_caller]
pub(super) fn assert_stock_refuses(member: &Builder, stock: Program) {
    let mut etcd = member.clone().program(stock).spawn();
    assert!(!etcd.end().success() && !etcd.log().contains(READY));
}
