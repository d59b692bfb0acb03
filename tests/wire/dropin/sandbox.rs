//! [`Sandbox`]: a network namespace with its own `/etc/hosts`, for tests of names and addresses.
//!
//! No packet leaves it, and every port is free. Packets to `198.18.0.9` and `2001:db8::9` are
//! dropped. The default route has the source address `198.18.0.1`. Root is needed.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::network::PROGRAMS;
use crate::support::process::{Folder, Process, confine, peer};
use crate::support::server::{Program, Server};
use crate::support::skip::skip;
use crate::support::wait::until;

const SETUP: &str = "set -e
for file in hosts nsswitch.conf resolv.conf; do mount --bind $file /etc/$file; done
ip link set lo up
ip link add near type veth peer name far
ip link set near up; ip link set far up
ip address add 198.18.0.1/24 dev near
ip address add 2001:db8::1/64 dev near nodad
ip address add fe80::1/64 dev near nodad
for dead in 198.18.0.9 2001:db8::9; do
  ip neighbour add $dead lladdr 02:00:00:00:00:00 dev near nud permanent
done
ip route add default via 198.18.0.9
echo 1 >/proc/sys/net/ipv6/bindv6only
echo prepared >&2; exec tail -f /dev/null";

pub(super) struct Sandbox {
    /// Keeps the namespaces.
    holder: Process,
    folder: Folder,
    started: Cell<u32>,
}

impl Sandbox {
    /// Makes a sandbox; `None`, and a message, if this machine or user cannot have one.
    pub(super) fn new() -> Option<Sandbox> {
        let folder = Folder::new();
        fs::write(folder.path("hosts"), "127.0.0.1 localhost\n").unwrap();
        fs::write(folder.path("nsswitch.conf"), "hosts: files\n").unwrap();
        fs::write(folder.path("resolv.conf"), "").unwrap();
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-c", SETUP]).env("PATH", PROGRAMS);
        let mut holder = Process::start(command.current_dir(folder.path("")), folder.path("log"));
        until("the sandbox is prepared", || {
            (holder.log().contains("prepared") || holder.has_ended()).then_some(())
        });
        if holder.has_ended() {
            skip(format!("no network namespace: {}", holder.log()));
            return None;
        }
        Some(Sandbox { holder, folder, started: Cell::new(0) })
    }

    /// Replaces the content of `hosts`, `nsswitch.conf` or `resolv.conf` in its `/etc`, or the
    /// `zone` of its name server.
    pub(super) fn write(&self, file: &str, text: &str) {
        fs::write(self.folder.path(file), text).unwrap();
    }

    /// Returns a command that runs in the sandbox, and finds no node of this machine.
    pub(super) fn command(&self, program: impl AsRef<Path>, directory: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &self.holder.id().to_string()]);
        command.args(["env", "--chdir"]).arg(directory).arg(program.as_ref());
        confine(&mut command, directory).env("PATH", PROGRAMS);
        command
    }

    /// Starts a server or a proxy in a new directory. Blanks separate its arguments.
    pub(super) fn spawn(&self, program: Program, arguments: &str) -> Process {
        let directory = self.folder.path(&self.started.replace(self.started.get() + 1).to_string());
        fs::create_dir(&directory).unwrap();
        let plain = Server::builder(program).no_defaults().command();
        let mut command = self.command(plain.get_program(), &directory);
        command.args(plain.get_args()).args(arguments.split_whitespace());
        Process::start(&mut command, directory.join("log"))
    }

    /// Starts a name server on the sandbox's loopback, and makes it the only one. Each line of the
    /// zone is an SRV record: name, priority, weight, port and target.
    pub(super) fn name_server(&self, zone: &str) -> Process {
        self.write("zone", zone);
        self.write("resolv.conf", "nameserver 127.0.0.53\nsearch corp.test\n");
        let mut command = self.command("perl", &self.folder.path(""));
        command.args(["-e", include_str!("name_server.pl")]);
        let mut server = Process::start(&mut command, self.folder.path("queries"));
        server.wait_for("listening");
        server
    }

    /// Tells whether a TCP port accepts connections.
    pub(super) fn accepts(&self, ip: &str, port: u16) -> bool {
        let mut command = self.command("bash", &self.folder.path(""));
        command.args(["-c", &format!("exec 3<>/dev/tcp/{ip}/{port}")]);
        command.output().unwrap().status.success()
    }

    /// Runs etcdctl, which must succeed, and returns its output.
    pub(super) fn etcdctl(&self, endpoint: &str, arguments: &str) -> String {
        let mut command = self.command(peer("etcdctl"), &self.folder.path(""));
        command.args(["--endpoints", endpoint, "--dial-timeout=30s", "--command-timeout=30s"]);
        let output = command.args(arguments.split_whitespace()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}
