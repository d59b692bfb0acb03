//! The packages of `make dist`, made of the program under test, and the completion of shells.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use super::Host;
use crate::process::Folder;

pub(super) fn run(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().expect("the program can be started");
    assert!(status.success(), "{command:?}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8_lossy(&stdout).into_owned()
}

/// Packs a program into a folder, and returns the packages there.
pub(super) fn pack(program: &Path, folder: &Path) -> Vec<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/package.sh");
    // The level of compression makes no difference here but time.
    run(Command::new(script).args([folder, program]).env("DPKG_DEB_COMPRESSOR_LEVEL", "0"));
    let mut packages: Vec<_> =
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    packages.sort();
    packages
}

#[test]
#[allow(clippy::print_stderr, reason = "a skipped test is no secret")]
fn packages_are_complete_and_equal_each_time() {
    let dpkg = ["dpkg-query", "--show", "libc6"];
    if !Command::new(dpkg[0]).args(&dpkg[1..]).output().is_ok_and(|found| found.status.success()) {
        // The test harness hides this when the test passes; `make` prints it again.
        eprintln!("SKIPPED: packages are made on Debian");
        return;
    }
    let folder = Folder::new();
    let program = folder.path("kat-agent");
    run(Command::new("strip").arg("-o").arg(&program).arg(env!("CARGO_BIN_EXE_kat-agent")));
    let packages = pack(&program, &folder.path("first"));
    let again = pack(&program, &folder.path("second"));
    let [archive, package] = &packages[..] else { panic!("{packages:?}") };
    for (first, second) in packages.iter().zip(&again) {
        assert!(fs::read(first).unwrap() == fs::read(second).unwrap(), "{}", first.display());
    }

    let contents = run(Command::new("dpkg-deb").arg("--contents").arg(package));
    let listing = run(Command::new("tar").arg("-tvzf").arg(archive));
    for (text, files) in [
        (
            &contents,
            &[
                "-rwxr-xr-x root/root ./usr/bin/kat-agent",
                "./usr/lib/systemd/system/kat-agent.service",
                "./etc/kat/cluster.kat",
                "./usr/share/bash-completion/completions/kat-agent",
                "./usr/share/doc/kat-agent/copyright",
                "./usr/share/doc/kat-agent/changelog.gz",
                "./usr/share/doc/kat-agent/examples/alerts.yml",
                "./usr/share/doc/kat-agent/docs/operations.md",
                "./usr/share/doc/kat-agent/docs/security.md",
            ][..],
        ),
        (
            &listing,
            &[
                "/kat-agent",
                "/LICENSE",
                "/kat-agent.service",
                "/cluster.kat",
                "/_kat-agent",
                "/docs/operations.md",
            ],
        ),
    ] {
        // The columns of a listing are as wide as its largest file needs.
        let lines: Vec<_> = text
            .lines()
            .map(|line| {
                let words: Vec<_> = line.split_whitespace().collect();
                format!("{} {} {}", words[0], words[1], words[words.len() - 1])
            })
            .collect();
        for file in files {
            assert!(lines.iter().any(|line| line.ends_with(file)), "{file}: {text}");
        }
        // Released units refer to this name.
        assert!(text.contains("/OPERATIONS.md -> docs/operations.md\n"), "{text}");
    }
    let control = run(Command::new("dpkg-deb").arg("--field").arg(package));
    assert!(control.contains("Depends: libc6 (>= "), "{control}");
    for script in ["postinst", "prerm", "postrm"] {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/debian").join(script);
        run(Command::new("sh").arg("-n").arg(script));
    }
}

#[test]
fn bash_completes_commands_and_flags() {
    let host = Host::new("home");
    let script = host.path("completion.bash");
    fs::write(&script, host.output(&["completion", "bash"]).stdout).unwrap();
    let complete = |words: &str| {
        let line = format!(
            "source {}; COMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); \
             set -- $(complete -p kat-agent); \
             ${{@: -2:1}} kat-agent \"${{COMP_WORDS[-1]}}\" \"${{COMP_WORDS[-2]}}\"; \
             echo \"${{COMPREPLY[@]}}\"",
            script.display()
        );
        run(Command::new("bash").args(["-c", &line])).trim().to_owned()
    };
    assert_eq!(complete("kat-agent ver"), "version");
    assert_eq!(complete("kat-agent run --ini"), "--init");
    for (shell, word) in [("zsh", "#compdef kat-agent"), ("fish", "complete -c kat-agent")] {
        let script = host.output(&["completion", shell]).stdout;
        assert!(String::from_utf8_lossy(&script).contains(word), "{shell}");
    }
}
