//! [`OpenSsl`]: makes certificates as operators do, and connects with keys that rustls lacks.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use crate::support::process::{Folder, Process};
use crate::support::server::{Builder, Program};

/// The arguments of `openssl genpkey` for the usual key.
pub(super) const P256: &str = "-algorithm EC -pkeyopt ec_paramgen_curve:P-256";
pub(super) const P521: &str = "-algorithm EC -pkeyopt ec_paramgen_curve:P-521";

/// The extensions of a CA, and of a certificate for this machine.
pub(super) const CA: &str = "basicConstraints=critical,CA:TRUE";
pub(super) const LOCAL: &str = "subjectAltName=IP:127.0.0.1";

/// The flags of a server that uses `server.pem`, and demands a certificate from `ca.pem`.
pub(super) const MUTUAL: [&str; 3] =
    ["--cert-file=server.pem", "--key-file=server.key", "--trusted-ca-file=ca.pem"];

/// A folder of certificates, each `NAME.pem` with `NAME.key`.
pub(super) struct OpenSsl {
    pub(super) folder: Folder,
}

impl OpenSsl {
    /// Makes the CA `ca`, and from it `server` and `client`.
    pub(super) fn new() -> OpenSsl {
        let openssl = OpenSsl { folder: Folder::new() };
        for (name, issuer, extensions) in
            [("ca", "ca", CA), ("server", "ca", LOCAL), ("client", "ca", LOCAL)]
        {
            openssl.make(name, issuer, extensions);
        }
        openssl
    }

    /// Runs a line of the shell in the folder.
    pub(super) fn sh(&self, line: &str) {
        let mut command = Command::new("sh");
        let output =
            command.args(["-ec", line]).current_dir(self.folder.path("")).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Makes a P-256 key and its certificate.
    pub(super) fn make(&self, name: &str, issuer: &str, extensions: &str) {
        self.key(name, P256);
        self.sign(name, issuer, extensions, "");
    }

    pub(super) fn key(&self, name: &str, kind: &str) {
        self.sh(&format!("openssl genpkey {kind} -out {name}.key"));
    }

    /// Makes the certificate of a key, with more flags for `openssl x509`. Without extensions,
    /// OpenSSL before 3.2 makes one of version 1.
    pub(super) fn sign(&self, name: &str, issuer: &str, extensions: &str, flags: &str) {
        fs::write(self.folder.path("extensions"), format!("{extensions}\n")).unwrap();
        let extensions = if extensions.is_empty() { "" } else { "-extfile extensions" };
        let signer = match name == issuer {
            true => format!("-key {name}.key"),
            false => format!("-force_pubkey public -CA {issuer}.pem -CAkey {issuer}.key"),
        };
        self.sh(&format!(
            "openssl pkey -in {name}.key -pubout -out public; \
             openssl x509 -new -subj /CN={name} -days 2 {signer} {extensions} {flags} \
             -out {name}.pem"
        ));
    }

    /// A server in this folder with TLS for clients, and a data directory of its own.
    pub(super) fn server(&self, program: Program, flags: &[&str]) -> Builder {
        let builder = super::builder(program, flags).folder(&self.folder);
        let data = format!("--data-dir=data-{}", builder.port(0));
        builder
            .default_flag(&data)
            .default_flag("--heartbeat-interval=50")
            .default_flag("--election-timeout=500")
    }

    /// Whether a port answers a request. The flags are those of `openssl s_client`.
    pub(super) fn is_served(&self, port: u16, flags: &str) -> bool {
        let mut client = Command::new("timeout")
            .args(["30", "openssl", "s_client", "-quiet", "-cipher", "DEFAULT@SECLEVEL=0"])
            .args(["-connect", &format!("127.0.0.1:{port}")])
            .args(flags.split_whitespace())
            .current_dir(self.folder.path(""))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // The client may have been refused already.
        client.stdin.take().unwrap().write_all(b"GET /version HTTP/1.0\r\n\r\n").ok();
        let output = client.wait_with_output().unwrap();
        assert_ne!(output.status.code(), Some(124), "no answer: {flags}");
        String::from_utf8_lossy(&output.stdout).contains("etcdserver")
    }

    /// A command of `kat-agent` that finds no files but those of this folder.
    pub(super) fn agent(&self, line: &str) -> Process {
        let mut command = self.folder.command(env!("CARGO_BIN_EXE_kat-agent"));
        command.args(line.split_whitespace());
        let log = tempfile::NamedTempFile::new_in(self.folder.path("")).unwrap();
        Process::start(&mut command, log.keep().unwrap().1)
    }
}

/// The flags of `openssl s_client` that present a certificate.
pub(super) fn showing(name: &str) -> String {
    format!("-cert {name}.pem -key {name}.key")
}
