//! [`Rig`]: one of the three kinds of stores that a program may have.

use std::fs;
use std::process::{Command, Stdio};

use etcd_client::Client;
use kat::embed::{self, Builder};
use kat::state::{EtcdStore, Options, StateStore as _, TlsFiles};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::proxy::Proxy;
use crate::cluster::{Cluster, READY, found_on};
use crate::process::{Folder, Process, free_ports, peer};
use crate::server::{CLIENT, EXTRA, Program, Server, connect};
use crate::tls::certificates::Certificates;
use crate::wait::{in_time, until_async};

/// The limit that proxies commonly announce.
const STREAM_LIMIT: &str = "--max-concurrent-streams=100";

pub(super) struct Rig {
    embedded: Option<(Builder, embed::Server)>,
    cluster: Option<Cluster>,
    /// The plaintext port of the first member, for the test's other clients.
    port: u16,
    /// The ways from the clients under test to each member.
    pub(super) proxies: Vec<Proxy>,
    tls: Option<TlsFiles>,
    pub(super) folder: Folder,
}

impl Rig {
    pub(super) async fn embedded() -> Rig {
        let (folder, [port, peer]) = (Folder::new(), free_ports());
        let builder = embed::Server::builder("a", folder.path("data"))
            .client_urls([format!("http://127.0.0.1:{port}")])
            .peer_urls([format!("http://127.0.0.1:{peer}")])
            .etcd_flag("max-concurrent-streams", "100")
            .etcd_flag("bcrypt-cost", "4");
        let (embedded, proxies) = (Some(serve(builder).await), vec![Proxy::to_port(port).await]);
        Rig { embedded, cluster: None, port, proxies, tls: None, folder }
    }

    pub(super) async fn stock_etcd() -> Rig {
        let cluster = Cluster::start(Program::Etcd, 1, &["--bcrypt-cost=4", STREAM_LIMIT]);
        Rig::of(cluster, CLIENT, None, Folder::new()).await
    }

    pub(super) async fn three_over_tls() -> Rig {
        let folder = Folder::new();
        let certificates = Certificates::new(folder.path(""));
        certificates.server(1);
        certificates.client("app");
        let file = |flag, name| format!("--{flag}-file={}", folder.path(name).display());
        let flags = [
            "--listen-client-urls=CLIENT_URL,https://127.0.0.1:EXTRA",
            "--bcrypt-cost=4",
            STREAM_LIMIT,
            &file("cert", "server.pem"),
            &file("key", "server.key"),
            &file("trusted-ca", "ca.pem"),
        ];
        let members = found_on((0..3).map(|_| Server::builder(Program::Kat)).collect(), &flags);
        let tls = TlsFiles::trusted_ca(folder.path("ca.pem"));
        let tls = tls.identity(folder.path("app.pem"), folder.path("app.key"));
        Rig::of(Cluster::found(Program::Kat, &members), EXTRA, Some(tls), folder).await
    }

    async fn of(cluster: Cluster, listener: usize, tls: Option<TlsFiles>, folder: Folder) -> Rig {
        let proxies = cluster.iter().map(|it| Proxy::to_port(it.port(listener)));
        let (proxies, port) = (futures::future::join_all(proxies).await, cluster[0].port(CLIENT));
        Rig { embedded: None, cluster: Some(cluster), port, proxies, tls, folder }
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
        match &self.embedded {
            Some((_, server)) => server.state(),
            None => self.connect(Options::default()),
        }
    }

    /// Returns a new client that goes through the proxies.
    pub(super) fn connect(&self, options: Options) -> EtcdStore {
        self.connect_to(&self.addresses(), options)
    }

    pub(super) fn connect_to(&self, endpoints: &[String], options: Options) -> EtcdStore {
        match &self.tls {
            Some(tls) => EtcdStore::connect_tls(endpoints, options, tls).unwrap(),
            None => EtcdStore::connect(endpoints, options).unwrap(),
        }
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
        self.metric(r#"grpc_server_started_total{grpc_method="Authenticate""#).await
    }

    /// Returns the first member's value of the series that begins with this text.
    pub(super) async fn metric(&self, series: &str) -> u32 {
        let (mut text, address) = (String::new(), ("127.0.0.1", self.port));
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await.unwrap();
        stream.read_to_string(&mut text).await.unwrap();
        let line = text.lines().find(|line| line.starts_with(series)).unwrap();
        line.rsplit(' ').next().unwrap().parse().unwrap()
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

async fn serve(builder: Builder) -> (Builder, embed::Server) {
    let server = builder.clone().start().await.unwrap();
    in_time("the member serves", server.ready()).await.unwrap();
    (builder, server)
}
