//! The check of a peer's address against its certificate, with a hosts file and a name server of
//! the test. Root is needed, for a mount namespace and for port 53 of a loopback address.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::thread;

use super::openssl::{OpenSsl, showing};
use crate::support::process::Process;
use crate::support::server::{PEER, Program};
use crate::support::skip::skip;
use crate::support::wait::POLL_INTERVAL;

const HOSTS: &str = "127.0.0.1 localhost\n127.0.0.2 short a.peers.test\n127.0.0.3 a.other.test\n";

/// The question for the PTR records of 127.0.0.4.
const QUESTION: &[u8] = b"\x014\x010\x010\x03127\x07in-addr\x04arpa\0\0\x0c\0\x01";

/// Its names, as those of a pod behind two services.
const POINTERS: [&[u8]; 2] = [b"\x01b\x07service\x04test\0", b"\x01b\x05peers\x04test\0"];

/// The names of a certificate, the last byte of the caller's address, and whether it is accepted.
const CASES: &[(&str, u8, bool)] = &[
    ("DNS:*.peers.test", 2, true),
    ("DNS:*.peers.test", 3, false),
    ("DNS:*.peers.test", 4, true),
    ("DNS:*.peers.test", 5, false),
    ("DNS:*.test", 2, true),
    ("DNS:*.eers.test", 2, false),
    ("DNS:b.peers.test", 4, true),
    ("DNS:nowhere.test,DNS:A.other.test", 3, true),
    ("DNS:a.other.test", 2, false),
    ("IP:127.0.0.9,DNS:*.peers.test", 2, true),
    ("IP:127.0.0.9", 2, false),
    ("IP:127.0.0.5,DNS:*.peers.test", 5, true),
    ("URI:spiffe://peers.test/a", 5, true),
];

/// Answers queries for as long as the test holds the socket too.
fn serve_names(socket: &Arc<UdpSocket>) {
    socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
    let mut query = [0; 512];
    while Arc::strong_count(socket) > 1 {
        let Ok((_, client)) = socket.recv_from(&mut query) else { continue };
        let name = query[12..].iter().position(|byte| *byte == 0).unwrap();
        let question = &query[12..12 + name + 5];
        let (code, names) = if question == QUESTION { (0, &POINTERS[..]) } else { (3, &[][..]) };
        let count = u8::try_from(names.len()).unwrap();
        let mut response = vec![query[0], query[1], 0x85, 0x80 | code, 0, 1, 0, count, 0, 0, 0, 0];
        response.extend(question);
        for name in names {
            response.extend([0xc0, 12, 0, 12, 0, 1, 0, 0, 0, 9, 0, name.len().try_into().unwrap()]);
            response.extend(*name);
        }
        socket.send_to(&response, client).unwrap();
    }
}

#[test]
fn a_peers_address_is_checked_as_by_etcd() {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let name_server = Ipv4Addr::new(127, 128 | high, middle, low);
    let has_namespace = Command::new("unshare").args(["-m", "true"]).status();
    let (Ok(socket), true) =
        (UdpSocket::bind((name_server, 53)), has_namespace.is_ok_and(|status| status.success()))
    else {
        return skip(format!("no mount namespace, or port 53 of {name_server} is not free"));
    };
    let socket = Arc::new(socket);
    let shared = Arc::clone(&socket);
    thread::spawn(move || serve_names(&shared));
    let openssl = OpenSsl::new();
    openssl.sh(&format!("printf '{HOSTS}' >hosts; echo nameserver {name_server} >resolv.conf"));
    let flags = [
        "--listen-client-urls=CLIENT_URL",
        "--listen-peer-urls=https://127.0.0.1:PEER",
        "--peer-cert-file=server.pem",
        "--peer-key-file=server.key",
        "--peer-trusted-ca-file=ca.pem",
    ];
    let servers = Program::BOTH.map(|program| {
        let builder = openssl.server(program, &flags);
        let (inner, mut command) = (builder.command(), Command::new("unshare"));
        let mounts = "for f in hosts resolv.conf; do mount --bind $f /etc/$f; done; exec \"$@\"";
        command.args(["-m", "sh", "-ec", mounts, "sh"]).arg(inner.get_program());
        command.args(inner.get_args()).current_dir(openssl.folder.path(""));
        let mut process =
            Process::start(&mut command, openssl.folder.path(&format!("{program:?}")));
        process.wait_for("serving client traffic");
        (process, builder.port(PEER))
    });
    for (names, caller, is_accepted) in CASES {
        openssl.sign("client", "ca", &format!("subjectAltName={names}"), "");
        let flags = format!("{} -bind 127.0.0.{caller}:0", showing("client"));
        let served = servers.each_ref().map(|(_, port)| openssl.is_served(*port, &flags));
        assert_eq!(served, [*is_accepted; 2], "{names} from {caller}: {}", servers[1].0.log());
    }
}
