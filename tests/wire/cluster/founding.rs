//! Members that found a cluster: each of them serves everything, and the others go on when
//! the raft leader ends.

use std::os::unix::process::ExitStatusExt as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use etcd_client::{Client, GetOptions, WatchOptions};

use super::{Cluster, clients};
use crate::support::server::{Program, connect, value};
use crate::support::wait::{block_on, in_time, until};

/// How many keys there are below a prefix.
async fn count(client: &mut Client, prefix: &str) -> i64 {
    let options = GetOptions::new().with_prefix().with_count_only();
    client.get(prefix, Some(options)).await.unwrap().count()
}

#[test]
fn every_member_serves_all_keys() {
    let cluster = Cluster::start(Program::Kat, 3, &[]);
    block_on(async {
        let mut clients = clients(&cluster).await;
        for (at, client) in clients.iter_mut().enumerate() {
            client.put(format!("key/{at}"), format!("{at}"), None).await.unwrap();
        }
        for client in &mut clients {
            assert_eq!(count(client, "key/").await, 3);
            assert_eq!(value(client, "key/1").await, "1");
            let options = WatchOptions::new().with_prefix().with_start_revision(2);
            let mut events = client.watch("key/", Some(options)).await.unwrap();
            let mut seen = 0;
            while seen < 3 {
                let response = in_time("an event arrives", events.message()).await.unwrap();
                seen += response.expect("the watch stays open").events().len();
            }
            let members = client.member_list().await.unwrap();
            let mut names: Vec<_> =
                members.members().iter().map(etcd_client::Member::name).collect();
            names.sort_unstable();
            assert_eq!(names, ["m0", "m1", "m2"]);
        }
    });
}

/// What became of the writes of one client.
#[derive(Default)]
pub(super) struct Written {
    pub(super) acknowledged: Vec<String>,
    pub(super) failures: Vec<String>,
    /// The value of all its puts.
    value: String,
}

/// Ends the clients, also when the test fails.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

async fn write(endpoint: &str, value: &str, count: &AtomicUsize, is_over: &AtomicBool) -> Written {
    // Each client has its own keys, so that a later one cannot hide a lost write.
    static CLIENTS: AtomicUsize = AtomicUsize::new(0);
    let prefix = format!("{endpoint}/{}", CLIENTS.fetch_add(1, Ordering::SeqCst));
    let mut client = connect(endpoint).await;
    let mut written = Written { value: value.to_owned(), ..Written::default() };
    while !is_over.load(Ordering::SeqCst) {
        let number = written.acknowledged.len() + written.failures.len();
        let key = format!("{prefix}/{number}");
        match client.put(key.clone(), value, None).await {
            Ok(_) => {
                written.acknowledged.push(key);
                count.fetch_add(1, Ordering::SeqCst);
            }
            Err(why) => written.failures.push(why.to_string()),
        }
    }
    written
}

/// Lets a client write at each endpoint while something happens, and until all of them have
/// written more after that.
pub(super) fn write_while(endpoints: &[String], happen: impl FnOnce()) -> Vec<Written> {
    write_value_while(endpoints, "x", happen)
}

/// Works like [`write_while`], with this value in each put.
pub(super) fn write_value_while(
    endpoints: &[String],
    value: &str,
    happen: impl FnOnce(),
) -> Vec<Written> {
    let is_over = AtomicBool::new(false);
    let counts: Vec<_> = endpoints.iter().map(|_| AtomicUsize::new(0)).collect();
    let await_writes = || {
        let now = || counts.iter().map(|count| count.load(Ordering::SeqCst));
        let before: Vec<_> = now().collect();
        let has_grown = || now().zip(&before).all(|(now, before)| now > before + 10);
        until("all clients write", || has_grown().then_some(()));
    };
    std::thread::scope(|scope| {
        let over = Over(&is_over);
        let is_over = &is_over;
        let clients = endpoints.iter().zip(&counts).map(|(endpoint, count)| {
            scope.spawn(move || block_on(write(endpoint, value, count, is_over)))
        });
        let clients: Vec<_> = clients.collect();
        await_writes();
        happen();
        await_writes();
        drop(over);
        clients.into_iter().map(|client| client.join().expect("the client ends")).collect()
    })
}

/// Endpoints of the members that do not lead.
pub(super) fn followers(cluster: &Cluster, leader: usize) -> Vec<String> {
    let others = (0..cluster.len()).filter(|at| *at != leader);
    others.map(|at| cluster[at].endpoint()).collect()
}

/// Checks that a member has every write that was acknowledged.
pub(super) async fn check_all(endpoint: &str, written: &[Written]) {
    let mut client = connect(endpoint).await;
    for writer in written {
        for key in &writer.acknowledged {
            assert_eq!(value(&mut client, key).await, writer.value, "{key}");
        }
    }
}

#[test]
fn no_acknowledged_write_is_lost_when_the_leader_is_killed() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    for _ in 0..2 {
        let leader = cluster.leader();
        let written = write_while(&followers(&cluster, leader), || cluster[leader].kill());
        block_on(async {
            for endpoint in followers(&cluster, leader) {
                check_all(&endpoint, &written).await;
            }
        });
        cluster[leader].start_again();
        block_on(check_all(&cluster[leader].endpoint(), &written));
    }
}

#[test]
fn no_write_fails_when_the_leader_is_stopped() {
    let mut cluster = Cluster::start(Program::Kat, 3, &[]);
    let leader = cluster.leader();
    let mut took = Duration::MAX;
    let written = write_while(&followers(&cluster, leader), || {
        let begin = Instant::now();
        let status = cluster[leader].terminate();
        took = begin.elapsed();
        assert_eq!(status.signal(), Some(15));
    });
    assert!(took < Duration::from_millis(1500), "{took:?}");
    for client in &written {
        assert!(client.failures.is_empty(), "{:?}", client.failures);
    }
    block_on(async {
        for endpoint in followers(&cluster, leader) {
            check_all(&endpoint, &written).await;
        }
    });
}
