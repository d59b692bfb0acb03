//! The service units in `deploy/`: `kat-agent.service` as systemd runs it, without systemd.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::Host;
use crate::support::machine::Machine;
use crate::support::network::Network;

/// Where the package installs the program.
const INSTALLED: &str = "/usr/bin/kat-agent";

fn unit(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(name);
    fs::read_to_string(path).unwrap()
}

/// The words of a setting.
fn words(unit: &str, setting: &str) -> Vec<String> {
    let line = unit.lines().find_map(|line| line.strip_prefix(setting)?.strip_prefix('='));
    line.expect("the unit has the setting").split(' ').map(str::to_owned).collect()
}

#[test]
fn the_service_creates_its_cluster_at_the_first_start_only() {
    let host = Host::new("home");
    let unit = unit("kat-agent.service");
    let start = words(&unit, "ExecStart");
    assert_eq!(start[0], INSTALLED);
    let arguments: Vec<&str> = start[1..].iter().map(String::as_str).collect();
    let manager = UnixDatagram::bind(host.path("notify")).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let serve = |log: &str| {
        let mut command = host.command(&arguments);
        let mut agent = host.start_command(log, command.env("NOTIFY_SOCKET", host.path("notify")));
        let mut state = [0; 256];
        let length = manager.recv(&mut state).unwrap();
        let state = String::from_utf8_lossy(&state[..length]).into_owned();
        assert!(state.contains("READY=1"), "{state}");
        agent.wait_for("Became leader");
        agent.stop();
        // The next start must not read what this one has said at its end.
        manager.set_nonblocking(true).unwrap();
        while manager.recv(&mut [0; 256]).is_ok() {}
        manager.set_nonblocking(false).unwrap();
        host.record()["uid"].clone()
    };
    let uid = serve("first.log");
    assert_eq!(serve("second.log"), uid);

    let elsewhere = host.path("unmounted");
    fs::rename(host.data_dir(), &elsewhere).unwrap();
    let (exit, said) = host.refused(&arguments);
    assert!(said.contains("this machine had a node"), "{said}");
    assert!(words(&unit, "RestartPreventExitStatus").contains(&exit.to_string()), "{exit}");
    fs::rename(&elsewhere, host.data_dir()).unwrap();
    assert_eq!(serve("third.log"), uid);
}

#[test]
fn the_watchdog_is_fed_while_the_agent_makes_progress() {
    let host = Host::new("home");
    let manager = UnixDatagram::bind(host.path("notify")).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut command = host.command(&["run", "--init"]);
    command.env("NOTIFY_SOCKET", host.path("notify")).env("WATCHDOG_USEC", "600000");
    let mut agent = host.start_command("run.log", &mut command);
    let mut fed = 0;
    while fed < 3 {
        let mut state = [0; 256];
        let length = manager.recv(&mut state).unwrap();
        fed += usize::from(String::from_utf8_lossy(&state[..length]).contains("WATCHDOG=1"));
    }
    agent.stop();
}

#[test]
fn the_service_completes_an_init_that_was_interrupted() {
    let host = Host::new("home");
    super::write_record(&host.data_dir(), "init.in-progress", "home");
    let mut agent = host.start("run.log", &["run", "--init"]);
    agent.wait_for("Became leader");
    assert_eq!(host.record()["uid"], "u", "the UID was settled before");
    agent.stop();
}

/// A machine that looks as if systemd ran it and the service of root, and a user `kim`, who can
/// read the program there.
const SERVICE: &str = "set -e
cp --remove-destination $(realpath /usr/local/bin/kat-agent) /usr/local/bin/kat-agent
mkdir -p /run/systemd/system /etc/systemd/system
touch /etc/systemd/system/kat-agent.service
install -d -m 0700 /var/lib/kat-agent/etcd
install -d -o 65534 /srv/kim";

/// A node that waits for its first start in the directory of the service, and one of the user.
const TWO_NODES: &str = r#"set -e
own=/srv/kim/.local/share/kat/etcd
mkdir -p $own /var/lib/kat-agent/etcd
echo '{"state": "init.requested", "step": "lock", "clusterName": "home", "uid": "u",
    "nodeName": "node-a", "clusterConfig": "{}"}' |
    tee $own/kat-state.json >/var/lib/kat-agent/etcd/kat-state.json
chmod 0700 /var/lib/kat-agent/etcd
chown -R 65534 /srv/kim"#;

#[test]
fn a_user_beside_the_service_makes_no_second_node() {
    let Some(network) = Network::or_skip(1) else { return };
    let machine = Machine::new(&network.hosts()[0], "node-a");
    machine.run(SERVICE);
    let as_kim = |arguments: &str| {
        let line = format!(
            "cd /srv/kim && HOME=$PWD setpriv --reuid=65534 --regid=65534 --clear-groups \
             kat-agent {arguments}"
        );
        let output = machine.command(&line).output().unwrap();
        let said = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&said).into_owned())
    };
    let token = format!("kat1.{}.{}.{}", "0".repeat(8), "0".repeat(32), "0".repeat(64));
    let join = format!("join https://127.0.0.1:1 --token {token}");
    let makes = [
        "init --set metadata.name=home",
        "run --init --set metadata.name=home",
        "snapshot list",
        "snapshot restore home.db --confirm home",
        &join,
    ];
    let looks = ["status", "status --check", "token create", "recover --dry-run", "run"];
    for arguments in looks.iter().chain(&makes) {
        let (exit, said) = as_kim(arguments);
        assert!(exit == Some(4) && said.contains("as root"), "{arguments}: {exit:?}: {said}");
    }
    // The service has not started yet.
    machine.run("rm -r /var/lib/kat-agent");
    for arguments in makes {
        let (exit, said) = as_kim(arguments);
        assert!(exit == Some(4) && said.contains("as root"), "{arguments}: {exit:?}: {said}");
    }
    assert_eq!(as_kim("status").0, Some(6));
    machine.run("! test -e /srv/kim/.local");

    machine.run(TWO_NODES);
    let (exit, said) = as_kim("status");
    assert!(exit == Some(3) && said.contains("Next       kat-agent run\n"), "{said}");
    let said = machine.run("kat-agent status || test $? = 3");
    assert!(said.contains("Next       systemctl enable --now kat-agent\n"), "{said}");
    machine.run("cd /etc/systemd/system && mkdir a.target.wants");
    machine.run("ln -s ../kat-agent.service /etc/systemd/system/a.target.wants");
    let said = machine.run("kat-agent status || test $? = 3");
    assert!(said.contains("Next       systemctl restart kat-agent\n"), "{said}");
}

#[test]
fn the_units_need_no_program_but_kat_and_the_shell() {
    let units = unit("kat-agent.service") + &unit("etcd.service");
    for line in units.lines().filter(|line| line.starts_with("Exec")) {
        let program = line.split(['=', ' ']).nth(1).unwrap();
        assert!([INSTALLED, "/bin/sh"].contains(&program), "{line}");
    }
    let mut service = Command::new("sleep").arg("30").spawn().unwrap();
    let reload = words(&units, "ExecReload").join(" ");
    let reload = shlex::split(&reload.replace("${MAINPID}", &service.id().to_string())).unwrap();
    let status = Command::new(&reload[0]).args(&reload[1..]).env("PATH", "/nowhere").status();
    assert_eq!(service.wait().unwrap().signal(), Some(signal_hook::consts::SIGHUP));
    assert!(status.unwrap().success());
}
