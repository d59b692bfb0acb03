//! The paths that are chosen, depending on which directories can be written.
//!
//! A path below a plain file cannot be written, not even by root.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::{Paths, choose, create_dir_error};
use kat_server::config::{Config, Inputs, InvalidConfig, Override, Purpose, load};
use kat_server::data_dir::DataDir;

/// A temporary directory as a machine: `sys` has the system's directories, `home` the user's.
struct Machine {
    dir: TempDir,
    environment: BTreeMap<String, String>,
}

impl Machine {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        let mut machine = Self { dir, environment: BTreeMap::new() };
        machine.set("STATE_DIRECTORY", "sys/kat-agent:HERE/sys/kat");
        machine.set("RUNTIME_DIRECTORY", "sys/run");
        machine.set("HOME", "home");
        machine
    }

    fn set(&mut self, name: &str, below: &str) {
        let here = self.dir.path().display().to_string();
        let value = format!("{here}/{}", below.replace("HERE", &here));
        self.environment.insert(name.to_owned(), value);
    }

    fn path(&self, below: &str) -> PathBuf {
        self.dir.path().join(below)
    }

    /// Makes the system's state directory unwritable.
    fn make_state_unwritable(&mut self) {
        self.set("STATE_DIRECTORY", "file/kat-agent:HERE/sys/kat");
    }

    fn config(&self, purpose: Purpose, sets: &[&str]) -> Config {
        let here = self.dir.path().display().to_string();
        let sets = sets.iter().map(|set| Override::set(&set.replace("HERE", &here)).unwrap());
        let name = Override::set("metadata.name=home").unwrap();
        let is_init = purpose == Purpose::Init;
        let inputs = Inputs {
            purpose,
            node_name: Some("node-a".to_owned()),
            flags: is_init.then_some(name).into_iter().chain(sets).collect(),
            environment: ["XDG_CONFIG_HOME", "CONFIGURATION_DIRECTORY"]
                .map(|name| (name.to_owned(), here.clone()))
                .into(),
            ..Inputs::default()
        };
        load(&inputs).unwrap()
    }

    fn choose(&self, purpose: Purpose, sets: &[&str]) -> Result<Paths, InvalidConfig> {
        choose(&self.config(purpose, sets), purpose, &self.environment)
    }

    /// The chosen paths, below the temporary directory.
    fn chosen(&self, purpose: Purpose, sets: &[&str]) -> [String; 6] {
        let paths = self.choose(purpose, sets).unwrap();
        [
            paths.data_dir,
            DataDir::new(paths.backup_path),
            DataDir::new(paths.pki_dir),
            DataDir::new(paths.volume_base_path),
            DataDir::new(paths.agent_dir),
            DataDir::new(paths.socket),
        ]
        .map(|path| path.strip_prefix(self.dir.path()).unwrap().display().to_string())
    }
}

const SYSTEM: [&str; 6] = [
    "sys/kat-agent/etcd",
    "sys/kat/backups",
    "sys/kat-agent/etcd/pki",
    "sys/kat/volumes",
    "sys/kat/agents/node-a",
    "sys/kat-agent/etcd/agent.sock",
];

const OWN: [&str; 6] = [
    "home/.local/share/kat/etcd",
    "home/.local/share/kat/backups",
    "home/.local/share/kat/etcd/pki",
    "home/.local/share/kat/volumes",
    "home/.local/state/kat/node-a",
    "home/.local/share/kat/etcd/agent.sock",
];

#[test]
fn the_directories_of_the_system_are_used_if_all_can_be_written() {
    let machine = Machine::new();
    assert_eq!(machine.chosen(Purpose::Init, &[]), SYSTEM);
    assert_eq!(machine.choose(Purpose::Init, &[]).unwrap().xdg_reason, None);
    assert!(!machine.path("sys").exists(), "choosing creates nothing");
}

#[test]
fn one_unwritable_default_replaces_all_defaults() {
    let mut machine = Machine::new();
    machine.make_state_unwritable();
    assert_eq!(machine.chosen(Purpose::Init, &[]), OWN);
    let reason = machine.choose(Purpose::Init, &[]).unwrap().xdg_reason.unwrap();
    assert!(reason.ends_with("Not a directory (os error 20)"), "{reason}");
    let mut machine = Machine::new();
    machine.set("RUNTIME_DIRECTORY", "file/run");
    assert_eq!(machine.chosen(Purpose::Init, &[]), OWN);
}

#[test]
fn xdg_variables_set_the_directories_of_the_user() {
    let mut machine = Machine::new();
    machine.make_state_unwritable();
    machine.set("XDG_DATA_HOME", "data");
    machine.set("XDG_STATE_HOME", "state");
    machine.set("KAT_SOCKET", "run/kat-agent.sock");
    let chosen = machine.chosen(Purpose::Init, &[]);
    assert_eq!(chosen[0], "data/kat/etcd");
    assert_eq!(chosen[4..], ["state/kat/node-a", "run/kat-agent.sock"]);
    machine.environment.insert("XDG_DATA_HOME".to_owned(), "relative".to_owned());
    assert_eq!(machine.chosen(Purpose::Init, &[])[0], OWN[0]);
}

#[test]
fn a_configured_path_stays_when_the_defaults_change() {
    let mut machine = Machine::new();
    machine.set("STATE_DIRECTORY", "sys/kat-agent:HERE/file/kat");
    let chosen = machine.chosen(Purpose::Init, &["dataDir=HERE/mine", "backupPath=HERE/b/ackups"]);
    assert_eq!(chosen, ["mine", "b/ackups", "mine/pki", OWN[3], OWN[4], "mine/agent.sock"]);
}

#[test]
fn a_configured_path_that_cannot_be_written_is_refused() {
    let machine = Machine::new();
    for field in ["dataDir", "backupPath", "tls.pkiDir"] {
        let set = format!("{field}=HERE/file/x");
        let invalid = machine.choose(Purpose::Init, &[&set]).unwrap_err();
        assert_eq!((invalid.exit(), invalid.code()), (4, "KAT-E0012"));
        assert!(invalid.problems[0].what.starts_with(field), "{invalid}");
        assert!(machine.choose(Purpose::Look, &[&set]).is_ok(), "a look refuses nothing");
    }
}

#[test]
fn without_a_home_there_may_be_no_directory() {
    let mut machine = Machine::new();
    machine.environment.remove("HOME");
    assert_eq!(machine.chosen(Purpose::Init, &[]), SYSTEM);
    machine.make_state_unwritable();
    assert_eq!(machine.choose(Purpose::Init, &[]).unwrap_err().exit(), 4);
}

#[test]
fn a_configured_path_may_not_be_inside_a_default() {
    let machine = Machine::new();
    let invalid = machine.choose(Purpose::Init, &["dataDir=HERE/sys/kat/backups/x"]).unwrap_err();
    assert_eq!((invalid.exit(), invalid.code()), (6, "KAT-E0009"));
}

#[test]
fn run_finds_the_directory_that_holds_a_node() {
    let machine = Machine::new();
    let invalid = machine.choose(Purpose::Run, &[]).unwrap_err();
    assert_eq!((invalid.exit(), invalid.code()), (6, "KAT-E0011"));
    let what = &invalid.problems[0].what;
    assert!(what.contains(SYSTEM[0]) && what.contains(OWN[0]), "it names both: {what}");

    fs::create_dir_all(machine.path(OWN[0])).unwrap();
    assert!(machine.choose(Purpose::Run, &[]).is_err(), "a directory is no cluster");
    fs::write(machine.path(OWN[0]).join("kat-state.json"), "{}").unwrap();
    assert_eq!(machine.chosen(Purpose::Run, &[]), OWN);

    fs::create_dir_all(machine.path(SYSTEM[0])).unwrap();
    assert_eq!(machine.chosen(Purpose::Run, &[]), SYSTEM);
}

#[test]
fn directories_are_private_to_their_owner() {
    let machine = Machine::new();
    let paths = machine.choose(Purpose::Init, &[]).unwrap();
    paths.create().unwrap();
    paths.create().unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&paths.data_dir), 0o700);
    assert_eq!(mode(&paths.pki_dir), 0o700);
    assert_eq!(mode(paths.socket.parent().unwrap()) & 0o700, 0o700);
    let broken = Paths { data_dir: DataDir::new(machine.path("file/x")), ..paths.clone() };
    let failure = broken.create().unwrap_err();
    assert_eq!(failure.exit(), 4);
    assert!(failure.to_string().contains("STATE_DIRECTORY moves the default paths"), "{failure}");
    let full = create_dir_error(&paths.data_dir, &io::ErrorKind::StorageFull.into());
    assert_eq!(full.exit(), 14, "systemd starts the node again");
}
