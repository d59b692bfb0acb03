//! The flags that `kat-agent init`, `join` and `run` share.

use std::env;
use std::ffi::OsStr;
use std::io::{IsTerminal as _, stdout};
use std::path::{Path, PathBuf};

use clap::Args;

use crate::global::{GlobalArgs, block_on, print};
use crate::password;
use kat_node::{OnReady, ReadyInfo, RemoteStore, with_external_store};
use kat_server::config::{Inputs, Override, Purpose};
use kat_server::errors::{Failure, quoted};
use kat_server::migration::TlsFiles;
use kat_server::process::allow_restart;

/// The help heading for the flags of a node that uses an external store.
pub(crate) const EXTERNAL_STORE_HEADING: &str = "External store";

/// What a node is, for `init`, `join` and `run`.
#[derive(Args, Debug)]
pub(crate) struct NodeIdentityArgs {
    /// The name of this node; defaults to its previous name, or else the hostname
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// The address of this node for other nodes: an address, a name or `auto`
    #[arg(long, value_name = "ADDRESS")]
    advertise_address: Option<String>,
    /// Set a field of the configuration, with dots for nesting; may be repeated
    #[arg(long, value_name = "FIELD=VALUE")]
    set: Vec<String>,
}

/// The flags of a node that `init` creates or `run` starts.
#[derive(Args, Debug)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    description: NodeIdentityArgs,
    /// Use the external store at these URLs instead of the embedded one
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "KAT_ENDPOINTS")]
    #[arg(help_heading = EXTERNAL_STORE_HEADING)]
    pub(crate) endpoints: Vec<String>,
    /// The CA certificates that verify that store; by default those of the system
    #[arg(long, value_name = "FILE", requires = "endpoints", help_heading = EXTERNAL_STORE_HEADING)]
    cacert: Option<PathBuf>,
    /// The client certificate for that store
    #[arg(long, value_name = "FILE", requires = "key", requires = "endpoints")]
    #[arg(help_heading = EXTERNAL_STORE_HEADING)]
    cert: Option<PathBuf>,
    /// The private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = EXTERNAL_STORE_HEADING)]
    key: Option<PathBuf>,
    /// The user, if that store has authentication enabled
    #[arg(long, value_name = "NAME", requires = "password_file", requires = "endpoints")]
    #[arg(help_heading = EXTERNAL_STORE_HEADING)]
    user: Option<String>,
    /// The file with the password, `-` for standard input
    #[arg(long, value_name = "FILE", requires = "user", help_heading = EXTERNAL_STORE_HEADING)]
    password_file: Option<PathBuf>,
    /// Accept plaintext over a network
    #[arg(long, help_heading = EXTERNAL_STORE_HEADING)]
    insecure_plaintext: bool,
}

impl NodeIdentityArgs {
    /// Records the arguments with which this process re-executes itself to repair a damaged store:
    /// `kat-agent run` with the current flags.
    pub(crate) fn allow_restart(&self, global: &GlobalArgs) {
        let Some(mut arguments) = global.restart_arguments() else { return };
        let name = self.node_name.iter().map(|name| format!("--node-name={name}"));
        let address = self.advertise_address.iter().map(|it| format!("--advertise-address={it}"));
        let fields = self.set.iter().map(|field| format!("--set={field}"));
        arguments.insert(0, "run".into());
        arguments.extend(name.chain(address).chain(fields).map(Into::into));
        allow_restart(arguments);
    }

    /// Collects the sources from which the configuration is loaded, with the overrides from the
    /// node's flags and the global flags.
    pub(crate) fn config_inputs(&self, global: &GlobalArgs) -> Result<Inputs, Failure> {
        let mut inputs = global.config_inputs();
        inputs.node_name.clone_from(&self.node_name);
        if let Some(address) = &self.advertise_address {
            let flag = Override::of_flag("--advertise-address", "advertiseAddress", address);
            inputs.flags.push(flag);
        }
        for field in &self.set {
            inputs.flags.push(Override::set(field)?);
        }
        Ok(inputs)
    }
}

impl NodeArgs {
    /// Collects the sources from which the configuration is loaded, with the overrides from the
    /// node's flags and the global flags. Also records those flags for a restart of the process.
    pub(crate) fn config_inputs(&self, global: &GlobalArgs) -> Result<Inputs, Failure> {
        self.description.allow_restart(global);
        self.description.config_inputs(global)
    }

    /// Runs a node that uses the external store at `--endpoints` instead of an embedded store.
    pub(crate) fn run_with_external_store(
        &self,
        purpose: Purpose,
        inputs: Inputs,
    ) -> Result<(), Failure> {
        let password =
            self.password_file.as_deref().map(password::read_password_file).transpose()?;
        let remote = RemoteStore {
            endpoints: self.endpoints.clone(),
            user: self.user.clone().zip(password),
            allow_plaintext: self.insecure_plaintext,
        };
        let files = TlsFiles {
            authority: self.cacert.clone(),
            certificate: self.cert.clone(),
            key: self.key.clone(),
        };
        block_on(with_external_store(purpose, inputs, remote, files, ready_banner_printer()))?
    }
}

/// Returns a callback that prints the cluster's name and suggested next commands once the node is
/// ready, if standard output is a terminal.
pub(crate) fn ready_banner_printer() -> OnReady {
    Box::new(|ready: &ReadyInfo| {
        if stdout().is_terminal() {
            let program = env::current_exe().unwrap_or_default();
            let path = env::var_os("PATH");
            print(ready_banner(ready, &program, &path.unwrap_or_default()));
        }
    })
}

/// Returns the text that is printed when the node is ready. Its suggested commands work in a shell
/// whose `PATH` is `path`, even if that lacks etcdctl or this executable (`program`).
fn ready_banner(ready: &ReadyInfo, program: &Path, path: &OsStr) -> String {
    let ReadyInfo { cluster, uid, node, client_urls, data_dir } = ready;
    let text = format!("\nCluster   {cluster}  (uid {uid})\nNode      {node}\n");
    if client_urls.is_empty() {
        return text;
    }

    let find = |name| env::split_paths(path).find_map(|dir| dir.join(name).canonicalize().ok());
    let is_in_path = find("kat-agent").as_deref() == Some(program);
    let missing_dir = if is_in_path { None } else { program.parent() };
    let mut next = Vec::new();
    if let Some(dir) = missing_dir {
        next.push(format!("export PATH={}:\"$PATH\"", quoted(dir)));
    }

    let flag =
        data_dir.as_ref().map(|dir| format!(" --data-dir {}", quoted(dir))).unwrap_or_default();
    if find("etcdctl").is_some() || missing_dir.is_some_and(|dir| dir.join("etcdctl").exists()) {
        let variables = "kat-agent env".to_owned() + &flag;
        next.push(format!("eval \"$({variables})\""));
        next.push("etcdctl get /kat --prefix".to_owned());
        next.push("etcdctl elect -l /kat/leader_election".to_owned());
    } else {
        next.push("kat-agent status".to_owned() + &flag);
    }

    let clients = client_urls.join(", ");
    let next = next.join("\n          ");
    format!("{text}Clients   {clients}\n\nNext      {next}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the greeting of a program in the folder `its bin`, which has these files.
    fn greet(data_dir: Option<&str>, files: &[&str], is_in_path: bool) -> String {
        let ready = ReadyInfo {
            cluster: "home".into(),
            uid: "7f3c".into(),
            node: "node-a".into(),
            client_urls: vec!["http://127.0.0.1:2379".into()],
            data_dir: data_dir.map(Into::into),
        };
        let folder = tempfile::tempdir().unwrap();
        let bin = folder.path().canonicalize().unwrap().join("its bin");
        std::fs::create_dir(&bin).unwrap();
        files.iter().for_each(|name| std::fs::write(bin.join(name), "").unwrap());
        let path = if is_in_path { &bin } else { folder.path() };
        ready_banner(&ready, &bin.join("kat-agent"), path.as_os_str())
    }

    #[test]
    fn the_next_command_has_the_data_directory_if_it_is_needed() {
        let text = greet(None, &["kat-agent", "etcdctl"], true);
        assert!(text.contains("Next      eval \"$(kat-agent env)\"\n"), "{text}");
        let text = greet(Some("/srv/its data"), &["kat-agent", "etcdctl"], true);
        let next = "Next      eval \"$(kat-agent env --data-dir '/srv/its data')\"\n";
        assert!(text.contains(next), "{text}");
    }

    #[test]
    fn the_next_commands_name_only_programs_that_the_shell_finds() {
        let text = greet(None, &["kat-agent", "etcdctl"], false);
        assert!(text.contains("Next      export PATH='/"), "{text}");
        assert!(text.contains("/its bin':\"$PATH\"\n          eval "), "{text}");
        let text = greet(None, &["kat-agent"], true);
        assert!(text.ends_with("Next      kat-agent status\n"), "{text}");
    }
}
