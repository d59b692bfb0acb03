//! Three members in one program: one leads, its member stops, and another one takes over.

#![allow(clippy::print_stdout, reason = "an example prints its result")]

use std::net::TcpListener;

use kat::embed::Server;
use kat::state::StateStore as _;

const NAMES: [&str; 3] = ["a", "b", "c"];
const LEASE_SECONDS: i64 = 5;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let urls = free_urls(6)?;
    let (client_urls, peer_urls) = urls.split_at(3);

    let mut servers = Vec::new();
    for (at, name) in NAMES.into_iter().enumerate() {
        let builder = Server::builder(name, directory.path().join(name))
            .client_urls([&client_urls[at]])
            .peer_urls([&peer_urls[at]])
            .initial_cluster(NAMES.into_iter().zip(peer_urls));
        servers.push(builder.start().await?);
    }
    for server in &servers {
        server.ready().await?;
    }

    let (a, b) = (servers[0].state(), servers[1].state());
    let leadership = a.campaign("a", LEASE_SECONDS).await?;
    a.put("greeting", b"hello").await?;
    println!("{} leads", leadership.leader_id);

    // Without its member, a cannot renew its lease. The other two are still a quorum.
    servers.remove(0).stop().await?;
    leadership.lost.cancelled().await;
    let leadership = b.campaign("b", LEASE_SECONDS).await?;
    let greeting = b.get("greeting").await?.ok_or("the key is missing")?;
    println!("{} leads, and reads {}", leadership.leader_id, String::from_utf8(greeting.value)?);

    b.resign().await?;
    for server in servers {
        server.stop().await?;
    }
    Ok(())
}

/// Returns URLs with loopback ports that are free now.
fn free_urls(count: usize) -> std::io::Result<Vec<String>> {
    let bind = |_| TcpListener::bind("127.0.0.1:0");
    let listeners = (0..count).map(bind).collect::<Result<Vec<_>, _>>()?;
    listeners.iter().map(|listener| Ok(format!("http://{}", listener.local_addr()?))).collect()
}
