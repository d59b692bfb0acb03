//! Devices as the input of a restore.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::*;

/// Opens a device on another thread, because a read from a terminal would block forever.
fn refusal_of(device: &'static str) -> Report {
    let (refusal_tx, refusal_rx) = mpsc::channel();
    thread::spawn(move || {
        let input = SnapshotInput::open(Path::new(device), &env::temp_dir(), &Progress::default());
        refusal_tx.send(input.err()).ok();
    });
    let refusal = refusal_rx.recv_timeout(Duration::from_secs(60));
    refusal.expect("the command does not wait for input").expect("the device is refused")
}

#[test]
fn a_snapshot_is_not_read_from_a_terminal() {
    // Opening this device creates a new pseudoterminal.
    let refused = refusal_of("/dev/ptmx");
    assert!(refused.is(Kind::USAGE) && refused.what.contains("from a terminal"), "{refused}");
    assert_eq!(refusal_of("/dev/null").what, "/dev/null holds no snapshot", "it is read");
}
