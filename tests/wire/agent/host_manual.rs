//! Executes the manual's commands for drop-in hosts, on a cluster that its own commands bootstrap
//! from the Debian package. `migration_manual/backups.rs` has those for migrated clusters.

use std::fs;
use std::path::{Path, PathBuf};

use super::hosts::{HOSTS, Hosts, blocks};
use super::machine::Machine;
use super::migration_manual::{script, source};
use super::operations::{APT, make_packages};
use crate::support::network::Network;
use crate::support::process::{Folder, peer, tool};
use crate::support::skip::skip;
use crate::support::wait::until;

const BOOTSTRAP: &str = "Bootstrap three hosts with TLS";
/// Small, so that a few writes raise NOSPACE.
const QUOTA: &str = "echo ETCD_QUOTA_BACKEND_BYTES=8000000 >>/etc/default/etcd";

struct Site {
    // The machines end before the network.
    machines: Vec<Machine>,
    network: Network,
    addresses: Vec<String>,
    exports: String,
    package: PathBuf,
    _folder: Folder,
}

fn new_machine(network: &Network, place: usize, package: &Path) -> Machine {
    let machine = Machine::new(&network.hosts()[place], HOSTS[place]);
    machine.install(&script("stand_ins.sh"), "systemctl");
    machine.install(&peer("etcdutl"), "etcdutl");
    machine.run(&format!("printf %s '{APT}' | install /dev/stdin /usr/local/bin/apt"));
    machine.run("rm -rf /usr/local/bin/kat-agent /var/lib/etcd /etc/etcd");
    machine.run(&format!("cp {} .", package.display()));
    machine
}

impl Site {
    fn bootstrap() -> Option<Site> {
        let network = Network::or_skip(3)?;
        let folder = Folder::new();
        let [package, _] = make_packages(&folder);
        let machines = (0..3).map(|place| new_machine(&network, place, &package)).collect();
        let addresses = network.hosts().iter().map(|it| it.address.to_string()).collect();
        let connect = blocks("deployment.md", "Connect").remove(0).lines;
        let exports = connect.split_inclusive('\n').filter(|it| it.starts_with("export")).collect();
        let site = Site { machines, network, addresses, exports, package, _folder: folder };
        let hosts = site.hosts();
        let [issue, set_up, start] = &blocks("deployment.md", BOOTSTRAP)[..] else { panic!() };
        hosts.type_block(issue);
        hosts.distribute("ca.crt host-*");
        hosts.type_block(set_up);
        (0..3).for_each(|place| drop(hosts.run(place, QUOTA)));
        hosts.type_block(start);
        assert!(hosts.follow("deployment.md", "Connect").contains("OK: 3 of 3 voters up"));
        hosts.run(0, "etcdctl put greeting hello");
        Some(site)
    }

    fn hosts(&self) -> Hosts<'_> {
        let Site { machines, addresses, exports, .. } = self;
        Hosts { machines, names: HOSTS, addresses, exports }
    }

    fn check_data(&self, place: usize) {
        assert_eq!(self.hosts().run(place, "etcdctl get greeting --print-value-only"), "hello\n");
    }

    fn succeeds(&self, line: &str) -> bool {
        let mut command = self.machines[0].command(&format!("{}{line}", self.exports));
        command.output().unwrap().status.success()
    }
}

#[test]
fn three_hosts_are_bootstrapped_replaced_and_recovered() {
    let Some(mut site) = Site::bootstrap() else { return };
    assert!(!site.succeeds("ETCDCTL_CERT= ETCDCTL_KEY= etcdctl get a --command-timeout 1s"));

    site.machines.pop();
    site.machines.push(new_machine(&site.network, 2, &site.package));
    let hosts = site.hosts();
    let [remove, start] = &blocks("operations.md", "Replace a drop-in member")[..] else {
        panic!()
    };
    hosts.copy("ca.crt host-c.*", 2);
    hosts.run(2, &blocks("deployment.md", BOOTSTRAP)[1].lines);
    // A removal needs 5 s of a healthy cluster.
    let line = remove.lines.replace("192.0.2.3", &site.addresses[2]);
    until(&line, || site.succeeds(&line).then_some(()));
    assert!(hosts.type_block(start).contains("OK: 3 of 3 voters up"));
    // An operator whose wait was interrupted pastes the block again.
    let repeated = hosts.run(2, &format!("set +e; exec 2>&1\n{}", start.lines));
    assert!(repeated.contains("still has host-c") && repeated.contains("OK: 3 of 3 voters up"));
    site.check_data(2);

    (1..3).for_each(|place| drop(hosts.run(place, "systemctl stop etcd")));
    hosts.follow("operations.md", "Recover a drop-in cluster");
    assert!(hosts.run(0, "kat-agent status --wait").contains("OK: 3 of 3 voters up"));
    (0..3).for_each(|place| site.check_data(place));
    hosts.follow("damage.md", "Salvage a member");
    hosts.run(0, "etcdutl snapshot status salvaged.db");
}

#[test]
fn three_hosts_are_archived_to_s3_cleared_of_nospace_and_restored() {
    let rclone = tool("buckets/bin/rclone");
    if !rclone.exists() {
        return skip("rclone is missing: run `make buckets`, with micromamba");
    }
    let Some(mut site) = Site::bootstrap() else { return };
    let address = format!("{}:9000", site.addresses[0]);
    let serve = format!("serve s3 --addr {address} --auth-key EXAMPLEID,EXAMPLESECRET buckets");
    site.machines[0].run("mkdir -p buckets/backups");
    let _server = site.machines[0].start(&format!("'{}' {serve}", rclone.display()), &address);
    let endpoint = format!("AWS_ENDPOINT_URL=http://{address}");
    site.exports += &format!("export {endpoint}\n");
    let hosts = site.hosts();
    (0..3)
        .for_each(|place| drop(hosts.run(place, &format!("echo {endpoint} >>/etc/default/etcd"))));
    let [keygen, turn_on, verify] = &blocks("backups.md", "Archive to S3")[..] else { panic!() };
    hosts.type_block(keygen);
    hosts.distribute("archive.key");
    hosts.type_block(turn_on);
    assert!(hosts.type_block(verify).contains("no gaps"));

    let [mistake, undo, plan] = &blocks("backups.md", "Undo a deletion")[..] else { panic!() };
    hosts.type_block(mistake);
    let revision = hosts.run(0, "kat-agent history /app/color | awk '/delete/ { print $1 }'");
    for block in [undo, plan] {
        hosts.run(0, &block.lines.replace("8812", revision.trim()));
    }

    let put = "head -c 1000000 /dev/zero | etcdctl put large";
    assert!((0..20).any(|_| !site.succeeds(put)), "the store is full");
    hosts.run(0, "etcdctl alarm list | grep NOSPACE");
    assert!(hosts.follow("troubleshooting.md", "Find a heavy client").contains("large"));
    assert!(hosts.follow("troubleshooting.md", "Find what fills the store").contains("large"));
    hosts.follow("troubleshooting.md", "Clear NOSPACE");
    assert!(site.succeeds(put));
    hosts.follow("damage.md", "Scrub");

    hosts.run(0, "kat-agent archive verify");
    for place in 0..3 {
        hosts.run(place, "systemctl stop etcd && rm -r /var/lib/etcd/default");
    }
    hosts.restore("Restore drop-in and embedded members", "From S3");
    site.check_data(1);
}

#[test]
fn every_section_with_a_block_for_hosts_has_a_test() {
    let tests =
        [include_str!("host_manual.rs"), include_str!("migration_manual/backups.rs")].concat();
    let scenario = include_str!("../../systemd/scenarios/hosts.sh");
    let pages = fs::read_dir(source("docs")).unwrap().map(|entry| entry.unwrap().file_name());
    let pages = pages.map(|name| name.into_string().unwrap()).filter(|name| name.ends_with(".md"));
    for page in pages {
        let text = fs::read_to_string(source("docs").join(&page)).unwrap();
        for (_, heading) in text.lines().filter_map(|line| line.strip_prefix('#')?.split_once("# "))
        {
            let is_tested = tests.contains(&format!("\"{heading}\""))
                || scenario.contains(&format!("'{heading}'"));
            assert!(is_tested || blocks(&page, heading).is_empty(), "{page}: {heading}");
        }
    }
}
