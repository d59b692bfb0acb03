//! Puts all servers on one core, and their clients on another, with `taskset`.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Returns the first and the last core that the bench may use.
fn first_and_last() -> Result<(String, String)> {
    let status = fs::read_to_string("/proc/self/status")?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let mut cores = list.context("the system lists no cores")?.trim().split([',', '-']);
    let (first, last) = cores.next().zip(cores.next_back()).context("it takes two cores")?;
    Ok((first.to_owned(), last.to_owned()))
}

/// Returns a command that runs its arguments on the servers' core.
pub(crate) fn server_command() -> Result<Command> {
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", &first_and_last()?.0]);
    Ok(command)
}

/// Moves this thread to the clients' core.
pub(crate) fn pin_client_thread() -> Result<()> {
    pin_thread(&first_and_last()?.1)
}

/// Moves this thread to the servers' core.
pub(crate) fn pin_server_thread() -> Result<()> {
    pin_thread(&first_and_last()?.0)
}

fn pin_thread(core: &str) -> Result<()> {
    let thread = fs::read_link("/proc/thread-self")?;
    let mut taskset = Command::new("taskset");
    taskset.args(["--pid", "--cpu-list", core]);
    let status =
        taskset.arg(thread.file_name().context("no thread id")?).stdout(Stdio::null()).status();
    ensure!(status.context("taskset is needed")?.success(), "taskset failed");
    Ok(())
}
