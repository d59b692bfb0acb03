//! The Prometheus rules in `deploy/alerts.yml`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use etcd_client::{AlarmAction, AlarmType};

use super::{Host, block_on};
use crate::support::node::{B, node, token};
use crate::support::process::Folder;
use crate::support::skip::skip;

/// How the names of exported metrics begin.
const PREFIXES: [&str; 4] = ["etcd_", "grpc_", "kat_", "process_"];

fn rules() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/alerts.yml");
    fs::read_to_string(path).unwrap()
}

#[test]
fn alerts_are_about_metrics_that_an_agent_exports() {
    let host = Host::for_nodes("home");
    let mut agent = host.init();
    // One metric exists only while there is a learner.
    let mut learner = node(&host, B).start_join(&token(&host, &["--learner"]));
    learner.wait_for("observing leader");
    block_on(async {
        // This metric exists while there is an alarm.
        let mut client = host.client().await;
        client.alarm(AlarmAction::Activate, AlarmType::Nospace, None).await.unwrap();
    });
    // The node takes the status by itself, too, but perhaps has not yet.
    assert!(host.output(&["status"]).status.success());
    let metrics = host.metrics();
    agent.stop();

    let rules = rules();
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let names: BTreeSet<&str> = rules
        .split(|letter| !is_part(letter))
        .filter(|word| PREFIXES.iter().any(|prefix| word.starts_with(prefix)))
        .collect();
    assert!(names.len() > 5, "{names:?}");
    for name in names {
        assert!(metrics.select(name).next().is_some(), "{name} is not exported");
    }
    // Prometheus adds the first two labels itself.
    for label in rules.split("$labels.").skip(1).filter_map(|it| it.split(' ').next()) {
        let exists = ["job", "instance"].contains(&label)
            || metrics.samples().any(|sample| sample.labels.contains_key(label));
        assert!(exists, "no metric has the label {label}");
    }
}

#[test]
fn each_alert_fires_when_it_should() {
    let folder = Folder::new();
    let rules_file = folder.path("alerts.yml");
    fs::write(&rules_file, rules()).unwrap();
    let cases = include_str!("alerts.yml").replace("RULES", &rules_file.display().to_string());
    for alert in rules().lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(cases.contains(&format!("alertname=\"{alert}\"")), "no case makes {alert} fire");
    }
    fs::write(folder.path("cases.yml"), cases).unwrap();
    for (subject, file) in [("check", "alerts.yml"), ("test", "cases.yml")] {
        let mut command = Command::new("promtool");
        let output = command.args([subject, "rules"]).arg(folder.path(file)).output();
        let Ok(output) = output else {
            skip("promtool, of Debian's package prometheus, is not installed");
            return;
        };
        let said = [output.stdout, output.stderr].concat();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&said));
    }
}
