//! Controls this machine's service, `kat-agent.service`, through `systemctl`.

use std::env;
use std::process::{self, Command};

use jiff::Timestamp;

use kat_server::data_dir::DataDir;
use kat_server::errors::Report;
use kat_server::process::{SERVICE_UNIT, is_inside_service, is_of_service};

/// Returns whether this command can start and stop the node of a data directory as the service.
pub(crate) fn controls(data_dir: &DataDir) -> bool {
    // An operator's own unit may run `kat-agent join`, which must not restart itself.
    !is_inside_service()
        && is_of_service(data_dir)
        && property("LoadState").is_some_and(|it| it != "masked")
}

/// Returns whether systemd has started this very process, for any unit, and so supervises it.
pub(crate) fn is_main_process() -> bool {
    env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == process::id().to_string())
}

/// Runs `systemctl` for the service, and returns its output.
pub(crate) fn run(arguments: &[&str]) -> Result<String, Report> {
    let output = Command::new("systemctl").args(arguments).arg(SERVICE_UNIT).output();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let why = match output {
        Ok(output) if output.status.success() => return Ok(text(&output.stdout)),
        Ok(output) => text(&output.stderr),
        Err(why) => why.to_string(),
    };
    let what = format!("systemctl {} {SERVICE_UNIT} has failed", arguments.join(" "));
    Err(Report::system(what, "correct the cause, and run the same command again").because(why))
}

/// Reads a property of the service; `None` if systemd does not answer.
pub(crate) fn property(name: &str) -> Option<String> {
    run(&["show", "--value", "--property", name]).ok()
}

/// Returns the last errors that the service has logged since a time, if there are any.
pub(crate) fn errors_since(time: Timestamp) -> Option<String> {
    let output = Command::new("journalctl")
        .args(["--unit", SERVICE_UNIT, "--priority=err", "--lines=3", "--output=cat", "--quiet"])
        .arg(format!("--since=@{}", time.as_second()))
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if text.is_empty() { None } else { Some(text) }
}
