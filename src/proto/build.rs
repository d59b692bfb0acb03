//! The build script: compiles the messages and services of `proto/` with the system's protoc, which
//! etcd-client needs too.

use std::path::{Path, PathBuf};

const PROTO_FILES: &[&str] = &[
    "etcd/kv.proto",
    "etcd/auth.proto",
    "etcd/rpc.proto",
    "etcd/v3lock.proto",
    "etcd/v3election.proto",
    "grpc/health.proto",
    "kat/log.proto",
    "kat/peer.proto",
    "kat/etcd_log.proto",
    "kat/migration.proto",
    "kat/query.proto",
    "kat/archive.proto",
];
const PROTO_FOLDERS: &[&str] = &["files/etcd", "files/grpc", "files/kat"];

/// Generates the Rust code and the descriptor set from the `.proto` files.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    for folder in PROTO_FOLDERS {
        println!("cargo::rerun-if-changed={folder}");
    }
    // Git clones share a build directory (see `Makefile`). All crates of kat depend on this crate,
    // so a change of checkout rebuilds them all.
    println!("cargo::rerun-if-env-changed=KAT_CHECKOUT");

    let files = Vec::from_iter(PROTO_FILES.iter().map(|file| Path::new("files").join(file)));
    let folders = Vec::from_iter(PROTO_FOLDERS.iter().map(PathBuf::from));
    tonic_prost_build::configure()
        // The API reads its methods from this descriptor set, and the JSON gateway its messages.
        .file_descriptor_set_path(Path::new(&std::env::var("OUT_DIR")?).join("descriptors.bin"))
        // For protoc before 3.15, as on Ubuntu 22.04.
        .protoc_arg("--experimental_allow_proto3_optional")
        .bytes(".")
        // Few messages have a snapshot, and all of them pass through queues.
        .boxed(".kat.peer.Message.snapshot")
        .btree_map(".kat.archive")
        .compile_protos(&files, &folders)
        .map_err(|why| format!("`make deps` installs protoc and its includes: {why}"))?;
    Ok(())
}
