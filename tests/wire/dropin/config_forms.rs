//! Configuration files as editors, Windows and Helm write them, and files that are too large.

use std::fs;

use serde_json::Value;

use crate::support::process::Folder;
use crate::support::server::{Builder, Program, Server};

const START: &str = "starting an etcd server";

const PORTS: &str = "listen-client-urls: CLIENT_URL\nlisten-peer-urls: PEER_URL\n";
const SETTINGS: &str = "name: n1\ninitial-cluster-token: é\nquota-backend-bytes: 8589934592\n";

/// Describes a server with this file, whose ports are filled in before it is encoded.
fn with_file(program: Program, text: &str, encode: fn(String) -> Vec<u8>) -> Builder {
    let builder = Server::builder(program).no_defaults().flags(&["--config-file=etcd.yml"]);
    fs::write(builder.path("etcd.yml"), encode(builder.fill(text))).unwrap();
    builder.ready_when(START)
}

/// Checks that both programs read the values of `SETTINGS` and `PORTS`.
fn check(text: &str, encode: fn(String) -> Vec<u8>) {
    for program in Program::BOTH {
        let server = with_file(program, text, encode).start();
        let start = server.line(START);
        let names = ["name", "initial-cluster-token", "quota-backend-bytes", "listen-client-urls"];
        let expected: [Value; 4] =
            ["n1".into(), "é".into(), (8_u64 << 30).into(), [server.endpoint()].into()];
        assert_eq!(names.map(|name| start[name].clone()), expected, "{program:?}: {text}");
    }
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(bytes).collect()
}

#[test]
fn every_encoding_and_line_end_is_read_as_by_etcd() {
    let encodings: [fn(String) -> Vec<u8>; 6] = [
        |text| text.replace('\n', "\r").into(),
        |text| text.replace('\n', "\u{85}").into(),
        |text| text.replace(": ", ":\t").into(),
        |text| format!("\u{feff}{text}").into(),
        |text| utf16(&text.replace('\n', "\r\n"), u16::to_le_bytes),
        |text| utf16(&text, u16::to_be_bytes),
    ];
    for encode in encodings {
        check(&format!("# a comment\n{SETTINGS}{PORTS}"), encode);
    }
}

#[test]
fn every_form_of_yaml_is_read_as_by_etcd() {
    for number in ["8.589934592e+09", "8_589_934_592", "0x200000000", "0100000000000"] {
        let settings = SETTINGS.replace("8589934592", number);
        check(&format!("{settings}{PORTS}"), String::into_bytes);
    }
    let rest = SETTINGS.replace("name: n1\n", "") + PORTS;
    for text in [
        format!("%YAML 1.1\n---\nname: n1\n{rest}---\n"),
        format!("name: n1\n{rest}...\n---\nname: other\n"),
        format!("x-name: &name n1\nname: *name\n{rest}"),
        format!("a: &a {{name: n1}}\nb: &b {{name: n2}}\n<<: [*a, *b]\n{rest}"),
        format!("name: first\nname: !!str n1\ncors: ''\nlisten-metrics-urls: ''\n{rest}"),
        format!("name: >-\n  n1\nlog-outputs: [\n  stderr,\n]\n{rest}"),
        format!("name: \"n\\\n1\"\nlog-outputs: [\nstderr\n]\n{rest}"),
    ] {
        check(&text, String::into_bytes);
    }
}

#[test]
fn keys_and_gates_without_effect_are_named_in_the_log() {
    let text = format!(
        "{PORTS}experimental-max-learners: 3\nexperimental-initial-corrupt-check: true\n\
         experimental-unheard-of: 1\nnmae: made-up-value\ncert-file: a\n\
         peer-transport-security: {{auto-tsl: true}}\n\
         feature-gates: PriorityRequest=true,LeaseCheckpointPersist=true,CompactHashCheck=true\n\
         ---\nname: other\n"
    );
    let server = with_file(Program::Kat, &text, String::into_bytes).flags(&["--name=x"]).start();
    let start = server.line(START);
    assert_eq!(start["max-learners"], 3);
    assert!(start["feature-gates"].as_str().unwrap().contains("InitialCorruptCheck=true"));
    let keys = "nmae,peer-transport-security.auto-tsl,experimental-unheard-of";
    assert_eq!(server.line("keys of the configuration file")["keys"], keys);
    let gates = "LeaseCheckpointPersist,PriorityRequest";
    assert_eq!(server.line("feature gates that have no effect")["gates"], gates);
    for warning in [
        "experimental-max-learners is now max-learners",
        "write it as client-transport-security.cert-file",
        "only the first YAML document counts",
        "no effect beside a configuration file: --name",
    ] {
        assert_eq!(server.line(warning)["level"], "warn");
    }
    assert!(!server.log().contains("made-up-value"));
}

#[test]
fn a_file_that_would_be_misread_is_refused_with_the_cause() {
    for (text, cause) in [
        ("---\n---\nname: a\n", "line 3: settings follow an empty YAML document"),
        ("name: {{ .Values.name }}\n", "is it a template?"),
        ("name: a\ndata-dir:\u{a0}b\nx: c\n", "line 2 has a no-break space"),
        ("log-outputs: [a: b]\n", "the items of log-outputs must be plain values"),
        ("name: a\n\0data-dir: b\n", "line 2"),
    ] {
        let (exit, said) = with_file(Program::Kat, text, String::into_bytes).refused();
        assert!(exit == 1 && said.contains(cause), "{text}: {said}");
    }
}

fn agent(folder: &Folder, arguments: &str) -> (Option<i32>, String) {
    let mut command = folder.command(env!("CARGO_BIN_EXE_kat-agent"));
    let output = command.args(arguments.split(' ')).output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&said).into_owned())
}

#[test]
fn a_file_without_an_end_is_refused_with_its_limit() {
    let folder = Folder::new();
    for (arguments, limit) in [
        ("config validate /dev/zero", "1MiB"),
        ("etcd --config-file /dev/zero", "1MiB"),
        ("etcd --auth-token jwt,sign-method=HS256,priv-key=/dev/zero", "1MiB"),
        ("run --endpoints http://127.0.0.1:1 --user u --password-file /dev/zero", "64KiB"),
    ] {
        let (exit, said) = agent(&folder, arguments);
        assert!(exit != Some(0) && said.contains("larger than") && said.contains(limit), "{said}");
    }
}

#[test]
fn cluster_kat_means_the_same_however_it_is_saved() {
    let folder = Folder::new();
    let clean = "apiVersion: kat.dws.rip/v1alpha1\nkind: ClusterConfiguration\nmetadata:\n  \
                 name: shop\nspec:\n  apiPort: 9000\n  advertiseAddress: 127.0.0.1\n";
    let print = |bytes: Vec<u8>| {
        fs::write(folder.path("cluster.kat"), bytes).unwrap();
        agent(&folder, "config print --config cluster.kat")
    };
    let expected = print(clean.into());
    assert!(expected.0 == Some(0) && expected.1.contains("shop"), "{expected:?}");
    for bytes in [
        clean.replace('\n', "\r").into(),
        clean.replace(": ", ":\t").into(),
        format!("{clean}---\n").into(),
        utf16(&clean.replace('\n', "\r\n"), u16::to_le_bytes),
    ] {
        assert_eq!(print(bytes), expected);
    }
}
