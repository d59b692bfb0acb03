//! Hosts in URLs: where a server listens, what it advertises, and how it dials names.

use super::READY;
use super::sandbox::Sandbox;
use crate::support::process::Process;
use crate::support::server::Program;
use crate::support::wait::until;

/// Lets a single member elect itself soon.
const QUICK: &str = "--heartbeat-interval=10 --election-timeout=50";

/// Waits until a server serves or ends, and tells which.
fn serves(server: &mut Process) -> bool {
    until("it serves or ends", || match server.log().contains(READY) {
        true => Some(true),
        false => server.has_ended().then_some(false),
    })
}

/// Starts member 1 or 2 of a cluster whose members listen on `127.0.0.11` and `127.0.0.12`.
fn member(sandbox: &Sandbox, at: u8) -> Process {
    let arguments = format!(
        "--name=m{at} --initial-cluster=m1=http://m1.test:2380,m2=http://m2.test:2380 \
         --listen-peer-urls=http://127.0.0.1{at}:2380 \
         --initial-advertise-peer-urls=http://m{at}.test:2380 \
         --listen-client-urls=http://127.0.0.1{at}:2379 \
         --advertise-client-urls=http://m{at}.test:2379"
    );
    sandbox.spawn(Program::Kat, &arguments)
}

#[test]
fn every_form_of_host_listens_where_etcd_does() {
    let Some(sandbox) = Sandbox::new() else { return };
    let (any, refused) = (Some([true, true]), None);
    for (host, expected) in [
        ("0.0.0.0", any),
        ("[::]", any),
        ("[::ffff:0.0.0.0]", any),
        ("localhost", Some([true, false])),
        ("[::ffff:127.0.0.1]", Some([true, false])),
        ("[0:0::1]", Some([false, true])),
        ("", refused),
        ("LOCALHOST", refused),
        ("127.1", refused),
        ("[fe80::1%25near]", refused),
        ("198.18.0.2", refused),
    ] {
        for program in Program::BOTH {
            let arguments = format!(
                "{QUICK} --listen-client-urls=http://{host}:2379 \
                 --listen-peer-urls=http://{host}:2380 --listen-metrics-urls=http://{host}:2381 \
                 --advertise-client-urls=http://a:1 --initial-advertise-peer-urls=http://a:2 \
                 --initial-cluster=default=http://a:2"
            );
            let mut server = sandbox.spawn(program, &arguments);
            let is_serving = serves(&mut server);
            for port in [2379, 2380, 2381] {
                let open =
                    is_serving.then(|| ["127.0.0.1", "::1"].map(|ip| sandbox.accepts(ip, port)));
                assert_eq!(open, expected, "{program:?} {host}:{port}\n{}", server.log());
            }
        }
    }
}

#[test]
fn members_advertise_what_etcd_does() {
    let Some(sandbox) = Sandbox::new() else { return };
    sandbox.write("hosts", "127.0.0.1 localhost\n2001:db8::1 both.test\n198.18.0.1 both.test\n");
    let peer = |advertised: &str, initial: &str| {
        format!("--initial-advertise-peer-urls={advertised} --initial-cluster=a={initial}")
    };
    let any = "--listen-peer-urls=http://0.0.0.0:7 --listen-client-urls=http://0.0.0.0:2379 \
               --advertise-client-urls=http://localhost:2379";
    for (arguments, is_accepted) in [
        (any.to_owned(), true),
        (peer("HTTP://A_b.test.:1", "Http://A_b.test.:1"), true),
        (peer("http://[0:0::1]:1", "http://[::1]:1"), true),
        (peer("http://[fe80::1%25near]:1", "http://[fe80::1%25near]:1"), true),
        (peer("http://[2001:db8::1]:1", "http://both.test:1"), true),
        ("--advertise-client-urls=unix:/run/etcd".to_owned(), true),
        (peer("http://:1", "http://:1"), false),
        ("--advertise-client-urls=http://:1".to_owned(), false),
    ] {
        let [theirs, ours] = Program::BOTH.map(|program| {
            let mut server = sandbox.spawn(program, &format!("--name=a {QUICK} {arguments}"));
            serves(&mut server).then(|| sandbox.etcdctl("127.0.0.1:2379", "member list"))
        });
        assert_eq!(theirs.is_some(), is_accepted, "{arguments}");
        assert_eq!(ours, theirs, "{arguments}");
    }
}

#[test]
fn members_and_proxies_pass_over_addresses_that_drop_packets() {
    let Some(sandbox) = Sandbox::new() else { return };
    // The system prefers IPv6.
    let dead = "2001:db8::9 m1.test m2.test\n";
    sandbox.write("hosts", &format!("{dead}127.0.0.11 m1.test\n127.0.0.12 m2.test\n"));
    let mut members = [1, 2].map(|at| member(&sandbox, at));
    assert!(members.iter_mut().all(serves));
    for (proxy, address) in [("gateway", "0.0.0.0:7"), ("grpc-proxy", ":7")] {
        let arguments =
            format!("{proxy} start --endpoints=http://m1.test:2379/ --listen-addr={address}");
        let _proxy = sandbox.spawn(Program::Kat, &arguments);
        for endpoint in ["127.0.0.1:7", "[::1]:7"] {
            assert_eq!(sandbox.etcdctl(endpoint, "put a b"), "OK\n", "{proxy}");
        }
    }
    let mut looping =
        sandbox.spawn(Program::Kat, "gateway start --endpoints=127.0.0.1:7 --listen-addr=:7");
    assert_eq!(looping.end().code(), Some(1));
    assert!(looping.log().contains("should not resolve to the gateway"), "{}", looping.log());
}

#[test]
fn a_slow_name_server_does_not_prevent_a_cluster() {
    let Some(sandbox) = Sandbox::new() else { return };
    // Every lookup waits for a name server that never answers, and then reads the file.
    sandbox.write("hosts", "127.0.0.11 m1.test\n127.0.0.12 m2.test\n");
    sandbox.write("nsswitch.conf", "hosts: dns files\n");
    sandbox.write("resolv.conf", "nameserver 198.18.0.9\noptions timeout:3 attempts:1\n");
    let mut members = [1, 2].map(|at| member(&sandbox, at));
    assert!(members.iter_mut().all(serves));
}

#[test]
fn a_member_follows_a_name_that_was_missing_and_then_wrong() {
    let Some(sandbox) = Sandbox::new() else { return };
    let mut first = member(&sandbox, 1);
    first.wait_for("cannot connect to a member");
    let failure = first.line("cannot connect to a member");
    assert!(failure["error"].as_str().unwrap().contains("lookup m2.test"), "{failure}");
    sandbox.write("hosts", "127.0.0.11 m1.test m2.test\n");
    first.wait_for("to field mismatch");
    sandbox.write("hosts", "127.0.0.11 m1.test\n127.0.0.12 m2.test\n");
    let _second = member(&sandbox, 2);
    first.wait_for("peer became active");
}

#[test]
fn a_new_member_waits_for_its_own_name() {
    let Some(sandbox) = Sandbox::new() else { return };
    let arguments = "--initial-advertise-peer-urls=http://127.0.0.1:2380 \
                     --initial-cluster=default=http://late.test:2380";
    let mut server = sandbox.spawn(Program::Kat, arguments);
    server.wait_for("failed to resolve URL Host");
    sandbox.write("hosts", "127.0.0.1 late.test\n");
    server.wait_for(READY);
}

#[test]
fn a_new_member_that_cannot_resolve_the_leader_says_so() {
    let Some(sandbox) = Sandbox::new() else { return };
    let flags = |at: u8, cluster: &str, peer: &str| {
        format!(
            "--name=m{at} --initial-cluster={cluster} --initial-advertise-peer-urls={peer} \
             --listen-peer-urls=http://127.0.0.1{at}:2380 \
             --listen-client-urls=http://127.0.0.1{at}:2379 \
             --advertise-client-urls=http://127.0.0.1{at}:2379"
        )
    };
    let (name, address, own) =
        ("http://m1.test:2380", "http://127.0.0.11:2380", "http://127.0.0.12:2380");
    sandbox.write("hosts", "127.0.0.11 m1.test\n");
    let mut first = sandbox.spawn(Program::Kat, &flags(1, &format!("m1={name}"), name));
    first.wait_for(READY);
    sandbox.etcdctl("127.0.0.11:2379", &format!("member add m2 --learner --peer-urls={own}"));
    // The second member learns of its cluster while the name resolves. It cannot get the store,
    // because it listens on another port than the one that the leader dials.
    let joins = flags(2, &format!("m1={address},m2={own}"), own);
    let joins = format!("{joins} --initial-cluster-state=existing --data-dir=../second");
    let mut second =
        sandbox.spawn(Program::Kat, &format!("{joins} --listen-peer-urls=http://127.0.0.12:7"));
    second.wait_for("no raft leader has connected to this new member");
    second.terminate();
    sandbox.write("hosts", "");
    let mut second = sandbox.spawn(Program::Kat, &joins);
    second.wait_for("cannot answer a member");
    let failure = second.line("cannot answer a member");
    assert!(failure["error"].as_str().unwrap().contains("lookup m1.test"), "{failure}");
    sandbox.write("hosts", "127.0.0.11 m1.test\n");
    second.wait_for(READY);
}
