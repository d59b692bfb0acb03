//! Discovery by DNS SRV records, for members and proxies, against a name server in a sandbox.

use super::READY;
use super::sandbox::Sandbox;
use crate::support::process::Process;
use crate::support::server::Program;

const HOSTS: &str = "127.0.0.11 m1.corp.test\n127.0.0.12 m2.corp.test\n127.0.0.13 m3.corp.test\n";

/// Returns a record for each of these members.
fn records(service: &str, port: u16, members: &[u8]) -> String {
    let record = |at| format!("_{service}._tcp.corp.test 0 0 {port} m{at}.corp.test\n");
    members.iter().map(record).collect()
}

/// Starts member 1, 2 or 3. It advertises its address, while its record has its name.
fn member(sandbox: &Sandbox, program: Program, at: u8, scheme: &str, more: &str) -> Process {
    let arguments = format!(
        "--name=m{at} --listen-peer-urls={scheme}://127.0.0.1{at}:2380 \
         --initial-advertise-peer-urls={scheme}://127.0.0.1{at}:2380 \
         --listen-client-urls=http://127.0.0.1{at}:2379 \
         --advertise-client-urls=http://127.0.0.1{at}:2379 {more}"
    );
    sandbox.spawn(program, &arguments)
}

#[test]
fn records_bootstrap_the_cluster_that_etcd_does() {
    let Some(sandbox) = Sandbox::new() else { return };
    sandbox.write("hosts", HOSTS);
    // The host of the ninth does not exist.
    let zone =
        records("etcd-server", 2380, &[2, 9, 1]) + &records("etcd-server-ssl-b", 2380, &[1, 2]);
    let _names = sandbox.name_server(&zone);
    for (scheme, flags) in [
        ("http", "--discovery-srv=corp.test"),
        ("https", "--discovery-srv=corp.test. --discovery-srv-name=b --peer-auto-tls"),
    ] {
        let [theirs, ours] = Program::BOTH.map(|program| {
            let mut members = [1, 2].map(|at| member(&sandbox, program, at, scheme, flags));
            for member in &mut members {
                member.wait_for(READY);
            }
            sandbox.etcdctl("127.0.0.11:2379", "member list")
        });
        assert!(theirs.contains(&format!("started, m2, {scheme}://m2.corp.test:2380")), "{theirs}");
        assert_eq!(ours, theirs);
    }
}

#[test]
fn a_new_member_joins_by_the_records() {
    let Some(sandbox) = Sandbox::new() else { return };
    sandbox.write("hosts", HOSTS);
    let _names = sandbox.name_server(&records("etcd-server", 2380, &[1]));
    let mut first = member(&sandbox, Program::Kat, 1, "http", "--discovery-srv=corp.test");
    first.wait_for(READY);
    sandbox.etcdctl("127.0.0.11:2379", "member add m2 --peer-urls=http://m2.corp.test:2380");
    sandbox.write("zone", &records("etcd-server", 2380, &[1, 2]));
    let flags = "--discovery-srv=corp.test --initial-cluster-state=existing";
    let mut second = member(&sandbox, Program::Kat, 2, "http", flags);
    second.wait_for(READY);
    assert_eq!(sandbox.etcdctl("127.0.0.12:2379", "member list").matches(", started,").count(), 2);
}

#[test]
fn a_member_with_data_asks_for_no_records() {
    let Some(sandbox) = Sandbox::new() else { return };
    sandbox.write("hosts", HOSTS);
    let names = sandbox.name_server(&records("etcd-server", 2380, &[1]));
    let start = || {
        let flags = "--discovery-srv=corp.test --data-dir=../kept";
        member(&sandbox, Program::Kat, 1, "http", flags).wait_for(READY);
        names.log().matches("_etcd-server").count()
    };
    let queries = start();
    assert!(queries > 0);
    assert_eq!(start(), queries);
}

#[test]
fn a_member_without_a_fitting_record_is_refused_as_by_etcd() {
    let Some(sandbox) = Sandbox::new() else { return };
    sandbox.write("hosts", HOSTS);
    let zone = records("etcd-server", 2380, &[1, 2]) + &records("etcd-server-ssl-b", 2380, &[3]);
    let _names = sandbox.name_server(&zone);
    for (flags, why) in [
        ("--discovery-srv=corp.test", "cannot find local etcd member"),
        ("--discovery-srv=corp.test --discovery-srv-name=b", "has scheme mismatch"),
        ("--discovery-srv=other.test", "error querying DNS SRV records"),
        ("--discovery-srv=corp.test --initial-cluster=m3=http://a:1", "multiple discovery or"),
    ] {
        for program in Program::BOTH {
            let mut server = member(&sandbox, program, 3, "http", flags);
            assert_eq!(server.end().code(), Some(1), "{program:?} {flags}");
            assert!(server.log().contains(why), "{program:?} {flags}: {}", server.log());
        }
    }
}

#[test]
fn proxies_find_their_endpoints_in_the_records() {
    let Some(sandbox) = Sandbox::new() else { return };
    sandbox.write("hosts", HOSTS);
    // The search list completes the domain of the second.
    let zone = records("etcd-client", 2379, &[1])
        + &records("etcd-client-ssl-b", 2379, &[1, 3]).replace("_tcp.", "_tcp.east.");
    let _names = sandbox.name_server(&zone);
    let mut member = member(&sandbox, Program::Kat, 1, "http", "");
    member.wait_for(READY);
    for (proxy, started) in [("gateway", "ready to proxy"), ("grpc-proxy", "started gRPC proxy")] {
        let spawn = |flags: &str| {
            let common = "start --listen-addr=127.0.0.1:7 --endpoints=127.0.0.1:9";
            sandbox.spawn(Program::Kat, &format!("{proxy} {common} {flags}"))
        };
        for (flags, endpoint, is_usable) in [
            ("--discovery-srv=corp.test --insecure-discovery", "m1.corp.test:2379", true),
            ("--discovery-srv=corp.test", "127.0.0.1:9", false),
            ("--discovery-srv=east --discovery-srv-name=b", "m1.corp.test:2379", false),
        ] {
            let mut server = spawn(flags);
            server.wait_for(started);
            let line = server.line(started);
            let endpoints = line["endpoints"].as_str().unwrap();
            assert!(endpoints.ends_with(endpoint) && !endpoints.contains(','), "{flags}: {line}");
            if is_usable {
                assert_eq!(sandbox.etcdctl("127.0.0.1:7", "put a b"), "OK\n", "{proxy}");
            }
        }
        let mut server = spawn("--discovery-srv=other.test");
        assert_eq!(server.end().code(), Some(1));
        assert!(server.log().contains("_etcd-client._tcp.other.test"), "{}", server.log());
    }
}
