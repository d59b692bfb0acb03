//! [`Rig`]: one of the three kinds of stores that a program may have.

use std::fs;
use std::process::{Command, Stdio};

use etcd_client::Client;
use kat::embed::{self, Builder};
use kat::state::{EtcdStore, Options, StateStore as _, TlsFiles};
use tokio::task::spawn_blocking;

use super::proxy::Proxy;
use crate::cluster::{Cluster, READY, found_on};
use crate::support::certificates::Certificates;
use crate::support::metrics::Metrics;
use crate::support::process::{Folder, Process, free_ports, peer};
use crate::support::server::{CLIENT, EXTRA, Program, Server, connect};
use crate::support::wait::{in_time, until_async};

/// The limit of streams is one that proxies commonly announce.
const FLAGS: [&str; 2] = ["--max-concurrent-streams=100", "--bcrypt-cost=4"];

/// The serial number of the client certificate `app`.
pub(super) const SERIAL: u64 = 7;

/// The settings that a case needs on every kind of store.
#[derive(Clone, Copy, Default)]
pub(super) struct Needs {
    /// Whether the proxies lead to a port that demands client certificates.
    pub(super) tls: bool,
    pub(super) flags: &'static [&'static str],
}

pub(super) struct Rig {
    embedded: Option<(Builder, embed::Server)>,
    cluster: Option<Cluster>,
    /// The plaintext port of the first member, for the test's other clients.
    port: u16,
    /// The ways from the clients under test to each member.
    pub(super) proxies: Vec<Proxy>,
    /// The issuer of the files in `folder`, if the proxies carry TLS.
    pub(super) certificates: Option<Certificates>,
    pub(super) folder: Folder,
}

impl Rig {
    pub(super) async fn embedded(needs: Needs) -> Rig {
        let (folder, [port, peer, secure]) = (Folder::new(), free_ports());
        let (flags, certificates) = prepare(needs, &folder);
        let url = format!("http://127.0.0.1:{port}");
        let mut builder = embed::Server::builder("a", folder.path("data"))
            .client_urls([url.clone()])
            .peer_urls([format!("http://127.0.0.1:{peer}")]);
        for (name, value) in flags.iter().filter_map(|flag| flag.split_once('=')) {
            let value = value.replace("CLIENT_URL", &url).replace(":EXTRA", &format!(":{secure}"));
            builder = builder.etcd_flag(name, value);
        }
        let proxies = vec![Proxy::to_port(if needs.tls { secure } else { port }).await];
        let embedded = Some(serve(builder).await);
        Rig { embedded, cluster: None, port, proxies, certificates, folder }
    }

    pub(super) async fn stock_etcd(needs: Needs) -> Rig {
        Rig::of(Program::Etcd, 1, needs).await
    }

    pub(super) async fn three_over_tls(needs: Needs) -> Rig {
        Rig::of(Program::Kat, 3, Needs { tls: true, ..needs }).await
    }

    async fn of(program: Program, size: usize, needs: Needs) -> Rig {
        let folder = Folder::new();
        let (flags, certificates) = prepare(needs, &folder);
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        let members = found_on((0..size).map(|_| Server::builder(program)).collect(), &flags);
        let cluster = Cluster::found(program, &members);
        let listener = if needs.tls { EXTRA } else { CLIENT };
        let proxies = cluster.iter().map(|it| Proxy::to_port(it.port(listener)));
        let (proxies, port) = (futures::future::join_all(proxies).await, cluster[0].port(CLIENT));
        Rig { embedded: None, cluster: Some(cluster), port, proxies, certificates, folder }
    }

    /// Stops an embedded member. A dropped one may still be closing RocksDB when the process runs
    /// that library's static destructors, which aborts the process.
    pub(super) async fn stop(mut self) {
        if let Some((_, server)) = self.embedded.take() {
            server.stop().await.unwrap();
        }
    }

    /// Returns a new client; that of an embedded member goes through memory.
    pub(super) fn state(&self) -> EtcdStore {
        self.state_with(Options::default())
    }

    /// Returns a new client like [`Rig::state`]. An embedded member's client has its own options.
    pub(super) fn state_with(&self, options: Options) -> EtcdStore {
        match &self.embedded {
            Some((_, server)) => server.state(),
            None => self.connect(options),
        }
    }

    /// Returns a new client that goes through the proxies.
    pub(super) fn connect(&self, options: Options) -> EtcdStore {
        self.connect_to(&self.addresses(), options)
    }

    pub(super) fn connect_to(&self, endpoints: &[String], options: Options) -> EtcdStore {
        let tls = TlsFiles::trusted_ca(self.folder.path("ca.pem"));
        let tls = tls.identity(self.folder.path("app.pem"), self.folder.path("app.key"));
        match self.certificates {
            Some(_) => EtcdStore::connect_tls(endpoints, options, &tls).unwrap(),
            None => EtcdStore::connect(endpoints, options).unwrap(),
        }
    }

    /// Closes the connections through all proxies. New ones work.
    pub(super) fn disconnect(&self) {
        self.proxies.iter().for_each(Proxy::cut);
        self.proxies.iter().for_each(Proxy::restore);
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.proxies.iter().map(|it| it.endpoint.replace("http://", "")).collect()
    }

    pub(super) async fn client(&self) -> Client {
        connect(&format!("http://127.0.0.1:{}", self.port)).await
    }

    /// Starts `etcdctl`, whose output is its log.
    pub(super) fn etcdctl(&self, arguments: &[&str]) -> Process {
        let (mut command, log) = (Command::new(peer("etcdctl")), self.folder.path(arguments[0]));
        command.arg(format!("--endpoints=127.0.0.1:{}", self.port)).args(arguments);
        let output = fs::File::options().append(true).create(true).open(&log).unwrap();
        Process::start_with(&mut command, Stdio::from(output), log)
    }

    /// Waits until a prefix has so many keys.
    pub(super) async fn await_keys(&self, prefix: &str, count: usize) {
        let state = self.state();
        let has = async || (state.list(prefix).await.ok()?.items.len() == count).then_some(());
        until_async(&format!("{prefix} has {count} keys"), has).await;
    }

    /// Counts the logins at the first member.
    pub(super) async fn logins(&self) -> u32 {
        self.metric(r#"grpc_server_started_total{grpc_method="Authenticate"}"#).await
    }

    /// Returns the first member's value of the first series that a selector matches.
    pub(super) async fn metric(&self, selector: &str) -> u32 {
        let address = ([127, 0, 0, 1], self.port);
        let metrics = spawn_blocking(move || Metrics::scrape(address)).await.unwrap().unwrap();
        metrics.select(selector).next().expect(selector).integer().unwrap()
    }

    /// Replaces the cluster with an empty one that has the same ids, as an early snapshot would.
    pub(super) async fn roll_back(&mut self) {
        if let Some((builder, server)) = self.embedded.take() {
            server.stop().await.unwrap();
            fs::remove_dir_all(self.folder.path("data")).unwrap();
            self.embedded = Some(serve(builder).await);
        }
        let Some(cluster) = &mut self.cluster else { return };
        cluster.iter_mut().for_each(|member| member.kill());
        for member in cluster.iter_mut() {
            fs::remove_dir_all(member.path("data")).unwrap();
            member.spawn_again_with(&[]);
        }
        cluster.iter_mut().for_each(|member| drop(member.wait_for(READY)));
    }
}

/// Returns the flags of the members, and the issuer of the certificates that they name.
fn prepare(needs: Needs, folder: &Folder) -> (Vec<String>, Option<Certificates>) {
    let mut flags = Vec::from_iter(FLAGS.iter().chain(needs.flags).map(ToString::to_string));
    if !needs.tls {
        return (flags, None);
    }
    let certificates = Certificates::new(folder.path(""));
    certificates.server(1);
    certificates.client_with("app", "app", |it| it.serial_number = Some(SERIAL.into()));
    certificates.revoke("list.crl", &[]);
    let file = |flag, name| format!("--{flag}-file={}", folder.path(name).display());
    flags.extend([
        "--listen-client-urls=CLIENT_URL,https://127.0.0.1:EXTRA".to_owned(),
        file("cert", "server.pem"),
        file("key", "server.key"),
        file("trusted-ca", "ca.pem"),
        file("client-crl", "list.crl"),
    ]);
    (flags, Some(certificates))
}

async fn serve(builder: Builder) -> (Builder, embed::Server) {
    let server = builder.clone().start().await.unwrap();
    in_time("the member serves", server.ready()).await.unwrap();
    (builder, server)
}
