//! How `make run` and `make test` call cargo, and which program `make run` starts. cargo and the
//! program are mocks.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use crate::support::process::{Folder, run};

/// A mock of cargo. It prints the protoc that it finds, and its program prints its profile.
const CARGO: &str = r#"
echo "PROTOC=${PROTOC:-}; $(protoc --version)"
[ "${2:-}" = --release ] && profile=release || profile=debug
mkdir -p "$CARGO_TARGET_DIR/$profile" && cd "$CARGO_TARGET_DIR/$profile"
printf '#!/bin/sh\necho %s\n' $profile >kat-agent && chmod +x kat-agent
"#;

/// Returns a call of make in which a script stands for cargo. It fetches no library.
fn make(folder: &Folder, cargo: &str) -> Command {
    for (name, script) in [
        ("mocks/cargo", cargo),
        ("mocks/etcdctl", ""),
        ("new/protoc-35", "echo libprotoc 35.1"),
        ("include/google/protobuf/descriptor.proto", ""),
        ("libraries/env", ""),
    ] {
        let path = folder.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    let path = format!("{}:{}", folder.path("mocks").display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("make");
    command
        .args(["--silent", "--assume-old=libraries"])
        .arg(format!("LIBRARIES={}", folder.path("libraries").display()))
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .env_remove("MAKEFLAGS")
        .env("PATH", path)
        .env("PROTOC", folder.path("new/protoc-35"))
        .env("CARGO_TARGET_DIR", folder.path("target"));
    command
}

/// Runs `make run` with an argument, and returns its output.
fn make_run(folder: &Folder, argument: &str) -> String {
    run(make(folder, CARGO).args(["deps", "run", argument]))
}

#[test]
fn the_printed_path_finds_the_program_of_the_last_run() {
    let folder = Folder::new();
    for (argument, profile) in [("RELEASE=1", "release\n"), ("RELEASE=0", "debug\n")] {
        let output = make_run(&folder, argument);
        assert!(output.ends_with(profile), "{output}");

        let export = output.lines().find(|line| line.contains("export PATH=")).unwrap();
        assert_eq!(run(Command::new("sh").args(["-c", &format!("{export}; kat-agent")])), profile);
    }
}

#[test]
fn a_current_protoc_reaches_cargo_only_through_the_path() {
    let output = make_run(&Folder::new(), "RELEASE=0");
    assert!(output.contains("PROTOC=; libprotoc 35.1"), "{output}");
}

#[test]
fn make_test_starts_cargo_without_a_build_directory() {
    let folder = Folder::new();
    // The mock fails, so that no test runs. `help` stands for the build of stock etcd.
    let mut make = make(&folder, "echo cargo has started >&2; exit 1");
    let output = make.args(["test", "STOCK_TARGETS=help"]).output().unwrap();

    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("cargo has started"), "{said}");
}
