//! `kat-agent etcd`, and the binary under the name `etcd`.

use std::process::ExitCode;

use crate::global::{block_on, environment_variables, print, print_fatal};
use crate::version;
use kat_server::dropin::{
    FlagError, Flags, ProcessExit, Settings, help as etcd_help, is_proxy,
    log_refusal as log_etcd_refusal, proxy_help, run_proxy, serve as serve_etcd,
    start_log as start_etcd_log,
};
use kat_server::process::allow_restart;

pub(crate) const EXAMPLES: &str = "Examples:
  kat-agent etcd --data-dir default.etcd    serve etcd's API on http://127.0.0.1:2379
  kat-agent etcd --version                  print the version as etcd does
";

pub(crate) const VARIABLES_HELP: &str = "Variables:

  ETCD_*
    The flag of that name, such as ETCD_DATA_DIR for --data-dir.
  KAT_REPAIR 'store'
    Damage that the member repairs by itself: off, store or replace.
  KAT_PREFIX_QUOTAS ''
    Quotas of prefixes, such as /registry/events/=500MiB,auto.
  KAT_MEMORY_LIMIT 'auto'
    A size such as 512MiB, auto for the limit of the cgroup, or off.
  KAT_ARCHIVE ''
    Archive of all changes: s3://BUCKET/PREFIX, a directory, local or off.
  KAT_ARCHIVE_KEY_FILE ''
    File with the age key of the archive, or none for no encryption.
  KAT_ARCHIVE_CREDENTIALS ''
    File with the bucket's credentials, or metadata; by default AWS_* variables.
  KAT_ARCHIVE_RETENTION_DAYS '7'
    Days that can be restored.
  KAT_STATEFULSET ''
    Name of the pod's StatefulSet: the members follow its replicas.
  KAT_RESTORE ''
    With that, what a new cluster restores: latest, a time or a revision of the archive,
    the absolute path of a snapshot, or - for one that snapshot restore reads in the pod.
  KAT_ROOT_PASSWORD_FILE ''
    File with the password of root: authentication is on before clients are served.";

/// Parses etcd's arguments, and serves until the process is asked to stop.
pub(crate) fn run(arguments: &[String]) -> ExitCode {
    if is_proxy(arguments) {
        if let Some(help) = proxy_help(arguments) {
            print(help.trim_end());
            return ExitCode::SUCCESS;
        }
        return match block_on(run_proxy(arguments)) {
            Ok(Err(error)) => {
                print_fatal(format_args!("Error: {error}"));
                ExitCode::FAILURE
            }
            Ok(Ok(signal)) => exit_by_signal(signal),
            Err(failure) => {
                print_fatal(failure);
                ExitCode::FAILURE
            }
        };
    }

    let flags = match Flags::parse(arguments) {
        Ok(flags) => flags,
        Err(error) => return report_flag_error(&error),
    };
    if flags.wants_help {
        print(format_args!("{EXAMPLES}\n{}\n{VARIABLES_HELP}", etcd_help()));
        return ExitCode::SUCCESS;
    }
    if flags.is_on("version") {
        print(version::etcd_version_text().trim_end());
        return ExitCode::SUCCESS;
    }

    let settings = flags.complete(&environment_variables()).and_then(|flags| {
        start_etcd_log(&flags)?;
        Settings::from_flags(&flags)
    });
    let settings = match settings {
        Ok(settings) => settings,
        Err(error) => return report_flag_error(&error),
    };

    // A repair restarts the process, which then needs the same arguments.
    allow_restart(std::env::args_os().skip(1).collect());
    match block_on(serve_etcd(settings)) {
        Ok(ProcessExit::Failed(exit)) => ExitCode::from(exit),
        Ok(ProcessExit::Signal(signal)) => exit_by_signal(signal),
        Ok(ProcessExit::Removed) => ExitCode::SUCCESS,
        Err(failure) => {
            print_fatal(failure);
            ExitCode::FAILURE
        }
    }
}

/// Reports an invalid command line: on standard error if it cannot be parsed, else in the log.
fn report_flag_error(error: &FlagError) -> ExitCode {
    if error.exit == 2 {
        print_fatal(format_args!(
            "{error}\nUsage:\n\n  etcd [flags]\n    Start an etcd server.\n\n  etcd --help\n    \
             List the flags."
        ));
    } else {
        log_etcd_refusal(error);
    }
    ExitCode::from(error.exit)
}

/// Ends the process by the signal that stopped it, as etcd does. The first process of a
/// container exits with 0 instead.
fn exit_by_signal(signal: i32) -> ExitCode {
    if std::process::id() == 1 {
        return ExitCode::SUCCESS;
    }
    // This returns only if the signal is blocked.
    signal_hook::low_level::emulate_default_handler(signal).ok();
    ExitCode::from(u8::try_from(128 + signal).unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kat_server::config::MemberSettings;

    #[test]
    fn the_help_names_every_variable_of_a_member() {
        let named = VARIABLES_HELP.split_whitespace().filter(|word| word.starts_with("KAT_"));
        assert_eq!(named.collect::<Vec<_>>(), MemberSettings::VARIABLES);
    }
}
