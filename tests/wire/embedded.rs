//! The store inside another program (`kat::embed`).

mod reopening;
mod replicated;

use std::path::Path;
use std::process::Command;

use kat::embed::{self, Options};
use kat::state::StateStore as _;

use crate::support::power::VolatileDisk;
use crate::support::process::Folder;
use crate::support::wait::block_on;

#[test]
fn the_example_finds_its_data_again() {
    let folder = Folder::new();
    let program = Path::new(env!("CARGO_BIN_EXE_kat-agent")).with_file_name("examples/embedded");
    for start in 1..=2 {
        let output = Command::new(&program).arg(folder.path("data")).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert_eq!(text, format!("start number {start}\n"), "{:?}", output.stderr);
    }
}

#[test]
fn a_store_that_has_stopped_survives_a_power_cut() {
    let folder = Folder::new();
    let program = Path::new(env!("CARGO_BIN_EXE_kat-agent")).with_file_name("examples/embedded");
    let disk = VolatileDisk::watching(&folder.path(""), &["lib"]);
    assert!(disk.run(Command::new(program).arg(folder.path("lib/data"))));
    disk.cut_power();
}

#[test]
fn a_program_serves_its_embedded_store_to_other_clients() {
    let folder = Folder::new();
    block_on(async {
        let options =
            Options { listen: Some("127.0.0.1:0".parse().unwrap()), ..Options::default() };
        let store = embed::start(folder.path("data"), options.clone()).await.unwrap();
        let used = embed::start(folder.path("data"), options).await;
        assert_eq!(used.err().unwrap().exit(), 8, "one process uses a directory at a time");
        store.state().put("a", b"1").await.unwrap();
        let address = store.address().unwrap().to_string();
        let mut remote = etcd_client::Client::connect([address], None).await.unwrap();
        assert_eq!(remote.get("a", None).await.unwrap().kvs()[0].value(), b"1");
        remote.put("a", "2", None).await.unwrap();
        assert_eq!(store.state().get("a").await.unwrap().unwrap().value, b"2");
        store.stop().await;
    });
}
