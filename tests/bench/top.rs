//! The row of `kat-agent top`: how soon the greedy one among 1,000 clients heads its table.
//!
//! Each client connects from a loopback address of its own, and has a prefix of its own.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hyper_util::rt::TokioIo;
use kat_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use serde_json::Value;
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::interval;
use tonic::transport::Channel;

use crate::clients::endpoint;
use crate::rows::{Bench, Life, Metric, Row, Sample, Target, stores};
use crate::servers::{Group, Side, profile_variable, program, rest, wait};

const CLIENTS: u32 = 1000;
/// The time between two puts of a polite client.
const PAUSE: Duration = Duration::from_millis(500);
/// The puts that the greedy client keeps in flight.
const IN_FLIGHT: usize = 16;

/// The row; only kat has the command.
pub(crate) fn row() -> Row {
    let title = "the greedy one among 1,000 clients heads top".to_owned();
    let row = stores(title, vec![(Metric::Named, Target::Max(5000.0))], measure);
    Row { sides: &[Side::Kat], life: Life::Round, ..row }
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number)
}

async fn connect_from(number: u32, to: SocketAddr) -> Result<KvClient<Channel>> {
    let connector = tower::service_fn(move |_: http::Uri| async move {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from((address(number), 0)))?;
        let stream = socket.connect(to).await?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(TokioIo::new(stream))
    });
    Ok(KvClient::new(endpoint(&to.to_string())?.connect_with_connector(connector).await?))
}

/// Puts until the task is aborted, or a put fails.
async fn keep_putting(mut client: KvClient<Channel>, number: u32, pause: Option<Duration>) {
    let (key, value) = (format!("/client{number}/key").into(), vec![b'v'; 256].into());
    let put = pb::PutRequest { key, value, ..Default::default() };
    let mut pace = pause.map(interval);
    while client.put(put.clone()).await.is_ok() {
        if let Some(pace) = &mut pace {
            pace.tick().await;
        }
    }
}

fn measure(bench: &Bench, group: &mut Group) -> Result<Sample> {
    let member = group.endpoints().remove(0);
    let (to, runtime) = (member.parse::<SocketAddr>()?, bench.runtime.handle());
    let mut tasks = JoinSet::new();
    for number in 1..CLIENTS {
        let client = bench.runtime.block_on(connect_from(number, to))?;
        tasks.spawn_on(keep_putting(client, number, Some(PAUSE)), runtime);
    }
    // At the full size, the others have been counted for a whole minute.
    rest(Duration::from_secs(bench.pick(2, 10, 60)))?;
    let greedy = bench.runtime.block_on(connect_from(0, to))?;
    let begin = Instant::now();
    for _ in 0..IN_FLIGHT {
        tasks.spawn_on(keep_putting(greedy.clone(), 0, None), runtime);
    }
    wait("naming the greedy client", Duration::from_secs(60), || {
        let (client, prefix) = (first_row(&member, "client")?, first_row(&member, "prefix")?);
        let is_greedy = |row: &Value| {
            row["client"] == address(0).to_string().as_str() && row["key"] == "/client0/"
        };
        Ok((is_greedy(&client) && is_greedy(&prefix)).then_some(()))
    })?;
    let took = begin.elapsed();
    ensure!(tasks.try_join_next().is_none(), "a put has failed");
    Ok(vec![(Metric::Named, took.as_secs_f64() * 1000.0)])
}

fn first_row(member: &str, by: &str) -> Result<Value> {
    let mut command = Command::new(program(Side::Kat)?.0);
    let arguments = ["top", "--endpoints", member, "--by", by, "-o", "json"];
    let output = command.env_clear().envs(profile_variable()).args(arguments).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice::<Value>(&output.stdout)?["rows"][0].clone())
}
