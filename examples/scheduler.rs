//! A scheduler: workers register, and the elected leader assigns each job to a live worker.
//!
//! `cargo run --example scheduler` runs both kinds as tasks, and kills one of
//! each. As processes they would use `EtcdStore::connect`, and a kill would take effect after the
//! TTL.

#![allow(clippy::print_stdout, reason = "a person reads it")]

use std::collections::BTreeMap;
use std::time::Duration;

use kat::state::{Compare, EtcdStore, Leadership, Op, Result, StateStore as _, View};

const TTL_SECONDS: i64 = 10;

/// Stays registered under `/workers/` until its session is lost.
async fn worker(state: EtcdStore, name: &str) -> Result<()> {
    let session = state.session(TTL_SECONDS).await?;
    session.put(&format!("/workers/{name}"), name.as_bytes()).await?;
    session.lost.cancelled().await;
    Ok(())
}

/// Waits for its election, and assigns jobs until it no longer leads.
async fn scheduler(state: EtcdStore, name: &str) -> Result<()> {
    let leadership = state.election("/scheduler").campaign(name, TTL_SECONDS).await?;
    println!("{name} leads");
    let (mut workers, mut jobs) = (state.view("/workers/").await?, state.view("/jobs/").await?);
    loop {
        tokio::select! {
            () = leadership.lost.cancelled() => return Ok(()),
            changes = workers.changed() => changes?,
            changes = jobs.changed() => changes?,
        };
        assign(&state, &leadership, &workers, &jobs).await?;
    }
}

/// Gives each job without a live worker to the least loaded one. A job's value names its worker.
async fn assign(state: &EtcdStore, leader: &Leadership, workers: &View, jobs: &View) -> Result<()> {
    let (workers, jobs) = (workers.list()?.items, jobs.list()?.items);
    let load = |name: &[u8]| jobs.iter().filter(|job| job.value == name).count();
    let mut loads = Vec::from_iter(workers.iter().map(|it| (load(&it.value), &it.value)));
    for job in jobs.iter().filter(|job| workers.iter().all(|it| it.value != job.value)) {
        let Some((load, worker)) = loads.iter_mut().min() else { break };
        *load += 1;
        // The write fails if another scheduler leads by now, or if the view lags behind the job.
        let unchanged = Compare { key: job.key.clone(), expected_version: job.version };
        let put = Op::put(&job.key, worker.as_slice());
        state.do_transaction(&[leader.fence(), unchanged], &[put], &[]).await?;
    }
    Ok(())
}

/// Runs a role again whenever it ends.
async fn repeat<F: Future<Output = Result<()>>>(role: impl Fn() -> F) {
    loop {
        if let Err(error) = role().await {
            println!("starting again after an error: {error}");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Waits until a prefix has four keys, and all their values are among these names.
async fn await_four(state: &EtcdStore, prefix: &str, names: &[&str]) -> Result<()> {
    let mut view = state.view(prefix).await?;
    loop {
        view.changed().await?;
        let items = view.list()?.items;
        let values = Vec::from_iter(items.iter().map(|kv| String::from_utf8_lossy(&kv.value)));
        if values.len() == 4 && values.iter().all(|value| names.contains(&&**value)) {
            println!("{prefix} {}", values.join(" "));
            return Ok(());
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let state = kat::embed::temporary().await?.state();
    let (workers, mut tasks) = (["w1", "w2", "w3", "w4"], BTreeMap::new());
    for (job, name) in workers.into_iter().enumerate() {
        state.put(&format!("/jobs/{job}"), b"").await?;
        let state = state.clone();
        tasks.insert(name, tokio::spawn(repeat(move || worker(state.clone(), name))));
    }
    await_four(&state, "/workers/", &workers).await?;
    for name in ["s1", "s2"] {
        let state = state.clone();
        tasks.insert(name, tokio::spawn(repeat(move || scheduler(state.clone(), name))));
    }
    await_four(&state, "/jobs/", &workers).await?;

    let leader = state.election("/scheduler").leader().await?.ok_or("no scheduler leads")?;
    for name in [&*leader.id, "w1"] {
        println!("killing {name}");
        tasks[name].abort();
    }
    Ok(await_four(&state, "/jobs/", &workers[1..]).await?)
}
