//! [`Machine`]: the machine of an operator, with files, a host name and an address of its own.
//!
//! The root directory is a layer over that of this machine: what a command writes, below `/etc`
//! or `/var/lib` as well, goes to a folder of the test. There is no systemd: `systemctl.sh` starts
//! the service as its unit says. Root is needed, as for a [`Network`].

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::network::{Host, Network, PROGRAMS};
use crate::support::process::{Folder, Process, peer};
use crate::support::wait::until;

/// Holds the namespaces and the mounts, until it is killed.
const KEEPER: &str = "set -e
hostname \"$0\"
cd \"$1\"
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root
for path in dev proc sys; do mount --rbind /$path root/$path; done
mount -t tmpfs tmpfs root/run
echo ready
exec chroot root sleep infinity";

pub(crate) struct Machine {
    keeper: Child,
    folder: Folder,
    starts: usize,
}

impl Machine {
    /// A machine with this name, and with `kat-agent` and `etcdctl`.
    pub(crate) fn new(host: &Host, name: &str) -> Machine {
        let folder = Folder::new();
        for below in ["upper/usr/local/bin", "work", "root"] {
            fs::create_dir_all(folder.path(below)).unwrap();
        }
        let mut command = host.command(Path::new("unshare"));
        command
            .args(["--mount", "--uts", "--propagation", "private", "sh", "-c", KEEPER, name])
            .arg(folder.path(""))
            .env("PATH", PROGRAMS)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut keeper = command.spawn().expect("the program can be started");
        let mut said = String::new();
        BufReader::new(keeper.stdout.take().unwrap()).read_line(&mut said).unwrap();
        assert_eq!(said, "ready\n", "the machine has no file system of its own");
        let machine = Machine { keeper, folder, starts: 0 };
        machine.install(Path::new(env!("CARGO_BIN_EXE_kat-agent")), "kat-agent");
        machine.install(&peer("etcdctl"), "etcdctl");
        // In the layer of the new machine only: nodes of the one below are not its own.
        machine.run("rm -rf /var/lib/kat /var/lib/kat-agent /etc/kat .config/kat .local/*/kat");
        machine.run("rm -rf /var/lib/etcd /etc/default/etcd");
        machine.run("rm -f /etc/systemd/system/*/{etcd,kat-agent}.service");
        machine
    }

    /// A machine that is alone in its network, and has the `cluster.kat` of a new cluster.
    pub(crate) fn alone() -> Option<(Machine, Network)> {
        let network = Network::or_skip(1)?;
        let machine = Machine::new(&network.hosts()[0], "node-a");
        machine.run("rm -rf /var/lib/etcd /etc/systemd/system/* /etc/fstab; mkdir /etc/kat");
        machine.run("kat-agent config example >/etc/kat/cluster.kat");
        Some((machine, network))
    }

    /// Repeats a line until it prints a text, as a result or as an error.
    pub(crate) fn wait_for(&self, line: &str, text: &str) {
        until(text, || self.run(&format!("({line}) 2>&1 || true")).contains(text).then_some(()));
    }

    /// Runs a command that must exit with this code, and returns all that it prints.
    pub(crate) fn refused(&self, command: &str, code: i32) -> String {
        let said = self.run(&format!("timeout 30 {command} 2>&1; echo exit $?"));
        assert!(said.ends_with(&format!("exit {code}\n")), "{command}: {said}");
        said
    }

    /// Puts a program where the shell finds it.
    pub(crate) fn install(&self, program: &Path, name: &str) {
        let (from, to) = (program.display(), format!("/usr/local/bin/{name}"));
        self.run(&format!("ln -sf '{from}' {to}"));
    }

    /// A line for bash, in the home directory of root.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        let namespaces = ["--mount", "--uts", "--net", "--root", "--wd"];
        command
            .arg(format!("--target={}", self.keeper.id()))
            .args(namespaces)
            .args(["bash", "-c", &format!("cd ~ && {line}")])
            .env_clear()
            .env("PATH", format!("/usr/local/bin:{PROGRAMS}"))
            .env("HOME", "/root")
            .stdin(Stdio::null());
        command
    }

    /// Runs a line to its end, and returns what it prints. It must succeed.
    pub(crate) fn run(&self, line: &str) -> String {
        let Output { status, stdout, stderr } = self.command(line).output().unwrap();
        let said = String::from_utf8_lossy(&stderr);
        assert!(status.success(), "{line}: {status}: {said}");
        String::from_utf8_lossy(&stdout).into_owned()
    }

    /// Starts a command that stays in the foreground, and waits until it has logged a text.
    pub(crate) fn start(&mut self, line: &str, text: &str) -> Process {
        self.starts += 1;
        let log: PathBuf = self.folder.path(&format!("{}.log", self.starts));
        let mut process = Process::start(&mut self.command(&format!("exec {line}")), log);
        process.wait_for(text);
        process
    }

    /// Returns the process of the service, if it still runs.
    fn service(&self) -> Option<Pid> {
        let written = fs::read_to_string(self.folder.path("upper/var/service.pid")).ok()?;
        let pid: u32 = written.trim().parse().ok()?;

        // If the service has ended, a process of another test may have got its pid.
        let mounts = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
        if mounts(pid)? != mounts(self.keeper.id())? {
            return None;
        }
        Pid::from_raw(pid.try_into().ok()?)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(service) = self.service() {
            kill_process(service, Signal::KILL).ok();
        }
        self.keeper.kill().ok();
        self.keeper.wait().ok();
    }
}
