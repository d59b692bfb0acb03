//! Executes every command line of `docs/operations.md`, in its order, with the Debian package.
//! Those of `backups.md` and `damage.md` stand in the place of the sections that link to them.
//!
//! Behind `sh`, the first line of a block names the machines on which an operator types the
//! lines of the block. A variable that a line exports lasts to the end of its block, so the
//! sections after "Enable authentication" run with authentication, and only `etcdctl` gets a
//! password.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::machine::Machine;
use super::packages::pack;
use crate::support::network::Network;
use crate::support::process::{Folder, run};

/// Answers for the operator. The machines have no connection to Debian's packages.
pub(super) const APT: &str = "#!/bin/sh\nexec apt-get --yes --no-install-recommends \"$@\"\n";

const NAMES: [&str; 3] = ["node-a", "node-b", "node-c"];

/// The placeholders of the page for the address of the first node, and for a new token.
const ADDRESS: &str = "192.0.2.10";
const TOKEN: &str = "kat1.…";
/// The placeholder for the revision that has deleted a key.
const REVISION: &str = "8812";
const KEY: &str = "/etc/kat/archive.key";

/// Lines for the shell, and the machines on which they are typed.
struct Block<'a> {
    section: &'a str,
    machines: Vec<&'a str>,
    lines: Vec<&'a str>,
}

fn blocks(page: &str) -> Vec<Block<'_>> {
    let (mut section, mut blocks, mut is_open) = ("", Vec::new(), false);
    let mut is_output = false;
    for line in page.lines() {
        if let Some(title) = line.strip_prefix("## ") {
            section = title;
        } else if let Some(machines) = line.strip_prefix("```sh ") {
            // `host_manual.rs` runs the blocks for drop-in members.
            let machines = machines.split(' ').filter(|it| !it.starts_with("host-")).collect();
            blocks.push(Block { section, machines, lines: Vec::new() });
            is_open = true;
        } else if line == "```console" {
            is_output = true;
        } else if line.starts_with("```") {
            assert!(is_open || is_output, "{section}: a block without machines");
            (is_open, is_output) = (false, false);
        } else if is_open {
            blocks.last_mut().expect("one is open").lines.push(line);
        }
    }
    blocks.retain(|block| !block.machines.is_empty());
    blocks
}

/// Makes the package of the program under test, and another one with a newer version. They have
/// the names that the page gives them.
pub(super) fn make_packages(folder: &Folder) -> [PathBuf; 2] {
    let program = folder.path("kat-agent");
    run(Command::new("strip").arg("-o").arg(&program).arg(env!("CARGO_BIN_EXE_kat-agent")));
    let [_, first] = &pack(&program, &folder.path("first"))[..] else { panic!("two packages") };
    let (contents, second) = (folder.path("contents"), folder.path("second"));
    run(Command::new("dpkg-deb").arg("--raw-extract").args([first, &contents]));
    let control = contents.join("DEBIAN/control");
    let text = fs::read_to_string(&control).unwrap();
    fs::write(&control, text.replace("\nVersion: ", "\nVersion: 1000.")).unwrap();
    fs::create_dir(&second).unwrap();
    let second = second.join("kat-agent_0.7.0_amd64.deb");
    run(Command::new("dpkg-deb").args(["-Znone", "--build"]).args([&contents, &second]));
    let renamed = folder.path("kat-agent_0.6.0_amd64.deb");
    fs::rename(first, &renamed).unwrap();
    [renamed, second]
}

/// The machines of a test, which have the package of the current version at hand.
struct Site {
    network: Network,
    folder: Folder,
    package: PathBuf,
    machines: BTreeMap<&'static str, Machine>,
}

impl Site {
    /// Sets up a machine, in the place of the one that has this name.
    fn set_up(&mut self, number: usize) {
        let name = NAMES[number];
        // The old one ends before the new one gets its address.
        self.machines.remove(name);
        let machine = Machine::new(&self.network.hosts()[number], name);
        let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/wire/agent");
        for name in ["systemctl", "deb-systemd-invoke"] {
            machine.install(&tests.join("systemctl.sh"), name);
        }
        machine.install(&self.folder.path("apt"), "apt");
        // The package has the program.
        machine.run("rm /usr/local/bin/kat-agent && mkdir -p /run/systemd/system");
        machine.run(&format!("cp {} .", self.package.display()));
        self.machines.insert(name, machine);
    }

    /// Does what happens before the operator reads a section.
    fn begin(&mut self, section: &str, newer: &Path) {
        if section.starts_with("Upgrade") {
            self.check_reinstallation();
            // The old package stays beside it.
            let line = format!("cp {} .", newer.display());
            self.machines.values().for_each(|machine| drop(machine.run(&line)));
        } else if section.starts_with("Replace") {
            let versions = ["1000.", "1000.", env!("CARGO_PKG_VERSION")];
            for (name, version) in NAMES.into_iter().zip(versions) {
                let shown = self.machines[name].run("dpkg-query -f '${Version}' -W kat-agent");
                assert!(shown.starts_with(version), "{name} has {shown}");
            }
            newer.clone_into(&mut self.package);
            self.set_up(2);
            let key = self.machines[NAMES[0]].run(&format!("cat {KEY}"));
            self.machines[NAMES[2]].run(&format!("mkdir -p /etc/kat && echo '{key}' >{KEY}"));
        } else if section.starts_with("Recover") {
            self.machines.remove(NAMES[1]);
        }
    }

    /// Checks that the package restarts a node only if that could start again.
    fn check_reinstallation(&self) {
        let machine = &self.machines[NAMES[0]];
        let pid = || machine.run("systemctl show --property MainPID --value kat-agent");
        let before = pid();

        machine.run("echo '  typo: 1' >>/etc/kat/cluster.kat");
        let said = machine.run("dpkg --install kat-agent_*.deb 2>&1");
        assert!(said.contains("typo") && said.contains("could not start again"), "{said}");
        assert_eq!(pid(), before);

        machine.run("sed -i /typo/d /etc/kat/cluster.kat && dpkg --install kat-agent_*.deb");
        assert_ne!(pid(), before);
    }

    /// Types the lines of a block on a machine.
    fn type_lines(&self, name: &str, lines: &[&str], has_auth: bool) {
        let (machine, mut exports) = (&self.machines[name], String::new());
        let address = self.network.hosts()[0].address.to_string();
        for line in lines {
            if line.starts_with("export ") {
                exports += &format!("{line} && ");
                continue;
            }
            if line.starts_with("kat-agent join ") {
                // A machine that boots before it joins must not start a node of an old cluster.
                machine.run("systemctl default; ! systemctl is-active");
            }
            let mut line = line.replace(ADDRESS, &address);
            if has_auth && line.starts_with("etcdctl ") {
                line = format!("ETCDCTL_USER=root:change-me {line}");
            }
            if line.contains(REVISION) {
                let found =
                    machine.run("kat-agent history /app/color | awk '/delete/ { print $1 }'");
                line = line.replace(REVISION, found.trim());
            }
            // Last: a random token may contain the digits of another placeholder.
            if line.contains(TOKEN) {
                let command = self.machines[NAMES[0]].run("kat-agent token create");
                line = line.replace(TOKEN, command.split_whitespace().last().unwrap());
            }
            machine.run(&format!("{exports}{line}"));
            if line.starts_with("kat-agent archive keygen") {
                // The page asks the operator to copy the key.
                let copy = format!("echo '{}' >{KEY}", machine.run(&format!("cat {KEY}")));
                self.machines.values().for_each(|machine| drop(machine.run(&copy)));
            }
        }
    }

    /// Checks that the data is there, and that a client needs a password once the page says so.
    fn check_data(&self, has_auth: bool) {
        let get = "etcdctl get greeting | grep hello";
        self.machines[NAMES[0]].run(&match has_auth {
            true => format!("! {get} && ETCDCTL_USER=root:change-me {get}"),
            false => get.to_owned(),
        });
    }
}

#[test]
fn every_line_of_the_operations_page_works() {
    let Some(network) = Network::or_skip(3) else { return };
    let folder = Folder::new();
    let [package, newer] = make_packages(&folder);
    fs::write(folder.path("apt"), APT).unwrap();
    run(Command::new("chmod").arg("+x").arg(folder.path("apt")));
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let [page, backups, damage] = ["operations.md", "backups.md", "damage.md"]
        .map(|it| fs::read_to_string(docs.join(it)).unwrap());
    let (before, after) = page.split_once("## Back up and restore").unwrap();
    let page = [before, &backups, after].concat().replacen("## Damage\n", &damage, 1);
    let mut site = Site { network, folder, package, machines: BTreeMap::new() };
    (0..NAMES.len()).for_each(|number| site.set_up(number));
    let (mut section, mut has_auth) = ("Install", false);
    for block in blocks(&page) {
        if block.section != section {
            if section == "Install" {
                site.machines[NAMES[0]].run("etcdctl put greeting hello");
                site.machines[NAMES[2]].run("kat-agent status | grep '3 of 3 voters'");
            }
            has_auth |= section == "Enable authentication";
            site.check_data(has_auth);
            section = block.section;
            site.begin(section, &newer);
        }
        for name in &block.machines {
            site.type_lines(name, &block.lines, has_auth);
        }
    }
    assert_eq!(section, "Remove", "the last section");
    assert!(has_auth, "the page enables authentication");
    site.machines[NAMES[0]].run("ls /var/lib/kat-agent/etcd/left-*/kat-state.json");
}
