//! Versions of TLS, cipher suites and key exchanges.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc;
use std::thread;

use super::client::{Client, NEW, OLD};
use super::{Certificates, compare};
use crate::support::process::{Folder, peer};

const SERVER: [&str; 2] = ["--cert-file=server.pem", "--key-file=server.key"];

fn certificates(certificates: &Certificates) {
    certificates.server(7);
}

/// Asks with each version alone.
fn ask(flags: &[&str]) {
    compare(&[&SERVER[..], flags].concat(), certificates, |server| {
        let old = Client { versions: OLD, ..Client::default() };
        server.get("1.2", &old, "GET /version");
        let new = Client { versions: NEW, ..Client::default() };
        server.get("1.3", &new, "GET /version");
        server.ctl_as("", "put a 1");
    });
}

#[test]
fn both_versions_are_spoken() {
    ask(&[]);
    ask(&["--tls-min-version=TLS1.2", "--tls-max-version=TLS1.3"]);
}

#[test]
fn only_the_new_version_may_be_spoken() {
    ask(&["--tls-min-version=TLS1.3"]);
}

#[test]
fn only_the_old_version_may_be_spoken() {
    ask(&["--tls-max-version=TLS1.2"]);
}

#[test]
fn suites_are_those_that_the_operator_names() {
    let suites = "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,\
                  TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_AES_128_CBC_SHA";
    compare(&[&SERVER[..], &[suites]].concat(), certificates, |server| {
        for suites in ["AES_128_GCM_SHA256", "AES_256_GCM_SHA384", "CHACHA20_POLY1305_SHA256"] {
            let old = Client { versions: OLD, suites, ..Client::default() };
            server.get(suites, &old, "GET /version");
        }
        server.get("1.3", &Client::default(), "GET /version");
        server.ctl_as("", "put a 1");
    });
}

/// Relays connections to a port. Returns its own port, and the first bytes from the server.
fn eavesdrop(port: u16) -> (u16, mpsc::Receiver<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (own, (sender, hellos)) = (listener.local_addr().unwrap().port(), mpsc::channel());
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let (server, sender) =
                (TcpStream::connect(("127.0.0.1", port)).unwrap(), sender.clone());
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let mut hello = vec![0; 256];
                let length = server.peek(&mut hello)?;
                sender.send(hello[..length].to_vec()).ok();
                io::copy(&mut &server, &mut &client)
            });
        }
    });
    (own, hellos)
}

#[test]
fn go_and_kat_agree_on_the_post_quantum_key_exchange_as_clients_and_as_servers() {
    // The extension `key_share`, with the group X25519MLKEM768 and 1,120 bytes.
    const SHARE: [u8; 8] = [0, 0x33, 0x04, 0x64, 0x11, 0xec, 0x04, 0x60];
    compare(&SERVER, certificates, |server| {
        let folder = Folder::new();
        let clients =
            [Command::new(peer("etcdctl")), folder.command(env!("CARGO_BIN_EXE_kat-agent"))];
        for (mut client, file) in clients.into_iter().zip(["go.db", "kat.db"]) {
            let (port, hellos) = eavesdrop(server.port(0));
            client.args(["snapshot", "save"]).arg(folder.path(file));
            client.args(["--dial-timeout=30s", "--cacert"]).arg(server.path("ca.pem"));
            let output =
                client.arg(format!("--endpoints=https://127.0.0.1:{port}")).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            let hello = hellos.recv().unwrap();
            assert!(hello.windows(SHARE.len()).any(|it| it == SHARE), "{file}: {hello:x?}");
            server.note(file, "X25519MLKEM768");
        }
    });
}
