//! An application with a replicated store inside: no second process, no port.
//!
//! `cargo run --example embedded -- DIRECTORY` counts its own starts.

#![allow(clippy::print_stdout, reason = "a person reads it")]

use kat::embed::{self, Options};
use kat::state::StateStore as _;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = std::env::args().nth(1).unwrap_or_else(|| "embedded-store".to_owned());
    let store = embed::start(directory, Options::default()).await?;

    // The interface that the agent itself uses.
    let state = store.state();
    let starts = match state.get("starts").await? {
        Some(found) => String::from_utf8(found.value)?.parse::<u32>()? + 1,
        None => 1,
    };
    state.put("starts", starts.to_string().as_bytes()).await?;

    // And an ordinary etcd client.
    let mut client = store.client();
    let found = client.get("starts", None).await?;
    println!("start number {}", found.kvs()[0].value_str()?);

    store.stop().await;
    Ok(())
}
