//! Executes every command of `docs/migration.md`, in its order, on three members of stock etcd.
//!
//! After `sh`, the first line of a block names the machines on which an operator types its
//! commands. An exported variable lasts to the end of the section. The scripts in
//! `migration_manual/` set the machines up, and stand in for systemd and the kubelet.

mod backups;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::machine::Machine;
use crate::support::metrics::Metrics;
use crate::support::network::Network;
use crate::support::process::{Folder, Process, peer, run};
use crate::support::wait::until;

const NAMES: [&str; 3] = ["node-a", "node-b", "node-c"];

/// The placeholder of the page for the cluster id, which the command before it prints.
const CLUSTER_ID: &str = "cdf818194e3a8c32";

/// The sections of the page that have commands.
const SYSTEMD: &str = "With systemd";
const KUBEADM: &str = "With kubeadm";

/// The program of a member, and its phase.
#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Stock,
    Compatible,
    Finished,
}

/// Commands for the shell, and the machines on which they are typed.
struct Block {
    section: String,
    step: String,
    machines: Vec<usize>,
    commands: Vec<String>,
}

pub(super) fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

pub(super) fn script(name: &str) -> PathBuf {
    source("tests/wire/agent/migration_manual").join(name)
}

fn blocks() -> Vec<Block> {
    let page = fs::read_to_string(source("docs/migration.md")).unwrap().replace("\\\n", "");
    let page = page.replace("&&\n", "&&");
    let (mut section, mut step, mut blocks) = ("", "", Vec::new());
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        if let Some(title) = line.strip_prefix("## ") {
            section = title;
        } else if let Some(title) = line.strip_prefix("### ") {
            step = title;
        } else if let Some(names) = line.strip_prefix("```sh") {
            let place = |name| NAMES.iter().position(|known| *known == name).expect("a machine");
            let machines: Vec<_> = names.split_whitespace().map(place).collect();
            assert!(!machines.is_empty(), "{step}: a block without machines");
            assert!([SYSTEMD, KUBEADM].contains(&section), "no test runs {section}");
            let commands = lines.by_ref().take_while(|line| *line != "```").map(Into::into);
            let commands = commands.collect();
            blocks.push(Block { section: section.into(), step: step.into(), machines, commands });
        }
    }
    blocks
}

/// Three machines with a cluster, and an operator who follows one section of the page.
struct Site {
    // The kubelets end before their machines, and those before the network.
    _kubelets: Vec<Process>,
    machines: Vec<Machine>,
    _network: Network,
    /// The blocks of the section, each with whether it was run.
    blocks: Vec<(Block, bool)>,
    addresses: Vec<String>,
    /// The `export` commands that were typed, as a prefix for further commands.
    exports: String,
    /// The number of keys that were written, one after each step.
    keys: usize,
}

impl Site {
    /// Starts stock etcd as the section expects it. `None` if this machine has no namespaces.
    fn new(section: &str) -> Option<Site> {
        let network = Network::or_skip(3)?;
        let (tool, scheme) =
            if section == SYSTEMD { ("systemd", "http") } else { ("kubeadm", "https") };
        let addresses: Vec<_> = network.hosts().iter().map(|it| it.address.to_string()).collect();
        let url = |(name, address)| format!("{name}={scheme}://{address}:2380");
        let cluster = NAMES.iter().zip(&addresses).map(url).collect::<Vec<_>>().join(",");
        let folder = Folder::new();
        symlink(peer("etcd"), folder.path("etcd")).unwrap();
        symlink(env!("CARGO_BIN_EXE_kat-agent"), folder.path("kat-agent")).unwrap();
        symlink(source("deploy/etcd.conf"), folder.path("etcd.conf")).unwrap();
        run(Command::new(script("certificates.sh")).args(&addresses).current_dir(folder.path("")));
        let (mut machines, mut kubelets) = (Vec::new(), Vec::new());
        for (host, name) in network.hosts().iter().zip(NAMES) {
            let mut machine = Machine::new(host, name);
            for name in ["systemctl", "kubelet", "crictl"] {
                machine.install(&script("stand_ins.sh"), name);
            }
            let (set_up, files) = (script("set_up.sh"), folder.path(""));
            let (set_up, files, address) = (set_up.display(), files.display(), host.address);
            machine.run(&format!("'{set_up}' {tool} {address} {cluster} {files}"));
            if section == KUBEADM {
                kubelets.push(machine.start("kubelet", "watching the manifests"));
            }
            machines.push(machine);
        }
        for machine in &machines {
            until("etcd is ready", || get(machine, "readyz"));
        }
        let blocks = blocks().into_iter().filter(|block| block.section == section);
        let blocks = blocks.map(|block| (block, false)).collect();
        let exports = String::new();
        Some(Site {
            _kubelets: kubelets,
            machines,
            _network: network,
            blocks,
            addresses,
            exports,
            keys: 0,
        })
    }

    /// Types the blocks of a step, and checks the members' states and data afterwards.
    fn follow(&mut self, step: &str, states: [State; 3]) {
        self.follow_on(&[0, 1, 2], step, states);
    }

    /// The same on some of the machines that the blocks name.
    fn follow_on(&mut self, places: &[usize], step: &str, states: [State; 3]) {
        let mut typed = Vec::new();
        for (block, was_run) in self.blocks.iter_mut().filter(|(block, _)| block.step == step) {
            *was_run = true;
            let machines = block.machines.iter().filter(|place| places.contains(place));
            typed.extend(machines.map(|place| (*place, block.commands.clone())));
        }
        assert!(!typed.is_empty(), "the page has no commands under {step}");
        for (place, commands) in typed {
            self.type_commands(place, &commands);
        }
        for (place, wanted) in states.into_iter().enumerate() {
            let what = format!("{} is {wanted:?} after {step}", NAMES[place]);
            until(&what, || state(&self.machines[place]).filter(|state| *state == wanted));
        }
        self.check_data();
    }

    fn type_commands(&mut self, place: usize, commands: &[String]) {
        let mut printed = String::new();
        for command in commands {
            if command.starts_with("export ") {
                self.exports += &format!("{command}; ");
            } else {
                // The page waits for minutes; a test that fails should say so sooner.
                let command = command
                    .replace("timeout 300", "timeout 60")
                    .replace("status --wait", "status --wait=60s");
                let last_word = printed.split_whitespace().last().unwrap_or_default();
                printed = self.run(place, &command.replace(CLUSTER_ID, last_word));
            }
        }
    }

    /// Runs a command that must succeed. A failure shows the end of the member's log.
    fn run(&self, place: usize, command: &str) -> String {
        let or_log = "{ tail -n 20 /var/log/etcd.log >&2; false; }";
        self.machines[place].run(&format!("{}{{ {command}; }} || {or_log}", self.exports))
    }

    /// Writes another key, and checks that each member has those of all steps.
    fn check_data(&mut self) {
        self.keys += 1;
        self.run(self.keys % NAMES.len(), &format!("etcdctl put step/{} written", self.keys));
        for (place, name) in NAMES.iter().enumerate() {
            let values = self.run(place, "etcdctl get --prefix step/ --print-value-only");
            assert_eq!(values, "written\n".repeat(self.keys), "{name}");
        }
    }

    fn assert_all_blocks_ran(&self) {
        for (block, was_run) in &self.blocks {
            // `tests/systemd/scenarios/removal.sh` has the real package.
            let needs_package = block.step == "Remove Debian's package";
            assert!(*was_run || needs_package, "the test skips {}", block.step);
        }
    }
}

/// The body of a successful response from the member's metrics port.
fn get(machine: &Machine, path: &str) -> Option<String> {
    let curl = format!("curl --silent --fail --max-time 10 http://127.0.0.1:2381/{path}");
    let output = machine.command(&curl).output().unwrap();
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn state(machine: &Machine) -> Option<State> {
    let metrics = Metrics::new(get(machine, "metrics")?);
    Some(match metrics.integer("kat_migration_compatible") {
        None => State::Stock,
        Some(1) => State::Compatible,
        Some(_) => State::Finished,
    })
}

#[test]
fn every_command_for_systemd_works() {
    let Some(mut site) = Site::new(SYSTEMD) else { return };
    site.follow("Prepare", [State::Stock; 3]);
    let swap = "Swap one member at a time";
    let (block, _) = site.blocks.iter().find(|(block, _)| block.step == swap).unwrap();
    let refused = "migrate check --data-dir /var/lib/refused";
    let pasted = block.commands.join("; ").replace("migrate check", refused);
    site.run(0, &format!("{pasted}; test ! -e /etc/systemd/system/etcd.service.d/kat.conf"));
    assert_eq!(state(&site.machines[0]), Some(State::Stock));
    site.follow(swap, [State::Compatible; 3]);
    site.follow("Go back", [State::Stock; 3]);
    site.follow("Swap the whole cluster at once", [State::Compatible; 3]);
    site.follow("Finish", [State::Finished; 3]);
    site.assert_all_blocks_ran();
    site.run(2, "systemctl stop etcd");
    let refusal = site.run(2, "! kat-agent migrate back --data-dir /var/lib/etcd/default 2>&1");
    assert!(refusal.contains("no way back"), "{refusal}");
}

#[test]
fn every_command_for_kubeadm_works() {
    let Some(mut site) = Site::new(KUBEADM) else { return };
    site.follow("Prepare the nodes", [State::Stock; 3]);
    site.follow("Swap the pods", [State::Compatible; 3]);
    site.follow("Swap a pod back", [State::Compatible, State::Compatible, State::Stock]);
    site.follow_on(&[2], "Swap the pods", [State::Compatible; 3]);
    site.follow("Finish with client certificates", [State::Finished; 3]);
    site.assert_all_blocks_ran();
}

#[test]
fn a_check_without_flags_uses_the_settings_of_the_member() {
    let Some(site) = Site::new(KUBEADM) else { return };
    site.run(0, "mv /etc/kubernetes/manifests/etcd.yaml /etc/kubernetes");
    until("etcd has stopped", || site.run(0, "crictl ps").is_empty().then_some(()));
    site.run(0, "mv /var/lib/etcd/member/wal /var/lib/etcd/own-wal");
    let add_flag = r"s|- etcd$|&\n    - --wal-dir=/var/lib/etcd/own-wal|";
    site.run(0, &format!("sed -i '{add_flag}' /etc/kubernetes/etcd.yaml"));

    // The other members report their versions only to a caller with a peer certificate.
    until("both peers answer", || {
        let report = site.run(0, "kat-agent migrate check");
        (report.matches("): etcd 3.").count() == 2).then_some(())
    });
}
