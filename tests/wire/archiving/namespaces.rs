//! The exit code and the output of `undo --namespace` when an object is not back.
//!
//! `tests/kubernetes/undo.py` runs the command with Kubernetes' controllers.

use serde_json::{Value, json};

use super::{Operator, at, etcdctl};
use crate::support::server::Program;

#[test]
fn an_object_that_a_controller_has_replaced_fails_the_undo() {
    let (namespace, claim) = ("/registry/namespaces/web", "/registry/persistentvolumeclaims/web/a");
    let operator = Operator::new();
    let member = operator.member(Program::Kat).start();
    let put = |key: &str, metadata: Value| {
        etcdctl(&member, &format!("put {key} '{}'", json!({ "metadata": metadata })));
    };
    put(namespace, json!({ "uid": "1" }));
    put(claim, json!({ "uid": "2" }));
    put(namespace, json!({ "uid": "1", "deletionTimestamp": "2026-01-01T00:00:00Z" }));
    etcdctl(&member, "del /registry/ --prefix");
    // With nothing left to write, the member does not wait for Kubernetes.
    put(namespace, json!({ "uid": "1" }));
    put(claim, json!({ "uid": "3" }));
    let line = format!("undo --namespace web {}", at(&member));
    assert!(operator.run(&line).contains(&format!("changed since: {claim}")));
    let error = operator.refused(&format!("{line} --confirm"), 12);
    assert!(error.contains(&format!("{claim} (replaced)")) && error.contains("--to 3"), "{error}");
    let output = operator.output(&format!("{line} --confirm --json"));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((output.status.code(), &report["lost"]), (Some(12), &json!({ claim: "replaced" })));
    operator.run(&format!("undo {claim} --to 3 --confirm {}", at(&member)));
    assert_eq!(operator.json(&format!("{line} --confirm"))["lost"], json!({}));
}
