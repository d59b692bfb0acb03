//! `kat-agent init` and `run`: a new cluster, restarts, and stops.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::{Host, UID, block_on, candidates, value};

#[test]
fn init_makes_a_cluster_and_leads_it() {
    let host = Host::new("home");
    let begin = Instant::now();
    let mut agent = host.init();
    assert!(begin.elapsed() < Duration::from_secs(10), "{:?}", begin.elapsed());
    let text = agent.log();
    let (store, leader) =
        (text.find("Successfully initialized etcd"), text.find("Became leader: node-a"));
    assert!(store < leader, "{text}");
    agent.wait_for("leadership state: became leader node=node-a");

    let ready = agent.line("Successfully initialized etcd");
    assert_eq!((&ready["event"], &ready["level"]), (&"store_ready".into(), &"info".into()));
    let led = agent.line("Became leader: node-a");
    assert_eq!((&led["event"], &led["scope"]), (&"became_leader".into(), &"kat".into()));
    let key = led["key"].as_str().unwrap().to_owned();
    assert!(key.starts_with("/kat/leader_election/"), "{key}");

    block_on(async {
        let mut client = host.client().await;
        let uid = value(&mut client, UID).await;
        assert_eq!(uid.split('-').map(str::len).collect::<Vec<_>>(), [8, 4, 4, 4, 12], "{uid}");
        assert_eq!(uid, host.record()["uid"]);
        assert_eq!(value(&mut client, "/kat/config/cluster_name").await, "home");
        let config = value(&mut client, "/kat/config/cluster_config").await;
        for field in ["clusterCIDR", "serviceCIDR", "agentPort", "apiPort"] {
            assert!(config.contains(&format!("\"{field}\":")), "{config}");
        }
        assert_eq!(value(&mut client, &key).await, "node-a");
        assert_eq!(candidates(&mut client).await, ["node-a"]);
        let members = client.member_list().await.unwrap();
        let member = &members.members()[0];
        assert_eq!(member.name(), "node-a");
        assert!(member.client_urls().contains(&host.endpoint()), "{member:?}");
        assert_eq!(format!("{:x}", member.id()), host.record()["memberId"].as_str().unwrap());
    });
    agent.stop();
}

#[test]
fn a_new_node_logs_no_upgrade_and_no_conversion() {
    let host = Host::new("home");
    for _ in 0..2 {
        let mut agent = host.init();
        assert!(crate::support::disk::looks_occupied(&host.data_dir()));
        agent.stop();
        for word in ["upgrad", "convert", "updating", "segment"] {
            assert!(!agent.log().contains(word), "{word}");
        }
    }
}

#[test]
fn a_second_init_goes_on_with_the_same_cluster() {
    let host = Host::new("home");
    let mut agent = host.init();
    let first = host.record();
    block_on(async { host.client().await.put("k", "v", None).await.unwrap() });
    agent.stop();
    let text = agent.log();
    let steps = ["resigning as KAT Leader", "2/4", "3/4", "4/4"].map(|step| text.find(step));
    assert!(steps.iter().all(Option::is_some) && steps.is_sorted(), "{text}");
    assert!(text.contains("Lost KAT leadership: resigned"), "{text}");

    let mut again = host.init();
    let member = first["memberId"].as_str().unwrap();
    again.wait_for(&format!("Data directory already initialized; continuing as member {member}"));
    assert_eq!(
        (&host.record()["uid"], &host.record()["state"]),
        (&first["uid"], &"initialised".into())
    );
    block_on(async {
        let mut client = host.client().await;
        assert_eq!(value(&mut client, UID).await, first["uid"].as_str().unwrap());
        assert_eq!(value(&mut client, "k").await, "v");
        assert_eq!(candidates(&mut client).await, ["node-a"]);
    });
    again.stop();
}

#[test]
fn run_continues_the_cluster_that_init_made() {
    let host = Host::new("home");
    host.init().stop();
    // `run` needs no configuration file.
    std::fs::remove_file(host.path("cluster.kat")).unwrap();
    for _ in 0..3 {
        let mut agent = host.start("run.log", &["run"]);
        agent.wait_for("Became leader: node-a");
        agent.stop();
    }
}

#[test]
fn init_completes_what_was_interrupted() {
    let host = Host::new("home");
    super::write_record(&host.data_dir(), "init.in-progress", "home");
    std::fs::create_dir_all(host.data_dir().join("member.new/log")).unwrap();
    let (exit, said) = host.refused(&["run"]);
    assert!(exit == 6 && said.contains("kat-agent init"), "{said}");
    let mut agent = host.init();
    assert_eq!(host.record()["uid"], "u", "the UID was settled before");
    block_on(async { assert_eq!(value(&mut host.client().await, UID).await, "u") });
    agent.stop();
}

#[test]
fn a_node_without_system_paths_uses_those_of_the_user() {
    let host = Host::new("home");
    std::fs::write(host.path("file"), "").unwrap();
    let mut command = host.command(&["init", "--node-name", "node-a"]);
    command.env("STATE_DIRECTORY", host.path("file"));
    let mut agent = host.start_command("own.log", &mut command);
    agent.wait_for("Became leader: node-a");
    assert_eq!(agent.line("Using user paths")["event"], "xdg_paths");
    assert!(host.path("home/.local/share/kat/etcd/kat-state.json").exists());
    agent.stop();

    let mut command = host.command(&["run"]);
    command.env("STATE_DIRECTORY", host.path("file"));
    let mut agent = host.start_command("own.log", &mut command);
    agent.wait_for("Became leader: node-a");
    agent.stop();
}

#[test]
fn an_interrupt_stops_the_agent_too() {
    let host = Host::new("home");
    let mut agent = host.init();
    agent.signal(Signal::INT);
    assert_eq!(agent.end().code(), Some(0));
}

#[test]
fn a_node_with_urls_instead_of_ports_starts_again() {
    let host = Host::new("home");
    let file = host.path("cluster.kat");
    let text = std::fs::read_to_string(&file).unwrap();
    let port = format!("etcdClientPort: {}", host.client_port);
    let urls = format!("etcdClientURLs: [\"{}\"]", host.endpoint());
    assert!(text.contains(&port));
    std::fs::write(&file, text.replace(&port, &urls)).unwrap();
    host.init().stop();
    let mut agent = host.start("run.log", &["run"]);
    agent.wait_for("Became leader: node-a");
    agent.stop();
}
