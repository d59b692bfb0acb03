//! The row of `kat-agent du`: its time and the server's memory, with ten million keys.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;

use crate::clients::fill_with;
use crate::rows::{Bench, MIB, Metric, Row, Sample, Target, stores};
use crate::servers::{Group, Side, program, rest};
use crate::workloads::TITLE;

/// The pause in which the server finishes its flushes.
const SETTLE: Duration = Duration::from_secs(5);

/// The row. etcd has no such command.
pub(crate) fn row(bench: &Bench) -> Row {
    let lines = vec![(Metric::Du, Target::Max(200.0)), (Metric::DuMemory, Target::Max(16.0))];
    let title = format!("{TITLE}: du of {} keys", keys(bench));
    Row { sides: &[Side::Kat], prepare: fill, ..stores(title, lines, measure) }
}

fn keys(bench: &Bench) -> usize {
    bench.pick(1_000_000, 10_000_000, 10_000_000)
}

/// Half of the keys are in 1,000 namespaces. Each other key is a group of its own, the worst case.
fn fill(bench: &Bench, group: &Group) -> Result<()> {
    let row = |number: usize| {
        let key = match number % 2 {
            0 => format!("/registry/pods/ns-{:03}/p-{number:09}", number / 2 % 1000),
            _ => format!("/users/{number:09}/name"),
        };
        (Bytes::from(key), Bytes::from_static(b"a small value"))
    };
    bench.runtime.block_on(fill_with(&group.endpoints(), 0..keys(bench), &row))?;
    rest(SETTLE)
}

/// Runs the whole command at several depths.
fn measure(bench: &Bench, group: &mut Group) -> Result<Sample> {
    group.forget_peak()?;
    let (before, mut slowest) = (group.usage()?, Duration::ZERO);
    for prefix in ["", "/users/", "/registry/pods/", "/registry/pods/ns-500/"] {
        let mut command = Command::new(program(Side::Kat)?.0);
        let endpoint = format!("http://{}", group.members[0].endpoint());
        command.args(["du", prefix, "-o", "json", "--endpoints", &endpoint]);
        let began = Instant::now();
        let output = command.output()?;
        slowest = slowest.max(began.elapsed());
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        ensure!(!prefix.is_empty() || report["total"]["keys"] == keys(bench), "keys are missing");
    }
    let memory = (group.usage()?.peak_bytes - before.resident_bytes).max(0.0);
    Ok(vec![(Metric::Du, slowest.as_secs_f64() * 1e3), (Metric::DuMemory, memory / MIB)])
}
