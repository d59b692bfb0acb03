//! [`Hosts`]: an operator who types the manual's blocks for `host-a`, `host-b` and `host-c`.

use std::fs;

use super::machine::Machine;
use super::migration_manual::source;
use crate::support::process::Folder;

pub(super) const HOSTS: [&str; 3] = ["host-a", "host-b", "host-c"];

/// Lines for the shell, and the places of the hosts on which they are typed.
pub(super) struct Block {
    places: Vec<usize>,
    pub(super) lines: String,
}

/// The blocks for hosts that stand below a heading of a page, before the next heading.
pub(super) fn blocks(page: &str, heading: &str) -> Vec<Block> {
    let text = fs::read_to_string(source("docs").join(page)).unwrap();
    let (_, rest) = text.split_once(&format!("# {heading}\n")).expect(heading);
    let block = |text: &str| {
        let (names, lines) = text.split("```").next()?.split_once('\n')?;
        let places = Vec::from_iter((0..HOSTS.len()).filter(|place| names.contains(HOSTS[*place])));
        (!places.is_empty()).then(|| Block { places, lines: lines.to_owned() })
    };
    rest.split("\n#").next().unwrap().split("```sh").skip(1).filter_map(block).collect()
}

pub(super) struct Hosts<'a> {
    pub(super) machines: &'a [Machine],
    pub(super) names: [&'a str; 3],
    pub(super) addresses: &'a [String],
    /// Commands that precede each block.
    pub(super) exports: &'a str,
}

impl Hosts<'_> {
    /// Types all blocks below a heading, and returns what the last one prints.
    pub(super) fn follow(&self, page: &str, heading: &str) -> String {
        let blocks = blocks(page, heading);
        Vec::from_iter(blocks.iter().map(|block| self.type_block(block))).pop().expect(heading)
    }

    /// Follows a restore. The section `control` stops and starts the members, and the section
    /// `source` has the first host's command.
    pub(super) fn restore(&self, control: &str, source: &str) {
        let control = blocks("backups.md", control);
        self.type_block(&control[0]);
        let first = blocks("backups.md", source).into_iter().find(|it| it.places == [0]);
        let printed = self.type_block(&first.unwrap());
        let line = printed.lines().last().unwrap();
        self.distribute(line.split_whitespace().nth(3).unwrap());
        for machine in &self.machines[1..] {
            machine.run(line);
        }
        self.type_block(control.last().unwrap());
        assert!(self.run(0, "kat-agent status --wait").contains("OK: 3 of 3 voters up"));
    }

    pub(super) fn type_block(&self, block: &Block) -> String {
        block.places.iter().map(|place| self.run(*place, &block.lines)).collect()
    }

    /// Runs lines with this site's names and addresses. Each line must succeed.
    pub(super) fn run(&self, place: usize, lines: &str) -> String {
        let own = format!("NAME={} ADDRESS=192.0.2.{}", HOSTS[place], place + 1);
        let mut lines = lines.replace("NAME=host-a ADDRESS=192.0.2.1", &own);
        for (place, host) in HOSTS.iter().enumerate() {
            lines = lines.replace(host, self.names[place]);
            lines = lines.replace(&format!("192.0.2.{}", place + 1), &self.addresses[place]);
        }
        // The manual waits for minutes; a test that fails should say so sooner.
        let lines = lines
            .replace("timeout 300", "timeout 60")
            .replace("status --wait", "status --wait=60s");
        let on_failure = "trap 'tail -n 20 /var/log/etcd.log >&2' ERR";
        self.machines[place].run(&format!("set -e; {on_failure}; {}\n{lines}", self.exports))
    }

    /// Copies files from the first host to another one.
    pub(super) fn copy(&self, files: &str, place: usize) {
        let folder = Folder::new();
        let packed = self.machines[0].command(&format!("tar -c {files}")).output().unwrap();
        assert!(packed.status.success(), "{files}");
        fs::write(folder.path("tar"), packed.stdout).unwrap();
        let file = fs::File::open(folder.path("tar")).unwrap();
        assert!(self.machines[place].command("tar -x").stdin(file).status().unwrap().success());
    }

    pub(super) fn distribute(&self, files: &str) {
        (1..HOSTS.len()).for_each(|place| self.copy(files, place));
    }
}
