//! The build script: compiles the messages and services in this folder without a system
//! protoc, and links the allocator's settings into the program.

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
];
const FOLDERS: &[&str] = &["proto/etcd", "proto/grpc", "proto/kat"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for folder in FOLDERS {
        println!("cargo::rerun-if-changed={folder}");
    }
    println!("cargo::rerun-if-changed=proto/build.rs");
    let files = FILES.iter().map(|file| format!("proto/{file}"));
    let descriptors = protox::compile(files, FOLDERS)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    // The API reads its methods from it, and the JSON gateway all messages.
    std::fs::write(out.join("descriptors.bin"), prost_bytes(&descriptors))?;
    tonic_prost_build::configure()
        .bytes(".")
        .build_client(true)
        .build_server(true)
        .compile_fds(descriptors)?;
    #[cfg(feature = "program")]
    link_allocator_settings();
    Ok(())
}

/// jemalloc reads the symbol `malloc_conf`, which Rust can define only with `unsafe`.
#[cfg(feature = "program")]
fn link_allocator_settings() {
    const SOURCE: &str = "src/malloc_conf.c";
    println!("cargo::rerun-if-changed={SOURCE}");
    for object in cc::Build::new().file(SOURCE).cargo_metadata(false).compile_intermediates() {
        println!("cargo::rustc-link-arg-bins={}", object.display());
    }
}

fn prost_bytes(descriptors: &impl prost::Message) -> Vec<u8> {
    descriptors.encode_to_vec()
}
