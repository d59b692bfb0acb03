//! Certificate, key and CA files as people save them: kat uses those that stock etcd uses, and
//! names the flag, the file and its content for the others.

use super::openssl::{LOCAL, MUTUAL, OpenSsl, P521, showing};
use crate::support::server::Program;

/// Lines of the shell that change `server.pem` or `server.key`, which start as copies of `good.pem`
/// and `good.key`. Both servers use the result.
const USABLE: &[&str] = &[
    r"sed -i 's/$/\r/' server.pem server.key",
    r"sed -i 's/$/ \t/' server.pem server.key",
    r"sed -i '/-----/!s/^/  /' server.pem server.key",
    r"sed -i '1a Comment: a header\n' server.pem server.key",
    r"truncate -s -1 server.pem server.key",
    r"(printf '\357\273\277# caf\351\n'; cat good.pem; echo end) >server.pem",
    r"(head -1 good.pem; grep -v - good.pem | tr -d '\n'; echo; tail -1 good.pem) >server.pem",
    "openssl x509 -in good.pem -text -out server.pem; openssl pkey -in good.key -text >server.key",
    "(openssl ecparam -name prime256v1; openssl ec -in good.key) >server.key",
    "openssl ec -in good.key -no_public -out server.key",
    "openssl ec -in good.key -no_public | openssl pkey -out server.key",
    "openssl ec -in good.key -conv_form compressed -out server.key",
    "sed -i 's/PRIVATE KEY/EC PRIVATE KEY/' server.key",
    "cat good.key good.pem ca.pem | tee server.pem >server.key",
    "cat good.pem good.key | tee server.pem >server.key",
    "cp rsa.pem server.pem; openssl rsa -in rsa.key -traditional -out server.key",
    "cp p521.pem server.pem; openssl ec -in p521.key -out server.key",
    "openssl pkcs12 -export -in good.pem -inkey good.key -passout pass: -noiter -nomaciter | \
     openssl pkcs12 -passin pass: -nodes | tee server.pem >server.key",
];

/// The same for files that neither server uses: the flag, the line, and words of kat's error.
const UNUSABLE: &[(&str, &str, &str)] = &[
    ("cert", r"(printf '\357\273\277'; cat good.pem) >server.pem", "byte order mark"),
    ("key", "iconv -t UTF-16 good.key >server.key", "UTF-16"),
    ("cert", r"tr '\n' '\r' <good.pem >server.pem", "CR line ends"),
    ("cert", r"tr '\n' ' ' <good.pem >server.pem", "single line"),
    ("cert", r"sed -z 's/\n/\\n/g' good.pem >server.pem", "in place of its line ends"),
    ("cert", "sed -i 's/^/  /' server.pem", "indented"),
    ("cert", "head -4 good.pem >server.pem", "truncated"),
    ("cert", "base64 good.pem >server.pem", "base64 -d"),
    ("cert", ": >server.pem", "is empty"),
    ("cert", "cp good.key server.pem", "PRIVATE KEY"),
    ("key", "cp good.pem server.key", "CERTIFICATE"),
    ("cert", "openssl req -new -key good.key -subj /CN=a -out server.pem", "CERTIFICATE REQUEST"),
    ("cert", "openssl x509 -in good.pem -outform DER -out server.pem", "DER certificate"),
    ("key", "openssl pkey -in good.key -outform DER -out server.key", "DER private key"),
    ("key", "openssl pkey -in good.key -aes256 -passout pass:abcd -out server.key", "encrypted"),
    ("key", "openssl ec -in good.key -aes256 -passout pass:abcd -out server.key", "encrypted"),
    ("key", "openssl ec -in good.key -param_enc explicit -out server.key", "named curve"),
    ("key", "cp client.key server.key", "does not match"),
    ("key", "cp rsa.key server.key", "type does not match"),
    ("key", "rm server.key", "no such file"),
    (
        "cert",
        "openssl pkcs12 -export -in good.pem -inkey good.key -passout pass: -out server.pem",
        "PKCS#12",
    ),
];

const RESET: &str = "cp good.pem server.pem; cp good.key server.key";

fn prepare() -> OpenSsl {
    let openssl = OpenSsl::new();
    openssl.sh("cp server.pem good.pem; cp server.key good.key; cp ca.pem good-ca.pem");
    for (name, kind) in [("rsa", "-algorithm RSA"), ("p521", P521)] {
        openssl.key(name, kind);
        openssl.sign(name, "ca", LOCAL, "");
    }
    openssl
}

/// Checks that kat does not start, and that its last line has these texts.
fn assert_refused(openssl: &OpenSsl, flags: &[&str], texts: [&str; 2]) {
    let (code, log) = openssl.server(Program::Kat, flags).refused();
    let last = log.lines().last().unwrap_or_default();
    assert!(code == 1 && texts.iter().all(|text| last.contains(text)), "{texts:?}: {log}");
}

#[test]
fn certificate_and_key_files_are_read_as_by_etcd() {
    let openssl = prepare();
    let servers = Program::BOTH.map(|program| openssl.server(program, &MUTUAL).start());
    let served = |line: &str| {
        openssl.sh(&format!("{RESET}; {line}"));
        servers.each_ref().map(|server| openssl.is_served(server.port(0), &showing("client")))
    };
    for line in USABLE {
        assert_eq!(served(line), [true, true], "{line}");
    }
    for (flag, line, words) in UNUSABLE {
        assert_eq!(served(line), [false, false], "{line}");
        assert_refused(&openssl, &MUTUAL, [&format!("--{flag}-file server."), words]);
    }
}

#[test]
fn ca_files_are_read_as_by_etcd() {
    let openssl = prepare();
    openssl.sh(r"(printf '\357\273\277'; cat rsa.pem; head -3 p521.pem
          openssl x509 -in good-ca.pem -text) |
          sed 's/$/\r/; s/ CERTIFICATE-/ X509 CERTIFICATE-/' >ca.pem");
    for program in Program::BOTH {
        let server = openssl.server(program, &MUTUAL).start();
        assert!(openssl.is_served(server.port(0), &showing("client")), "{program:?}");
        assert_eq!(server.log().contains("byte order mark"), program == Program::Kat);
    }
    for (line, words) in [
        ("cat good-ca.pem ca.key >ca.pem", "block 2"),
        ("openssl x509 -in good-ca.pem -addtrust clientAuth -out ca.pem", "TRUSTED CERTIFICATE"),
        ("openssl crl2pkcs7 -nocrl -certfile good-ca.pem -out ca.pem", "PKCS7"),
    ] {
        openssl.sh(line);
        assert_eq!(openssl.server(Program::Etcd, &MUTUAL).refused().0, 1, "{line}");
        assert_refused(&openssl, &MUTUAL, ["--trusted-ca-file ca.pem", words]);
    }
    // With these, etcd starts and refuses every client.
    for (line, words) in [
        ("openssl x509 -in good-ca.pem -outform DER -out ca.pem", "DER certificate"),
        (r"(head -c -1 good-ca.pem; cat good-ca.pem) >ca.pem", "lacks a line end"),
    ] {
        openssl.sh(line);
        assert_refused(&openssl, &MUTUAL, ["--trusted-ca-file ca.pem", words]);
    }
}

#[test]
fn every_flag_is_named_and_every_file_has_a_size_limit() {
    let openssl = OpenSsl::new();
    let all = [
        "cert-file=server.pem",
        "key-file=server.key",
        "client-cert-file=client.pem",
        "client-key-file=client.key",
        "trusted-ca-file=ca.pem",
    ];
    let all: Vec<_> =
        all.iter().flat_map(|it| [format!("--{it}"), format!("--peer-{it}")]).collect();
    for flag in &all {
        let name = flag.split('=').next().unwrap();
        let endless = format!("{name}=/dev/zero");
        let mut flags: Vec<_> = all.iter().filter(|it| *it != flag).map(String::as_str).collect();
        flags.extend([&endless, "--listen-peer-urls=https://127.0.0.1:PEER"]);
        assert_refused(&openssl, &flags, [&format!("{name} /dev/zero"), "limit of 4MiB"]);
    }
}
