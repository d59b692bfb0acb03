//! The flags of etcd 3.4 to 3.6, with which a takeover starts.

use std::process::Command;

use super::kat;
use crate::support::process::{Folder, peer};
use crate::support::slow::is_full;

/// Returns the flags that the help of a stock etcd lists.
fn listed(version: &str) -> Vec<String> {
    let output = Command::new(peer(&format!("etcd-{version}"))).arg("--help").output().unwrap();
    let help = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let heads = help.lines().filter_map(|line| line.strip_prefix("  --"));
    heads.filter_map(|head| head.split([' ', '=']).next()).map(|name| format!("--{name}")).collect()
}

#[test]
fn every_flag_of_older_releases_is_known() {
    for version in if is_full() { &["3.4", "3.5", "3.6"] as &[_] } else { &["3.5"] } {
        let flags = listed(version);
        assert!(flags.len() > 70, "{version}: {flags:?}");
        for flag in flags {
            // The stray word ends the program, unless the value has.
            let builder = kat(&[&format!("{flag}=1"), "stray"]);
            let output = builder.command().output().unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(said.contains("stray") || said.contains("invalid value"), "{flag}: {said}");
        }
    }
}

#[test]
fn a_member_with_data_starts_with_the_flags_of_older_releases() {
    let folder = Folder::new();
    let old = kat(&[
        "--debug",
        "--logger=capnslog",
        "--log-output",
        "stderr",
        "--log-package-levels=etcdserver=DEBUG",
        "--discovery-fallback=proxy",
        "--proxy=off",
        "--proxy-dial-timeout",
        "2000",
        "--enable-v2",
        "--experimental-enable-v2v3",
        "/v2",
        "--experimental-backend-bbolt-freelist-type=map",
    ]);
    let old = old.folder(&folder).variables(&[("ETCD_DISCOVERY", "http://127.0.0.1:1/made-up")]);
    let (exit, said) = old.refused();
    assert!(exit == 1 && said.contains("--discovery needs the v2 API"), "{said}");
    assert!(!folder.path("data").exists(), "no data was written");

    kat(&[]).folder(&folder).start().terminate();
    let server = old.flags(&["--v2-deprecation=not-yet"]).start();
    let idle = "discovery-fallback,v2-deprecation,debug,log-output,log-package-levels,\
                proxy-dial-timeout,experimental-enable-v2v3,discovery";
    assert_eq!(server.line("accepted flags that have no effect")["flags"], idle);
    assert_eq!(server.line("--logger=capnslog has no effect")["level"], "warn");
    assert!(!server.whole_log().contains("made-up"), "the URL has a token");
}
