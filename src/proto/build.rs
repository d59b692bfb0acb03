//! The build script: compiles the messages and services of `proto/` without a system protoc.

use std::path::PathBuf;

const FILES: &[&str] = &[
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
const FOLDERS: &[&str] = &["files/etcd", "files/grpc", "files/kat"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for folder in FOLDERS {
        println!("cargo::rerun-if-changed={folder}");
    }
    let files = FILES.iter().map(|file| format!("files/{file}"));
    let descriptors = protox::compile(files, FOLDERS)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    // The API reads its methods from it, and the JSON gateway all messages.
    std::fs::write(out.join("descriptors.bin"), prost_bytes(&descriptors))?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".kat.archive")
        .build_client(true)
        .build_server(true)
        .compile_fds(descriptors)?;
    Ok(())
}

fn prost_bytes(descriptors: &impl prost::Message) -> Vec<u8> {
    descriptors.encode_to_vec()
}
