//! Revocation lists and CAs in the forms that any etcd reads, and the readiness of a member whose
//! files lock all clients out.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use super::openssl::{CA, LOCAL, MUTUAL, OpenSsl, showing};
use crate::support::server::{CLIENT, EXTRA, Program, Server};

/// Starts a server whose revocation list is `list`. The client `bad` is revoked in `v1` and `v2`.
/// In `foreign`, another CA revokes the serial number of `client`.
fn start() -> (OpenSsl, Server) {
    let openssl = OpenSsl::new();
    openssl.make("bad", "ca", LOCAL);
    openssl.make("other", "other", CA);
    openssl.sh("printf '[ca]\ndefault_ca=a\n[a]\ndatabase=index\ndefault_md=sha256\n' >ca.cnf
         list() {
             ca=\"openssl ca -config ca.cnf -cert $2.pem -keyfile $2.key\"
             : >index; $ca -revoke $3.pem; $ca -gencrl -crldays 2 -out $1
         }
         list v1 ca bad; list foreign other client
         echo crlnumber=number >>ca.cnf; echo 01 >number; list v2 ca bad
         openssl crl -in v2 -outform DER -out list");
    let own = ["--client-crl-file=list", "--listen-metrics-urls=http://127.0.0.1:EXTRA"];
    let server = openssl.server(Program::Kat, &[&MUTUAL[..], &own].concat()).start();
    (openssl, server)
}

fn passes(server: &Server, path: &str) -> bool {
    let mut stream = TcpStream::connect(("127.0.0.1", server.port(EXTRA))).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.contains(" 200 ")
}

#[test]
fn a_revocation_list_may_be_pem_or_of_version_1() {
    let (openssl, server) = start();
    for form in [
        "cat v1",
        "cat v2",
        "cat v2 foreign",
        "sed 's/$/\r/' v2",
        "openssl crl -in v2 -text",
        "openssl crl -in v1 -outform DER",
    ] {
        openssl.sh(&format!("{form} >list"));
        let served =
            ["client", "bad"].map(|it| openssl.is_served(server.port(CLIENT), &showing(it)));
        assert_eq!(served, [true, false], "{form}");
    }
}

#[test]
fn a_member_that_refuses_every_client_lives_but_is_not_ready() {
    let (openssl, server) = start();
    openssl.sh("mkdir good; cp list server.* good");
    for slip in ["rm list", "head -n 3 v2 >list", "cp ca.pem list", "cp client.key server.key"] {
        openssl.sh(slip);
        assert!(!openssl.is_served(server.port(CLIENT), &showing("client")), "{slip}");
        let probes = ["/readyz", "/health", "/livez", "/health?serializable=true"];
        assert_eq!(probes.map(|it| passes(&server, it)), [false, false, true, true], "{slip}");
        openssl.sh("cp good/* .");
        assert!(passes(&server, "/readyz"), "{slip}");
    }
}

#[test]
fn a_ca_may_be_in_a_directory_of_the_system() {
    let openssl = OpenSsl::new();
    openssl.sh("mkdir cas; cp ca.pem cas/own.crt; echo text >cas/README");
    let server = openssl.server(Program::Kat, &MUTUAL[..2]).start();
    let endpoint = format!("--endpoints=https://127.0.0.1:{}", server.port(CLIENT));
    for (directories, is_trusted) in [("missing:cas", true), ("missing", false)] {
        let mut command = openssl.folder.command(env!("CARGO_BIN_EXE_kat-agent"));
        let output =
            command.args(["du", &endpoint]).env("SSL_CERT_DIR", directories).output().unwrap();
        assert_eq!(output.status.success(), is_trusted, "{output:?}");
    }
}
