//! [`Server`]: stock etcd, or `kat-agent etcd` in its place, started by a test.
//!
//! `Server::etcd()` and `Server::kat()` do for most tests. [`Server::builder`] sets the
//! flags, the environment, the certificates and the folder:
//!
//! ```text
//! let builder = Server::builder(Program::Kat).flags(&["--cert-file=server.pem", …]);
//! builder.certificates().server(1);
//! let server = builder.ready_when("serving client traffic").start();
//! ```

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use etcd_client::Client;

use crate::support::certificates::Certificates;
use crate::support::disk::prepare_roll_back;
use crate::support::metrics::Metrics;
use crate::support::network::{Host, PROGRAMS};
use crate::support::process::{Folder, Process, free_ports, peer, release};
use crate::support::wait::until;

/// The ports of each server, by the names that stand for them in flags: `PEER` is
/// replaced by the port, `PEER_URL` by its URL.
pub(crate) const PORTS: [&str; 3] = ["CLIENT", "PEER", "EXTRA"];
pub(crate) const CLIENT: usize = 0;
pub(crate) const PEER: usize = 1;
pub(crate) const EXTRA: usize = 2;

/// The flags of a server, but for those that a test gives itself. Cluster and member
/// ids follow from the advertised URLs, so all servers have the same. No server
/// listens on those ports, so a member or a client that dials them reaches no real node.
const DEFAULTS: [&str; 6] = [
    "--name=wire",
    "--data-dir=data",
    "--listen-client-urls=CLIENT_URL",
    "--advertise-client-urls=http://127.0.0.1:379",
    "--listen-peer-urls=PEER_URL",
    "--initial-advertise-peer-urls=http://127.0.0.1:380",
];

/// The programs that are compared.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Program {
    /// Stock etcd.
    Etcd,
    /// Stock etcd of an earlier minor version, such as `3.5`.
    Older(&'static str),
    /// `kat-agent etcd`.
    Kat,
    /// The last release, which `KAT_PREVIOUS` names.
    Previous,
}

impl Program {
    pub(crate) const BOTH: [Program; 2] = [Program::Etcd, Program::Kat];

    pub(crate) fn is_stock(self) -> bool {
        matches!(self, Program::Etcd | Program::Older(_))
    }

    /// The minor version of etcd that the program is, or implements.
    pub(crate) fn version(self) -> &'static str {
        if let Program::Older(version) = self { version } else { "3.7" }
    }

    /// Spells a flag as this version does; `None` if it has no such flag.
    fn spell(self, flag: String) -> Option<String> {
        match (self.version(), name(&flag)) {
            ("3.4", "snapshot-catchup-entries") => None,
            ("3.5", "snapshot-catchup-entries") => Some(flag.replacen("--", "--experimental-", 1)),
            _ => Some(flag),
        }
    }
}

/// How a server is started. It can be started several times, on the same data and ports.
#[derive(Clone)]
pub(crate) struct Builder {
    program: Program,
    folder: Folder,
    ports: [u16; 3],
    defaults: Vec<String>,
    flags: Vec<String>,
    variables: Vec<(String, String)>,
    files_max: Option<usize>,
    host: Option<Host>,
    ready: Option<&'static str>,
    has_peer_tls: bool,
}

impl Builder {
    pub(crate) fn program(mut self, program: Program) -> Builder {
        self.program = program;
        self
    }

    /// Adds flags, and other arguments. They replace defaults of the same name.
    pub(crate) fn flags(mut self, flags: &[&str]) -> Builder {
        self.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    /// Adds a default, or replaces the one of the same name.
    pub(crate) fn default_flag(mut self, flag: &str) -> Builder {
        self.defaults.retain(|default| name(default) != name(flag));
        self.defaults.push(flag.to_owned());
        self
    }

    /// Leaves the test's own flags alone.
    pub(crate) fn no_defaults(mut self) -> Builder {
        self.defaults.clear();
        self
    }

    /// Sets variables of the environment, which is empty otherwise, but for `PATH`.
    pub(crate) fn variables(mut self, variables: &[(&str, &str)]) -> Builder {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        self.variables.extend(variables.iter().map(owned));
        self
    }

    /// The folder in which the server runs; without one it gets a new folder.
    pub(crate) fn folder(mut self, folder: &Folder) -> Builder {
        self.folder = folder.clone();
        self
    }

    /// How many files the process may have open.
    pub(crate) fn files_max(mut self, files_max: usize) -> Builder {
        self.files_max = Some(files_max);
        self
    }

    /// The host that runs the server, instead of this one.
    pub(crate) fn host(mut self, host: &Host) -> Builder {
        self.host = Some(host.clone());
        self
    }

    /// The server serves once its log contains this text; by default, once `/health`
    /// says so over plain HTTP.
    pub(crate) fn ready_when(mut self, text: &'static str) -> Builder {
        self.ready = Some(text);
        self
    }

    /// Makes the peer URL an `https` URL. The test gives the flags for the certificates.
    pub(crate) fn peer_tls(mut self) -> Builder {
        self.has_peer_tls = true;
        self
    }

    /// The value of a flag that was given as `--name=value`.
    pub(crate) fn value(&self, flag: &str) -> Option<&str> {
        let given = self.defaults.iter().chain(&self.flags).rfind(|given| name(given) == flag);
        Some(given?.split_once('=')?.1)
    }

    /// Makes the certificate authorities `ca.pem` and `other-ca.pem` in the folder, which
    /// sign the certificates that flags name.
    pub(crate) fn certificates(&self) -> Certificates {
        Certificates::new(self.path(""))
    }

    /// A file in the server's folder.
    pub(crate) fn path(&self, below: &str) -> PathBuf {
        self.folder.path(below)
    }

    pub(crate) fn port(&self, port: usize) -> u16 {
        self.ports[port]
    }

    fn address(&self) -> Ipv4Addr {
        self.host.as_ref().map_or(Ipv4Addr::LOCALHOST, |host| host.address)
    }

    pub(crate) fn url(&self, port: usize) -> String {
        let scheme = if port == PEER && self.has_peer_tls { "https" } else { "http" };
        format!("{scheme}://{}:{}", self.address(), self.ports[port])
    }

    /// Replaces the names of ports by the ports.
    pub(crate) fn fill(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (i, name) in PORTS.iter().enumerate() {
            text = text.replace(&format!("{name}_URL"), &self.url(i));
            text = text.replace(name, &self.ports[i].to_string());
        }
        text
    }

    /// The command that starts the server.
    pub(crate) fn command(&self) -> Command {
        let kat = PathBuf::from(env!("CARGO_BIN_EXE_kat-agent"));
        let (program, subcommand) = match self.program {
            Program::Etcd => (peer("etcd"), None),
            Program::Older(version) => (peer(&format!("etcd-{version}")), None),
            Program::Kat => (kat, Some("etcd")),
            Program::Previous => (release("KAT_PREVIOUS"), Some("etcd")),
        };
        let mut command = match (&self.host, self.files_max) {
            (Some(host), _) => host.command(&program),
            (None, None) => Command::new(program),
            (None, Some(files_max)) => {
                let mut shell = Command::new("/bin/sh");
                shell.args(["-c", &format!(r#"ulimit -n {files_max}; exec "$0" "$@""#)]);
                shell.arg(program);
                shell
            }
        };
        let is_given = |flag: &&String| self.flags.iter().any(|given| name(given) == name(flag));
        let defaults = self.defaults.iter().filter(|flag| !is_given(flag));
        let flags = defaults.chain(&self.flags).map(|flag| self.fill(flag));
        command.args(subcommand).args(flags.filter_map(|flag| self.program.spell(flag)));
        let variables = self.variables.iter().map(|(name, value)| (name, self.fill(value)));
        command.env_clear().env("PATH", PROGRAMS).envs(variables);
        command.current_dir(self.path("")).stdin(Stdio::null());
        command
    }

    fn log(&self) -> PathBuf {
        self.path(&format!("{}.log", self.ports[CLIENT]))
    }

    /// Starts the server, and does not wait.
    pub(crate) fn spawn(&self) -> Server {
        let process = Process::start(&mut self.command(), self.log());
        Server { process, builder: self.clone() }
    }

    /// Starts the server, and waits until it serves.
    pub(crate) fn start(&self) -> Server {
        let mut server = self.spawn();
        server.wait_until_ready();
        server
    }

    /// The same by a command that ends in that of [`Builder::command`].
    pub(crate) fn start_by(&self, command: &mut Command) -> Server {
        let process = Process::start(command, self.log());
        let mut server = Server { process, builder: self.clone() };
        server.wait_until_ready();
        server
    }

    /// Starts a server that must end by itself: its exit code, and its log.
    pub(crate) fn refused(&self) -> (i32, String) {
        let mut process = Process::start(&mut self.command(), self.log());
        let status = process.end();
        (status.code().unwrap_or(-1), process.log())
    }
}

/// The name of a flag, which has one dash or two, and may have a value.
fn name(flag: &str) -> &str {
    flag.trim_start_matches('-').split('=').next().unwrap_or_default()
}

/// A running server, which is killed with the value.
pub(crate) struct Server {
    process: Process,
    builder: Builder,
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

impl Server {
    pub(crate) fn builder(program: Program) -> Builder {
        Builder {
            program,
            folder: Folder::new(),
            ports: free_ports(),
            defaults: DEFAULTS.map(str::to_owned).to_vec(),
            flags: Vec::new(),
            variables: Vec::new(),
            files_max: None,
            host: None,
            ready: None,
            has_peer_tls: false,
        }
    }

    /// Starts stock etcd.
    pub(crate) fn etcd() -> Server {
        Server::etcd_with(&[])
    }

    /// Starts stock etcd with further flags.
    pub(crate) fn etcd_with(flags: &[&str]) -> Server {
        Server::quiet(Program::Etcd).flags(flags).start()
    }

    /// Starts `kat-agent etcd`.
    pub(crate) fn kat() -> Server {
        Server::kat_with(&[])
    }

    /// Starts `kat-agent etcd` with further flags.
    pub(crate) fn kat_with(flags: &[&str]) -> Server {
        Server::quiet(Program::Kat).flags(flags).start()
    }

    /// A server that logs nothing but warnings.
    pub(crate) fn quiet(program: Program) -> Builder {
        Server::builder(program).default_flag("--log-level=warn")
    }

    pub(crate) fn program(&self) -> Program {
        self.builder.program
    }

    /// The flags, ports and folder of the server.
    pub(crate) fn setup(&self) -> &Builder {
        &self.builder
    }

    /// Where clients connect to.
    pub(crate) fn endpoint(&self) -> String {
        self.url(CLIENT)
    }

    pub(crate) fn url(&self, port: usize) -> String {
        self.builder.url(port)
    }

    pub(crate) fn port(&self, port: usize) -> u16 {
        self.builder.port(port)
    }

    /// Replaces the names of ports by the ports.
    pub(crate) fn fill(&self, text: &str) -> String {
        self.builder.fill(text)
    }

    /// A file in the server's folder.
    pub(crate) fn path(&self, below: &str) -> PathBuf {
        self.builder.path(below)
    }

    /// What the server has logged since its first start.
    pub(crate) fn whole_log(&self) -> String {
        fs::read_to_string(self.builder.log()).unwrap_or_default()
    }

    /// Ends the process if it runs, and starts it on the same ports and the same data.
    pub(crate) fn start_again(&mut self) {
        self.start_again_with(&[]);
    }

    /// The same with further flags, for this start alone.
    pub(crate) fn start_again_with(&mut self, more: &[&str]) {
        self.spawn_again_with(more);
        self.wait_until_ready();
    }

    /// The same with another program, from now on.
    pub(crate) fn start_again_as(&mut self, program: Program) {
        self.spawn_again_as(program);
        self.wait_until_ready();
    }

    /// The same without waiting until the server serves.
    pub(crate) fn spawn_again_as(&mut self, program: Program) {
        if program == Program::Previous {
            self.process.kill();
            prepare_roll_back(&self.path(self.builder.value("data-dir").unwrap_or("data")));
        }
        self.builder.program = program;
        self.spawn_again_with(&[]);
    }

    /// Starts the same program with further flags, and does not wait.
    pub(crate) fn spawn_again_with(&mut self, more: &[&str]) {
        self.process.kill();
        let mut command = self.builder.clone().flags(more).command();
        self.process = Process::start(&mut command, self.builder.log());
    }

    fn wait_until_ready(&mut self) {
        match self.builder.ready {
            Some(text) => drop(self.process.wait_for(text)),
            None => until("the server serves", || self.is_healthy().then_some(())),
        }
    }

    fn is_healthy(&mut self) -> bool {
        assert!(!self.process.has_ended(), "the server ended:\n{}", self.process.log());
        // A server with an alarm serves, and says that it is not healthy.
        let health = self.http_get("/health?exclude=NOSPACE").unwrap_or_default();
        let is_ready = || self.http_get("/readyz").is_some_and(|ready| ready.ends_with("\nok\n"));
        health.contains(r#""health":"true""#) || health.contains("ALARM UNKNOWN") && is_ready()
    }

    /// Waits until the server knows the versions of its cluster and its storage. Stock etcd
    /// learns them some time after a start, and until then assumes a storage of version 3.5.
    pub(crate) fn await_versions(&self) {
        until("the server knows its versions", || {
            let versions = self.http_get("/version")?;
            if versions.contains(r#""etcdcluster":"3.5."#) {
                // A cluster of 3.5 has no storage version.
                return Some(());
            }
            let storage = versions.split_once(r#""storage":"3."#)?.1;
            (!storage.starts_with('5')).then_some(())
        });
    }

    /// Gets a page over plain HTTP; `None` if the server does not answer.
    pub(crate) fn http_get(&self, path: &str) -> Option<String> {
        let mut stream = self.http_begin(&format!("GET {path}"), "", "")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        Some(answer)
    }

    /// Reads the metrics of the client port; `None` if the server does not answer.
    pub(crate) fn metrics(&self) -> Option<Metrics> {
        Metrics::scrape((self.builder.address(), self.port(CLIENT)))
    }

    /// Returns the integer value of a series; `None` if the server does not export it.
    pub(crate) fn metric(&self, series: &str) -> Option<u64> {
        self.metrics()?.integer(series)
    }

    /// Sends a request: a method and a path, further header lines, a body. The
    /// answer comes from the connection; `None` if there is none.
    pub(crate) fn http_begin(&self, what: &str, headers: &str, body: &str) -> Option<TcpStream> {
        let address = (self.builder.address(), self.port(CLIENT)).into();
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
        let length = body.len();
        let head = format!("{what} HTTP/1.1\r\nHost: wire\r\nConnection: close\r\n{headers}");
        // In one piece: a server that need not read a body may hang up on the rest.
        let whole = format!("{head}Content-Length: {length}\r\n\r\n{body}");
        stream.write_all(whole.as_bytes()).ok()?;
        Some(stream)
    }
}

/// Connects a client to an endpoint, which must answer.
pub(crate) async fn connect(endpoint: &str) -> Client {
    Client::connect([endpoint], None).await.expect("the store answers")
}

/// The value of a key, which must exist.
pub(crate) async fn value(client: &mut Client, key: &str) -> String {
    let found = client.get(key, None).await.unwrap();
    let kv = found.kvs().first().unwrap_or_else(|| panic!("{key} does not exist"));
    kv.value_str().unwrap().to_owned()
}
