//! Pins the fields and enum values that an entry of the raft log can have.

use std::collections::BTreeSet;

use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

const GATE: &str = "\
Members of an earlier release drop a field that they do not know, apply the rest, and diverge.
Never remove or change a line. To add one:
  1. Raise `FORMAT` in src/core/store/schema.rs, unless this release has done so.
  2. Refuse or clear the field before the proposal while `Reader::format` is lower, which
     includes a migration from etcd. Fields of rpc.proto reach the log as clients send them.
  3. Test that beside the last release, and add the line to tests/released/log-fields.txt.";

/// Adds a line for each field and enum value that is reachable from a message.
fn describe(message: &MessageDescriptor, lines: &mut BTreeSet<String>) {
    for field in message.fields() {
        let (name, number, kind) = (field.full_name(), field.number(), field.kind());
        let repeated = if field.is_list() { "repeated " } else { "" };
        let is_new = lines.insert(format!("{name} = {number}: {repeated}{kind:?}"));
        match kind {
            Kind::Message(inner) if is_new => describe(&inner, lines),
            Kind::Enum(all) => {
                lines
                    .extend(all.values().map(|it| format!("{} = {}", it.full_name(), it.number())));
            }
            _ => {}
        }
    }
}

#[test]
fn a_new_field_of_the_log_needs_a_gate() {
    let pool = DescriptorPool::decode(kat_proto::DESCRIPTORS).unwrap();
    let mut now = BTreeSet::new();
    for message in pool.all_messages().filter(|it| it.package_name() == "kat.log") {
        describe(&message, &mut now);
    }
    let pinned = include_str!("../../released/log-fields.txt").lines().map(str::to_owned).collect();
    let sign = |line| if now.contains(line) { '+' } else { '-' };
    let changes = now.symmetric_difference(&pinned).map(|line| format!("{} {line}\n", sign(line)));
    assert!(
        now == pinned,
        "the fields of the log have changed:\n{}{GATE}",
        String::from_iter(changes)
    );
}
