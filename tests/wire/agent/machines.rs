//! The [`Machine`] of the other tests ends its own service, and no process of another test.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use rustix::process::Signal;

use crate::support::machine::Machine;
use crate::support::process::{Folder, Process};

#[test]
fn a_machine_ends_its_service() {
    let Some((mut machine, _network)) = Machine::alone() else { return };
    let service = "sh -c 'echo $$ >/var/service.pid; echo started >&2; exec sleep 600'";
    let mut service = machine.start(service, "started");

    drop(machine);
    assert!(!service.end().success());
}

#[test]
fn a_machine_spares_a_process_that_got_the_pid_of_its_ended_service() {
    let Some((machine, _network)) = Machine::alone() else { return };
    let folder = Folder::new();
    let mut other = Process::start(Command::new("sleep").arg("600"), folder.path("log"));
    machine.run(&format!("echo {} >/var/service.pid", other.id()));

    drop(machine);
    // A SIGKILL of the machine would have come first.
    assert_eq!(other.terminate().signal(), Some(Signal::TERM.as_raw()));
}
